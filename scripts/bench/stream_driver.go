package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/tests/testservers"
)

var sqlOnlyWorkloads = []kafkaWorkload{
	{name: "a filter, half pass", targetLatency: "1s", query: "SELECT id, sent FROM input WHERE id % 2 = 0"},
	{name: "a count by 1,000 keys", targetLatency: "1s", query: countPerWindowSQL},
}

// measureStreamDriverCPU measures the CPU time of plain SQL streams. The support for executors must not slow these
// streams down.
func (b *bench) measureStreamDriverCPU() error {
	kafka, err := testservers.StartKafka()
	if err != nil {
		return err
	}
	defer kafka.Close()
	broker := kafka.Address
	const in, out = "cheap-in", "cheap-out"
	records := max(int(2_000_000*b.sizeFactor), 1)
	if err := errors.Join(
		createTopic(broker, in),
		produceMessages(context.Background(), broker, in, kafkaWorkload{messageBytes: 100}, records),
	); err != nil {
		return err
	}
	stores, err := os.MkdirTemp("", "millrace-driver-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(stores)
	programs := []string{b.binaryPath("millrace")}
	if b.olderBinary != "" {
		programs = append(programs, b.olderBinary)
	}
	fmt.Printf("%-30s %7s %13s\n", "", "CPU s", "records/CPU s")
	for i, workload := range sqlOnlyWorkloads {
		seconds := make([][]float64, len(programs))

		// Alternate between the binaries. Each run has its own consumer group, so it reads the topic from the start.
		for n := range b.runCount * len(programs) {
			job, err := b.prepareStreamJob(broker, workload, in, fmt.Sprint(out, i, "-", n))
			if err != nil {
				return err
			}
			p := n % len(programs)
			group := fmt.Sprint(in, i, "-", n)
			args := []string{"run", "-q", "--store", filepath.Join(stores, group), job, "kafka://" + broker + "/" + in + "?group=" + group}
			if workload.query == countPerWindowSQL {
				args = append(args, "--late", "1m")
			}
			cpu, err := runStreamForCPUTime(exec.Command(programs[p], args...), broker, group, int64(records))
			if err != nil {
				return err
			}
			seconds[p] = append(seconds[p], cpu.Seconds())
		}

		cpu := func(p int) float64 { return medianOf(b.runCount, func(n int) float64 { return seconds[p][n] }) }
		fmt.Printf("%-30s %7.2f %13.0f", workload.name, cpu(0), float64(records)/cpu(0))
		if b.olderBinary != "" {
			fmt.Printf("  %.2f times the older binary's CPU (wanted: at most 1.05)", cpu(0)/cpu(1))
		}
		fmt.Println()
	}
	return nil
}

// runStreamForCPUTime runs a stream until its consumer group shows that all records are processed.
func runStreamForCPUTime(cmd *exec.Cmd, broker, group string, records int64) (time.Duration, error) {
	admin, err := kadm.NewOptClient(kgo.SeedBrokers(broker))
	if err != nil {
		return 0, err
	}
	defer admin.Close()

	var stderr strings.Builder
	cmd.Stderr = &stderr
	if err := cmd.Start(); err != nil {
		return 0, err
	}

	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	for done := int64(0); done < records; {
		select {
		case err := <-ended:
			return 0, fmt.Errorf("the stream has ended: %v\n%s", err, &stderr)
		case <-time.After(200 * time.Millisecond):
		}
		offsets, _ := admin.FetchOffsets(context.Background(), group) // the group may not exist yet
		done = 0
		offsets.Each(func(o kadm.OffsetResponse) { done += o.At })
	}

	err = cmd.Process.Signal(os.Interrupt)
	<-ended
	return cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime(), err
}
