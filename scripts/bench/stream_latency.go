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

// This file measures a stream's end-to-end latency. A producer writes timestamped messages to Kafka at a fixed rate,
// the job under test writes its results to a second topic, and a consumer reads them as soon as they are committed. The
// same workloads also run on a plain Go consumer, which shows how much of the latency is due to Kafka.

// kafkaWorkload is a Kafka workload: the rate and size of the messages, and the query that processes them.
type kafkaWorkload struct {
	name              string
	messagesPerSecond int
	messageBytes      int // the size of each message
	targetLatency     string
	query             string
	// windowLength is the length of the query's time windows. Latency is measured from the end of a window or,
	// if windowLength is 0, from the time at which a message was sent.
	windowLength time.Duration
}

const countPerWindowSQL = "SELECT time_bucket(INTERVAL '2 s', make_timestamp(sent * 1000)) AS t, key, count(*) AS n, max(sent) AS sent FROM input GROUP BY t, key"

var latencyWorkloads = []kafkaWorkload{
	{"rows, 10,000/s of 1.2 KB", 10_000, 1200, "30ms", "SELECT id, sent FROM input WHERE id % 10 = 0", 0},
	{"count, 10,000/s of 1.2 KB", 10_000, 1200, "100ms", countPerWindowSQL, 2 * time.Second},
	{"count, 100,000/s of 100 B", 100_000, 100, "100ms", countPerWindowSQL, 2 * time.Second},
}

// Each Kafka workload warms up for latencyWarmUp, and is then measured for latencyMeasureTime.
const (
	latencyWarmUp      = 4 * time.Second
	latencyMeasureTime = 10 * time.Second
)

