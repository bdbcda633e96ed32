package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// smallJobsMeasureTime is how long each measurement of the benchmark "small" lasts.
const smallJobsMeasureTime = 5 * time.Second

// measureSmallJobs measures clients that each submit a one-batch job, read its result, and repeat. It runs 20
// clients at once, and then a single one.
func (b *bench) measureSmallJobs() error {
	c, err := b.startCluster()
	if err != nil {
		return err
	}
	defer c.stop()

	for _, name := range []string{"w1", "w2"} {
		if err := c.addWorker(name); err != nil {
			return err
		}
	}

	fmt.Printf("%-10s %12s %8s %8s %8s\n", "", "connections", "jobs/s", "p50 ms", "p99 ms")
	for _, kind := range []struct {
		name string
		spec *pb.JobSpec
	}{
		{"function", integerRangeJob(1, "clock")},
		{"SQL", &pb.JobSpec{
			Source: &pb.Source{Records: []string{"a", "b", "c"}},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "SELECT count(*) FROM input"}}},
		}},
	} {
		for _, n := range []int{20, 1} {
			times, err := c.timeRepeatedJobs(n, kind.spec)
			if err != nil {
				return err
			}
			slices.Sort(times)
			fmt.Printf("%-10s %12d %8.0f %8.1f %8.1f\n", kind.name, n, float64(len(times))/smallJobsMeasureTime.Seconds(),
				times[len(times)/2].Seconds()*1e3, times[len(times)*99/100].Seconds()*1e3)
		}
	}
	return nil
}

// timeRepeatedJobs runs a job in a loop on each connection, and returns the duration of every run.
func (c *cluster) timeRepeatedJobs(connections int, spec *pb.JobSpec) (times []time.Duration, _ error) {
	ctx, cancel := context.WithTimeout(context.Background(), smallJobsMeasureTime)
	defer cancel()
	var mu sync.Mutex
	var errs error
	var clients sync.WaitGroup
	for range connections {
		clients.Go(func() {
			client, err := api.Dial(c.serverAddress)
			for err == nil {
				began := time.Now()
				if err = runJobAndDiscardResult(ctx, client, spec); err == nil {
					mu.Lock()
					times = append(times, time.Since(began))
					mu.Unlock()
				}
			}
			if api.CodeOf(err) != api.Timeout { // the loop normally ends with a timeout, after smallJobsMeasureTime
				mu.Lock()
				errs = errors.Join(errs, err)
				mu.Unlock()
			}
		})
	}

	clients.Wait()
	if len(times) == 0 {
		errs = errors.Join(errs, errors.New("no job finished"))
	}
	return times, errs
}

func runJobAndDiscardResult(ctx context.Context, client *api.Client, spec *pb.JobSpec) error {
	job, err := client.Submit(ctx, spec, "", api.ReadOnce())
	if err != nil {
		return err
	}
	result, err := client.Result(ctx, job.GetId())
	if err != nil {
		return err
	}
	defer result.Close()
	_, err = io.Copy(io.Discard, result)
	return err
}
