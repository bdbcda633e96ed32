package main

import (
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
)

// idleClusterJobCount is the number of jobs in the idle benchmark. Each has one batch, and they run one at a time.
const idleClusterJobCount = 200

// measureIdleStartDelay measures the time from a job's submission to the start of its batch on an idle cluster, with
// and without a durable log.
func (b *bench) measureIdleStartDelay() error {
	for _, setup := range []struct {
		name  string
		start func() (*cluster, error)
	}{{"without a log", b.startInMemoryCluster}, {"with a log", func() (*cluster, error) { return b.startCluster() }}} {
		waits, err := sampleStartDelays(setup.start())
		if err != nil {
			return err
		}
		fmt.Printf("%-15s p50 %.2f ms\n", setup.name, medianOf(idleClusterJobCount, func(i int) float64 { return waits[i].Seconds() * 1e3 }))
	}
	return nil
}

// sampleStartDelays adds a worker to a cluster, runs idleClusterJobCount jobs, and stops the cluster. It returns how
// long each job waited between its submission and the start of its batch.
func sampleStartDelays(c *cluster, err error) (waits []time.Duration, _ error) {
	if err != nil {
		return nil, err
	}
	defer c.stop()
	if err := c.addWorker("w"); err != nil {
		return nil, err
	}

	client, err := api.Dial(c.serverAddress)
	if err != nil {
		return nil, err
	}
	defer client.Close()

	for range idleClusterJobCount {
		submitted := time.Now()
		ran, err := runTimestampJob(client)
		if err != nil {
			return nil, err
		}
		waits = append(waits, ran.Sub(submitted))
	}
	return waits, nil
}

// runTimestampJob submits a job, and returns the time at which its batch ran.
func runTimestampJob(client *api.Client) (at time.Time, err error) {
	ctx := context.Background()
	job, err := client.Submit(ctx, integerRangeJob(1, "clock"), "")
	if err != nil {
		return at, err
	}

	result, err := client.Result(ctx, job.GetId())
	if err != nil {
		return at, err
	}

	text, err := io.ReadAll(result)
	if err != nil {
		return at, err
	}
	nanoseconds, err := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	return time.Unix(0, nanoseconds), err
}
