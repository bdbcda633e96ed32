package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/tests/testservers"
)

// flow is a Kafka workload: the rate and size of the messages, and the query that processes them.
type flow struct {
	name    string
	rate    int // messages per second
	bytes   int // the size of each message
	latency string
	query   string
	// window is the length of the query's time windows. Latency is measured from the end of a window or,
	// if window is 0, from the time at which a message was sent.
	window time.Duration
}

const countPerWindow = "SELECT time_bucket(INTERVAL '2 s', make_timestamp(sent * 1000)) AS t, key, count(*) AS n, max(sent) AS sent FROM input GROUP BY t, key"

var flows = []flow{
	{"rows, 10,000/s of 1.2 KB", 10_000, 1200, "30ms", "SELECT id, sent FROM input WHERE id % 10 = 0", 0},
	{"count, 10,000/s of 1.2 KB", 10_000, 1200, "100ms", countPerWindow, 2 * time.Second},
	{"count, 100,000/s of 100 B", 100_000, 100, "100ms", countPerWindow, 2 * time.Second},
}

// Each Kafka workload warms up for settleFor, and is then measured for measureFor.
const (
	settleFor  = 4 * time.Second
	measureFor = 10 * time.Second
)

// live measures the latency from producing a Kafka message to reading its result.
func (b *bench) live() error {
	broker, err := testservers.Kafka()
	if err != nil {
		return err
	}
	defer broker.Close()
	fmt.Printf("%-36s %8s %8s %8s %8s %9s\n", "", "ceiling", "p50 ms", "p99 ms", "cores", "peak MiB")
	for i, f := range flows {
		if err := b.measureFlow(broker.Address, f, fmt.Sprint(i), b.startStream); err != nil {
			return fmt.Errorf("%s: %w", f.name, err)
		}
		plain := f
		for _, once := range []bool{true, false} {
			plain.name = "  plain Go, without guarantees"
			plain.latency = ""
			if once {
				plain.name = "  plain Go, in transactions"
			}
			if err := b.measureFlow(broker.Address, plain, fmt.Sprint(i, "-plain-", once), b.baselineStream(once)); err != nil {
				return fmt.Errorf("%s, plain Go: %w", f.name, err)
			}
		}
	}
	return b.backlog(broker.Address)
}

// createTopic creates a topic with four partitions.
func createTopic(broker, name string) error {
	client, err := kgo.NewClient(kgo.SeedBrokers(broker))
	if err != nil {
		return err
	}
	defer client.Close()
	_, err = kadm.NewClient(client).CreateTopic(context.Background(), 4, 1, nil, name)
	return err
}

// startStream starts a Millrace job that reads one Kafka topic and writes another. The parameters in and out name
// the topics.
func (b *bench) startStream(broker string, f flow, in, out string) (*exec.Cmd, error) {
	path, err := b.streamJob(broker, f, in, out)
	if err != nil {
		return nil, err
	}
	cmd := exec.Command(b.program("millrace"), "run", "-q", path)
	cmd.Stderr = os.Stderr
	return cmd, cmd.Start()
}

// streamJob creates the output topic, and returns the path of a job file that writes to it.
func (b *bench) streamJob(broker string, f flow, in, out string) (string, error) {
	if err := createTopic(broker, out); err != nil {
		return "", err
	}
	follow := map[string]any{"latency": f.latency}
	if f.window > 0 {
		follow["late"] = "0s"
	}
	job := map[string]any{
		"source": map[string]any{"kafka": map[string]any{"brokers": []string{broker}, "topics": []string{in}}, "format": "json"},
		"follow": follow,
		"stages": []any{map[string]any{"sql": f.query}},
		"sink":   map[string]any{"kafka": map[string]any{"brokers": []string{broker}, "topics": []string{out}}},
	}
	text, err := json.Marshal(job)
	if err != nil {
		return "", err
	}
	path := filepath.Join(b.folder, in+".json")
	return path, os.WriteFile(path, text, 0o644)
}

// baselineStream returns a function like startStream that starts a plain Go consumer instead. If once
// is true, the consumer writes its results exactly once, in transactions.
func (b *bench) baselineStream(once bool) func(broker string, f flow, in, out string) (*exec.Cmd, error) {
	return func(broker string, f flow, in, out string) (*exec.Cmd, error) {
		if err := createTopic(broker, out); err != nil {
			return nil, err
		}
		cmd := exec.Command(b.program("baseline"), "live", fmt.Sprint(broker, " ", in, " ", out, " ", f.window, " ", once))
		cmd.Stderr = os.Stderr
		return cmd, cmd.Start()
	}
}

// message returns a JSON message, padded to the given size.
func message(id, bytes int, at time.Time) []byte {
	m := fmt.Appendf(nil, `{"id":%d,"sent":%d,"key":"k%d","pad":"`, id, at.UnixMilli(), id%1000)
	return append(append(m, strings.Repeat("x", max(bytes-len(m)-2, 0))...), '"', '}')
}

