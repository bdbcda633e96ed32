package main

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

const (
	// backlogJobs is the length of the queue in the benchmark "backlog", before -size scales it.
	backlogJobs = 1600
	// backlogTimeout bounds one measurement.
	backlogTimeout = 10 * time.Minute
)

// measureBacklog compares the coordinator's CPU time for queued jobs that need two slots with that for plain jobs. The
// only worker has three slots, so one slot is always free, and too small for the waiting jobs.
func (b *bench) measureBacklog() error {
	jobs := max(int(backlogJobs*b.sizeFactor), 1)
	var plain, large []float64
	for range b.runCount {
		plainMillis, err := b.sampleBacklogCost(jobs, 0)
		if err != nil {
			return err
		}
		largeMillis, err := b.sampleBacklogCost(jobs, 2)
		if err != nil {
			return err
		}
		plain = append(plain, plainMillis)
		large = append(large, largeMillis)
	}

	fmt.Printf("the coordinator's CPU time for each of %d queued jobs: %.2f ms without cpus, %.2f ms with cpus: 2, a ratio of %.2f\n", jobs,
		medianOf(b.runCount, func(r int) float64 { return plain[r] }),
		medianOf(b.runCount, func(r int) float64 { return large[r] }),
		medianOf(b.runCount, func(r int) float64 { return large[r] / plain[r] }))
	return nil
}

// sampleBacklogCost queues jobs in a new cluster, and then adds a worker. It returns the milliseconds of CPU time that
// the coordinator spends on each job, from then until all results have been read.
func (b *bench) sampleBacklogCost(jobs int, cpus uint32) (float64, error) {
	c, err := b.startCluster()
	if err != nil {
		return 0, err
	}
	defer c.stop()
	client, err := api.Dial(c.serverAddress)
	if err != nil {
		return 0, err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), backlogTimeout)
	defer cancel()

	spec := integerRangeJob(1, "clock")
	spec.Stages[0].Cpus = cpus
	queued := make([]*pb.Job, jobs)
	for i := range queued {
		queued[i], err = client.Submit(ctx, spec, "", api.ReadOnce())
		if err != nil {
			return 0, err
		}
	}

	before, err := processCPUTicks(c.leader.Process.Pid)
	if err != nil {
		return 0, err
	}
	if err := c.addWorker("w1", "--slots", "3"); err != nil {
		return 0, err
	}
	for _, job := range queued {
		result, err := client.Result(ctx, job.GetId())
		if err != nil {
			return 0, err
		}
		_, err = io.Copy(io.Discard, result)
		result.Close()
		if err != nil {
			return 0, err
		}
	}
	after, err := processCPUTicks(c.leader.Process.Pid)
	return float64(after-before) / cpuTicksPerSecond * 1e3 / float64(jobs), err
}