// measureStreamLatency measures the latency from producing a Kafka message to reading its result.
func (b *bench) measureStreamLatency() error {
	broker, err := testservers.StartKafka()
	if err != nil {
		return err
	}
	defer broker.Close()

	fmt.Printf("%-36s %8s %8s %8s %8s %9s\n", "", "ceiling", "p50 ms", "p99 ms", "cores", "peak MiB")
	for i, workload := range latencyWorkloads {
		if err := b.measureKafkaWorkload(broker.Address, workload, fmt.Sprint(i), b.startStream); err != nil {
			return fmt.Errorf("%s: %w", workload.name, err)
		}
		baseline := workload
		for _, exactlyOnce := range []bool{true, false} {
			baseline.name = "  plain Go, without guarantees"
			baseline.targetLatency = ""
			if exactlyOnce {
				baseline.name = "  plain Go, in transactions"
			}
			if err := b.measureKafkaWorkload(broker.Address, baseline, fmt.Sprint(i, "-plain-", exactlyOnce), b.baselineStreamStarter(exactlyOnce)); err != nil {
				return fmt.Errorf("%s, plain Go: %w", workload.name, err)
			}
		}
	}
	return b.measureBacklogCatchUp(broker.Address)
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
func (b *bench) startStream(broker string, f kafkaWorkload, in, out string) (*exec.Cmd, error) {
	path, err := b.prepareStreamJob(broker, f, in, out)
	if err != nil {
		return nil, err
	}
	cmd := exec.Command(b.binaryPath("millrace"), "run", "-q", path)
	cmd.Stderr = os.Stderr
	return cmd, cmd.Start()
}

// prepareStreamJob creates the output topic, and returns the path of a job file that writes to it.
func (b *bench) prepareStreamJob(broker string, f kafkaWorkload, in, out string) (string, error) {
	if err := createTopic(broker, out); err != nil {
		return "", err
	}
	follow := map[string]any{"latency": f.targetLatency}
	if f.windowLength > 0 {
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
	path := filepath.Join(b.workDir, in+".json")
	return path, os.WriteFile(path, text, 0o644)
}

// baselineStreamStarter returns a function like startStream that starts a plain Go consumer instead. If exactlyOnce
// is true, the consumer writes its results exactly once, in transactions.
func (b *bench) baselineStreamStarter(exactlyOnce bool) func(broker string, f kafkaWorkload, in, out string) (*exec.Cmd, error) {
	return func(broker string, f kafkaWorkload, in, out string) (*exec.Cmd, error) {
		if err := createTopic(broker, out); err != nil {
			return nil, err
		}
		cmd := exec.Command(b.binaryPath("baseline"), "live", fmt.Sprint(broker, " ", in, " ", out, " ", f.windowLength, " ", exactlyOnce))
		cmd.Stderr = os.Stderr
		return cmd, cmd.Start()
	}
}

// paddedJSONMessage returns a JSON message, padded to the given size.
func paddedJSONMessage(id, bytes int, at time.Time) []byte {
	m := fmt.Appendf(nil, `{"id":%d,"sent":%d,"key":"k%d","pad":"`, id, at.UnixMilli(), id%1000)
	return append(append(m, strings.Repeat("x", max(bytes-len(m)-2, 0))...), '"', '}')
}

// produceMessages sends n messages to a Kafka topic as fast as it can. If n is 0, it sends f.messagesPerSecond messages
// per second until ctx ends.
func produceMessages(ctx context.Context, broker, topic string, f kafkaWorkload, n int) error {
	client, err := kgo.NewClient(kgo.SeedBrokers(broker), kgo.DefaultProduceTopic(topic), kgo.ProducerLinger(time.Millisecond),
		kgo.MaxBufferedRecords(100_000),
		kgo.MetadataMinAge(100*time.Millisecond)) // the topic was just created, so refresh metadata quickly
	if err != nil {
		return err
	}
	defer client.Close()

	began := time.Now()
	sent := 0
	for tick := time.NewTicker(time.Millisecond); ctx.Err() == nil && (n == 0 || sent < n); {
		due := int(time.Since(began).Seconds() * float64(f.messagesPerSecond))
		if n > 0 {
			due = n
		} else {
			<-tick.C
		}
		for ; sent < due; sent++ {
			client.Produce(context.WithoutCancel(ctx), &kgo.Record{Value: paddedJSONMessage(sent, f.messageBytes, time.Now())}, nil)
		}
	}
	return client.Flush(context.WithoutCancel(ctx))
}

// measureKafkaWorkload runs the workload f against the process that startJob starts. It prints that
// process's latency, CPU use and memory.
func (b *bench) measureKafkaWorkload(
	broker string, f kafkaWorkload, name string, startJob func(broker string, f kafkaWorkload, in, out string) (*exec.Cmd, error),
) error {
	in := "in-" + name
	out := "out-" + name
	if err := createTopic(broker, in); err != nil {
		return err
	}

	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	producing := make(chan error, 1)
	go func() { producing <- produceMessages(ctx, broker, in, f, 0) }()
	time.Sleep(time.Second)
	job, err := startJob(broker, f, in, out)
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

	// Discard the results of the warm-up, and then record the latency of each.
	var latencies []float64
	began := time.Now()
	var cpuBefore float64
	for time.Since(began) < latencyWarmUp+latencyMeasureTime {
		wait, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
		fetches := reader.PollFetches(wait)
		cancel()
		now := time.Now()
		if now.Sub(began) < latencyWarmUp {
			cpuBefore = processCPUSeconds(job.Process.Pid)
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
			if f.windowLength > 0 {
				start, _ := time.Parse("2006-01-02T15:04:05", row.T)
				from = start.Add(f.windowLength)
			}
			latencies = append(latencies, float64(now.Sub(from).Microseconds())/1000)
		})
	}

	cores := (processCPUSeconds(job.Process.Pid) - cpuBefore) / latencyMeasureTime.Seconds()
	memory := peakMemoryMiB(job.Process.Pid)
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
	fmt.Printf("%-36s %8s %8.0f %8.0f %8.2f %9.0f\n", f.name, f.targetLatency, latencies[len(latencies)/2], latencies[len(latencies)*99/100], cores, memory)
	return nil
}

// measureBacklogCatchUp measures how long a new job takes to catch up with 300,000 waiting messages.
func (b *bench) measureBacklogCatchUp(broker string) error {
	workload := latencyWorkloads[1]
	const waiting = 300_000
	if err := createTopic(broker, "backlog"); err != nil {
		return err
	}
	if err := produceMessages(context.Background(), broker, "backlog", workload, waiting); err != nil {
		return err
	}

	workload.query = "SELECT count(*) AS n FROM input"
	workload.windowLength = 0
	began := time.Now()
	job, err := b.startStream(broker, workload, "backlog", "drained")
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

	fmt.Printf("%-36s first result after %.1f s, all after %.1f s, peak %.0f MiB\n", "300,000 waiting, 1.2 KB", first.Seconds(), time.Since(began).Seconds(), peakMemoryMiB(job.Process.Pid))
	job.Process.Signal(syscall.SIGINT)
	job.Wait()
	return nil
}

// processCPUSeconds returns the CPU time that a process has used, or 0 if it can't be read.
func processCPUSeconds(pid int) float64 {
	ticks, _ := processCPUTicks(pid)
	return float64(ticks) / cpuTicksPerSecond
}

// peakMemoryMiB returns a process's peak resident memory, or 0 if it can't be read.
func peakMemoryMiB(pid int) float64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	for line := range strings.Lines(string(text)) {
		if value, ok := strings.CutPrefix(line, "VmHWM:"); ok {
			kb, _ := strconv.ParseFloat(strings.Fields(value)[0], 64)
			return kb / 1024
		}
	}
	return 0
}