// produce sends n messages to a Kafka topic as fast as it can. If n is 0, it sends f.rate messages per
// second until ctx ends.
func produce(ctx context.Context, broker, to string, f flow, n int) error {
	client, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.DefaultProduceTopic(to), kgo.ProducerLinger(time.Millisecond),
		kgo.MaxBufferedRecords(100_000),
		kgo.MetadataMinAge(100*time.Millisecond)) // the topic was just created, so refresh metadata quickly
	if err != nil {
		return err
	}
	defer client.Close()
	began := time.Now()
	sent := 0
	for tick := time.NewTicker(time.Millisecond); ctx.Err() == nil && (n == 0 || sent < n); {
		due := int(time.Since(began).Seconds() * float64(f.rate))
		if n > 0 {
			due = n
		} else {
			<-tick.C
		}
		for ; sent < due; sent++ {
			client.Produce(context.WithoutCancel(ctx), &kgo.Record{Value: message(sent, f.bytes, time.Now())}, nil)
		}
	}
	return client.Flush(context.WithoutCancel(ctx))
}

// measureFlow runs the workload f against the process that the function begin starts. It prints that
// process's latency, CPU use and memory.
func (b *bench) measureFlow(
	broker string, f flow, name string, begin func(broker string, f flow, in, out string) (*exec.Cmd, error),
) error {
	in := "in-" + name
	out := "out-" + name
	if err := createTopic(broker, in); err != nil {
		return err
	}
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	producing := make(chan error, 1)
	go func() { producing <- produce(ctx, broker, in, f, 0) }()
	time.Sleep(time.Second)
	job, err := begin(broker, f, in, out)
	if err != nil {
		return err
	}
	defer job.Process.Kill()
	reader, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.ConsumeTopics(out), kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.FetchMaxWait(100*time.Millisecond), kgo.MetadataMinAge(100*time.Millisecond)) // the topic was just created, so refresh metadata quickly
	if err != nil {
		return err
	}
	defer reader.Close()
	var latencies []float64
	began := time.Now()
	var before float64
	for time.Since(began) < settleFor+measureFor {
		wait, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
		fetches := reader.PollFetches(wait)
		cancel()
		now := time.Now()
		if now.Sub(began) < settleFor {
			before = cpuSeconds(job.Process.Pid)
			continue
		}
		fetches.EachRecord(func(r *kgo.Record) {
			var row struct {
				Sent int64
				T    string
			}
			if json.Unmarshal(r.Value, &row) != nil {
				return
			}
			from := time.UnixMilli(row.Sent)
			if f.window > 0 {
				start, _ := time.Parse("2006-01-02 15:04:05", row.T)
				from = start.Add(f.window)
			}
			latencies = append(latencies, float64(now.Sub(from).Microseconds())/1000)
		})
	}
	cores := (cpuSeconds(job.Process.Pid) - before) / measureFor.Seconds()
	memory := peakMiB(job.Process.Pid)
	stop()
	if err := <-producing; err != nil {
		return err
	}
	job.Process.Signal(syscall.SIGINT)
	job.Wait()
	if len(latencies) == 0 {
		return fmt.Errorf("no result arrived")
	}
	slices.Sort(latencies)
	fmt.Printf("%-36s %8s %8.0f %8.0f %8.2f %9.0f\n", f.name, f.latency, latencies[len(latencies)/2], latencies[len(latencies)*99/100], cores, memory)
	return nil
}

// backlog measures how long a new job takes to catch up with 300,000 waiting messages.
func (b *bench) backlog(broker string) error {
	f := flows[1]
	const waiting = 300_000
	if err := createTopic(broker, "backlog"); err != nil {
		return err
	}
	if err := produce(context.Background(), broker, "backlog", f, waiting); err != nil {
		return err
	}
	f.query = "SELECT count(*) AS n FROM input"
	f.window = 0
	began := time.Now()
	job, err := b.startStream(broker, f, "backlog", "drained")
	if err != nil {
		return err
	}
	defer job.Process.Kill()
	reader, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.ConsumeTopics("drained"), kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.FetchMaxWait(100*time.Millisecond), kgo.MetadataMinAge(100*time.Millisecond)) // the topic was just created, so refresh metadata quickly
	if err != nil {
		return err
	}
	defer reader.Close()
	var first time.Duration
	for n := 0; n < waiting; {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		fetches := reader.PollFetches(ctx)
		cancel()
		if err := fetches.Err0(); err != nil {
			return err
		}
		fetches.EachRecord(func(r *kgo.Record) {
			var row struct{ N int }
			if json.Unmarshal(r.Value, &row) == nil {
				n = max(n, row.N)
			}
			if first == 0 {
				first = time.Since(began)
			}
		})
	}
	fmt.Printf("%-36s first result after %.1f s, all after %.1f s, peak %.0f MiB\n", "300,000 waiting, 1.2 KB", first.Seconds(), time.Since(began).Seconds(), peakMiB(job.Process.Pid))
	job.Process.Signal(syscall.SIGINT)
	job.Wait()
	return nil
}

// cpuSeconds returns the CPU time that a process has used, or 0 if it can't be read.
func cpuSeconds(pid int) float64 {
	ticks, _ := processorTicks(pid)
	return float64(ticks) / ticksPerSecond
}

// peakMiB returns a process's peak resident memory, or 0 if it can't be read.
func peakMiB(pid int) float64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	for line := range strings.Lines(string(text)) {
		if value, ok := strings.CutPrefix(line, "VmHWM:"); ok {
			kb, _ := strconv.ParseFloat(strings.Fields(value)[0], 64)
			return kb / 1024
		}
	}
	return 0
}
