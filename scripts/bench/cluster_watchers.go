package main

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

const (
	watcherCount = 2_000
	// maxConcurrentHandshakes is how many clients connect at the same time. It is below the coordinator's limit
	// for concurrent TLS handshakes.
	maxConcurrentHandshakes = 64
)

// measureManyWatchers has many clients watch one job, each over its own TLS connection but all with the same
// certificate. It measures the coordinator's peak memory, and how long it takes until all clients learn
// that the job has ended.
func (b *bench) measureManyWatchers() error {
	c, err := b.newCluster("MILLRACE_MAX_MEMORY=1GiB")
	if err != nil {
		return err
	}
	defer c.stop()

	pki, err := c.startLeaderWithTLS()
	if err != nil {
		return err
	}

	connect, err := c.newTLSDialer(pki, "anna")
	if err != nil {
		return err
	}

	owner, err := connect()
	if err != nil {
		return err
	}
	defer owner.Close()

	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	job, err := owner.Submit(ctx, integerRangeJob(1, "clock"), "") // the job stays pending, because there is no worker
	if err != nil {
		return err
	}
	before := peakMemoryMiB(c.leader.Process.Pid)

	// The channel connecting is a semaphore: a client holds a place in it until its first update arrives.
	all, ctx := errgroup.WithContext(ctx)
	connecting := make(chan struct{}, maxConcurrentHandshakes)
	for i := 0; i < watcherCount+maxConcurrentHandshakes && ctx.Err() == nil; i++ {
		// The last iterations of the loop start no client. They only wait until every client has received its
		// first update.
		select {
		case connecting <- struct{}{}:
		case <-ctx.Done():
		}
		if i < watcherCount {
			all.Go(func() error { return watchUntilCancelled(ctx, connect, job.GetId(), func() { <-connecting }) })
		}
	}

	cancelled := time.Now()
	all.Go(func() error {
		_, err := owner.Cancel(ctx, job.GetId(), "")
		return err
	})
	if err := all.Wait(); err != nil {
		return err
	}
	fmt.Printf("%d clients served, %.0f kB each at the peak; all saw the end within %v\n", watcherCount,
		(peakMemoryMiB(c.leader.Process.Pid)-before)*(1<<20)/1e3/watcherCount, time.Since(cancelled).Round(time.Millisecond))
	return nil
}

// watchUntilCancelled watches a job over a new connection, until the job is cancelled.
func watchUntilCancelled(ctx context.Context, connect func() (*api.Client, error), id string, onFirstUpdate func()) error {
	client, err := connect()
	if err != nil {
		return err
	}
	defer client.Close()

	var last *pb.Job
	for job, err := range client.Watch(ctx, id) {
		if err != nil {
			return err
		}
		if last == nil {
			onFirstUpdate()
		}
		last = job
	}

	if last.GetState() != pb.JobState_JOB_STATE_CANCELLED {
		return fmt.Errorf("the last state is %v", last.GetState())
	}
	return nil
}
