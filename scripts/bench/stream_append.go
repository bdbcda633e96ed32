package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// This file compares a stream whose client appends the input and reads the results with the other ways to do that: a
// followed file to PostgreSQL for the latency, and a pipe through `millrace run` for the throughput.

const (
	appendedRecordBytes = 100 // including the newline
	// The latency is measured at 1,000 records a second.
	recordsPerTick = 10
	tickInterval   = 10 * time.Millisecond
	latencyQuery   = "SELECT id FROM input"
	filterQuery    = "FROM input WHERE id % 100 = 0"
)

// measureAppendedStreams measures both on one cluster, whose store is a folder.
func (b *bench) measureAppendedStreams() error {
	c, err := b.newCluster()
	if err != nil {
		return err
	}
	defer c.stop()
	c.binaryPath = b.binaryPath("millrace")
	if err := c.startLeader("127.0.0.1:0", "127.0.0.1:0"); err != nil {
		return err
	}
	if err := c.addWorker("w", "--slots", "2"); err != nil {
		return err
	}
	client, err := api.Dial(c.serverAddress)
	if err != nil {
		return err
	}
	defer client.Close()

	ctx := context.Background()
	appended, err := measureAppendLatency(ctx, client)
	if err != nil {
		return fmt.Errorf("from Append to ReadResult: %w", err)
	}
	followed, err := measureFileToPostgresLatency(ctx, client, filepath.Join(c.tempDir, "followed.jsonl"))
	if err != nil {
		return fmt.Errorf("a file to PostgreSQL: %w", err)
	}
	fmt.Printf("p50 latency: Append to ReadResult %.0f ms, a file to PostgreSQL %.0f ms, ratio %.2f\n", appended, followed, appended/followed)

	return b.compareFilterThroughput(ctx, client)
}

// numberedLines returns the records with the IDs from first on.
func numberedLines(first, count int) (lines []byte) {
	for id := first; id < first+count; id++ {
		lines = append(append(lines, paddedJSONMessage(id, appendedRecordBytes-1, time.Now())...), '\n')
	}
	return lines
}

func submitJobFile(ctx context.Context, client *api.Client, text string) (id string, _ error) {
	spec, err := jobspec.ParseJob([]byte(text), "job.yaml")
	if err != nil {
		return "", err
	}
	job, err := client.Submit(ctx, spec, "")
	return job.GetId(), err
}

// submitAppendedQuery submits a query over appended input.
func submitAppendedQuery(ctx context.Context, client *api.Client, query string) (id string, _ *api.Producer, _ error) {
	id, err := submitJobFile(ctx, client, fmt.Sprintf("{source: {stdin: true}, follow: {}, stages: [{sql: %q}]}", query))
	if err != nil {
		return "", nil, err
	}
	producer, err := client.Producer(ctx, id, "bench")
	return id, producer, err
}

// countResults reads and confirms a stream's results until it ends. After each commit, it reports their number so far.
func countResults(ctx context.Context, client *api.Client, id string, report func(count int)) error {
	count := 0
	for commit, err := range client.Follow(ctx, id, nil) {
		if err != nil {
			return err
		}
		count += bytes.Count(commit.Data, []byte("\n"))
		report(count)
		if err := client.ConfirmUpTo(ctx, id, commit.Token); err != nil {
			return err
		}
	}
	return nil
}

// latencyRun sends records at a fixed rate, and notes when their results arrive, which they do in order. A record's latency
// counts from the time at which it was due, so it includes any wait for an earlier write.
type latencyRun struct {
	began     time.Time
	latencies []float64 // in milliseconds, by ID
}

const latencyRunRecords = int((latencyWarmUp+latencyMeasureTime)/tickInterval) * recordsPerTick

func (r *latencyRun) sendRecords(write func(lines []byte, total int) error) error {
	for sent := 0; sent < latencyRunRecords; {
		time.Sleep(time.Until(r.dueAt(sent)))
		due := min((int(time.Since(r.began)/tickInterval)+1)*recordsPerTick, latencyRunRecords)
		if err := write(numberedLines(sent, due-sent), due); err != nil {
			return err
		}
		sent = due
	}
	return nil
}

func (r *latencyRun) dueAt(id int) time.Time {
	return r.began.Add(time.Duration(id/recordsPerTick) * tickInterval)
}

// recordArrivals notes that the first count results have arrived by now.
func (r *latencyRun) recordArrivals(count int) {
	for id := len(r.latencies); id < count; id++ {
		r.latencies = append(r.latencies, time.Since(r.dueAt(id)).Seconds()*1e3)
	}
}

func (r *latencyRun) medianAfterWarmUp() (float64, error) {
	if len(r.latencies) != latencyRunRecords {
		return 0, fmt.Errorf("%d results have arrived instead of %d", len(r.latencies), latencyRunRecords)
	}
	measured := r.latencies[int(latencyWarmUp/tickInterval)*recordsPerTick:]
	return medianOf(len(measured), func(i int) float64 { return measured[i] }), nil
}

func measureAppendLatency(ctx context.Context, client *api.Client) (float64, error) {
	id, producer, err := submitAppendedQuery(ctx, client, latencyQuery)
	if err != nil {
		return 0, err
	}

	run := &latencyRun{began: time.Now()}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return countResults(ctx, client, id, run.recordArrivals) })
	group.Go(func() error {
		if err := run.sendRecords(func(lines []byte, total int) error { return producer.Append(ctx, lines, int64(total)) }); err != nil {
			return err
		}
		return producer.EndInput(ctx)
	})
	if err := group.Wait(); err != nil {
		return 0, err
	}
	return run.medianAfterWarmUp()
}

func measureFileToPostgresLatency(ctx context.Context, client *api.Client, path string) (float64, error) {
	server, err := testservers.StartPostgres()
	if err != nil {
		return 0, err
	}
	defer server.Close()
	url := "postgres://postgres@" + server.Address + "/postgres"
	db, err := pgx.Connect(ctx, url)
	if err != nil {
		return 0, err
	}
	defer db.Close(ctx)
	// The index makes it cheap to poll the table.
	if _, err := db.Exec(ctx, "CREATE TABLE results (id bigint); CREATE INDEX ON results (id)"); err != nil {
		return 0, err
	}

	file, err := os.Create(path)
	if err != nil {
		return 0, err
	}
	defer file.Close()
	id, err := submitJobFile(ctx, client, fmt.Sprintf(
		"{source: {files: [%q]}, follow: {}, stages: [{sql: %q}], sink: {postgres: {url: %q, table: results}}}", path, latencyQuery, url))
	if err != nil {
		return 0, err
	}
	defer client.Cancel(ctx, id, "")

	ctx, cancel := context.WithTimeout(ctx, latencyWarmUp+latencyMeasureTime+time.Minute)
	defer cancel()
	run := &latencyRun{began: time.Now()}
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		return run.sendRecords(func(lines []byte, _ int) error {
			_, err := file.Write(lines)
			return err
		})
	})
	group.Go(func() error {
		for count := 0; count < latencyRunRecords; time.Sleep(2 * time.Millisecond) {
			if err := db.QueryRow(ctx, "SELECT coalesce(max(id) + 1, 0) FROM results").Scan(&count); err != nil {
				return err
			}
			run.recordArrivals(count)
		}
		return nil
	})
	if err := group.Wait(); err != nil {
		return 0, err
	}
	return run.medianAfterWarmUp()
}

// compareFilterThroughput alternates between the two ways to filter the records. Each time includes the job's start.
func (b *bench) compareFilterThroughput(ctx context.Context, client *api.Client) error {
	records := b.scaledCount(5_000_000)
	input := numberedLines(0, records)
	ways := []func() (results int, _ error){
		func() (int, error) { return filterAppendedInput(ctx, client, input) },
		func() (int, error) {
			cmd := exec.Command(b.binaryPath("millrace"), "run", "-q", "--follow", "--output-format", "json", filterQuery, "-")
			cmd.Stdin = bytes.NewReader(input)
			cmd.Stderr = os.Stderr
			output, err := cmd.Output()
			return bytes.Count(output, []byte("\n")), err
		},
	}

	var rates [2][]float64
	for range 1 + b.runCount { // the first run warms up
		for i, filter := range ways {
			began := time.Now()
			results, err := filter()
			if err != nil {
				return err
			}
			if want := (records + 99) / 100; results != want {
				return fmt.Errorf("the filter has returned %d records instead of %d", results, want)
			}
			rates[i] = append(rates[i], float64(records)/time.Since(began).Seconds())
		}
	}
	appended := medianOf(b.runCount, func(i int) float64 { return rates[0][1+i] })
	piped := medianOf(b.runCount, func(i int) float64 { return rates[1][1+i] })
	fmt.Printf("records a second: Append to ReadResult %.0f, run --follow on a pipe %.0f, ratio %.2f\n", appended, piped, appended/piped)
	return nil
}

// filterAppendedInput sends the input from one producer, in appends of the maximum size.
func filterAppendedInput(ctx context.Context, client *api.Client, input []byte) (results int, _ error) {
	id, producer, err := submitAppendedQuery(ctx, client, filterQuery)
	if err != nil {
		return 0, err
	}

	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return countResults(ctx, client, id, func(count int) { results = count }) })
	group.Go(func() error {
		for lines := range slices.Chunk(input, api.MaxAppendBytes/appendedRecordBytes*appendedRecordBytes) {
			if err := producer.Append(ctx, lines, producer.Position()+int64(len(lines))); err != nil {
				return err
			}
		}
		return producer.EndInput(ctx)
	})
	err = group.Wait()
	return results, err
}
