// Command peers runs small durable jobs on River or asynq, for the benchmark "peers" of scripts/bench. It is a module of
// its own, so that Millrace doesn't depend on these libraries.
//
//	peers -address postgres://postgres@127.0.0.1:5432/postgres river
//	peers -address 127.0.0.1:6379 asynq
//
// Each job squares a number and stores the result. The clients and the worker run in this process. Neither library has
// a call that waits for a result, so the clients only enqueue jobs. The command prints the line "started" when it has
// warmed up, and the line "finished" when the worker has finished the last job. The caller measures the time between
// the two.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"sync/atomic"
	"time"
)

var (
	address     = flag.String("address", "", "the URL of PostgreSQL, or the host:port of Redis")
	clients     = flag.Int("clients", 64, "how many goroutines enqueue jobs")
	jobCount    = flag.Int("jobs", 8_000, "how many jobs to measure")
	warmUpCount = flag.Int("warm-up", 500, "how many jobs to run first")
	slots       = flag.Int("slots", 1_000, "how many jobs the worker runs at once")
	connections = flag.Int("connections", 16, "the size of River's connection pool")
	cooldown    = flag.Duration("cooldown", time.Millisecond, "the shortest time between two of River's fetches")
)

const (
	// timeout ends a run whose jobs don't finish.
	timeout = 5 * time.Minute
	// pollInterval is how often an idle worker looks for jobs. Both libraries default to a second, which would be
	// a large part of a run.
	pollInterval = 10 * time.Millisecond
)

// enqueueFunc adds a job that squares n, and returns when the job is durable.
type enqueueFunc func(ctx context.Context, n int) error

// startersByName has a function for each library, which starts a worker that sends each job's result to a channel.
var startersByName = map[string]func(ctx context.Context, results chan<- int) (enqueueFunc, error){
	"river": startRiver,
	"asynq": startAsynq,
}

func main() {
	flag.Parse()
	if err := run(flag.Arg(0)); err != nil {
		log.Fatal(err)
	}
}

func run(library string) error {
	start := startersByName[library]
	if start == nil {
		return fmt.Errorf("there is no library %q: specify river or asynq after the flags", library)
	}
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	results := make(chan int, max(*jobCount, *warmUpCount))
	enqueue, err := start(ctx, results)
	if err != nil {
		return err
	}
	if err := runJobs(ctx, *warmUpCount, enqueue, results); err != nil {
		return err
	}

	fmt.Println("started")
	if err := runJobs(ctx, *jobCount, enqueue, results); err != nil {
		return err
	}
	fmt.Println("finished")
	return nil
}

// runJobs enqueues a job for each number from 1 to count, and checks that each square arrives once.
func runJobs(ctx context.Context, count int, enqueue enqueueFunc, results <-chan int) error {
	failures := make(chan error, *clients)
	var last atomic.Int64
	for range *clients {
		go func() {
			for n := int(last.Add(1)); n <= count; n = int(last.Add(1)) {
				if err := enqueue(ctx, n); err != nil {
					failures <- err
					return
				}
			}
		}()
	}

	isMissing := make(map[int]bool, count)
	for n := 1; n <= count; n++ {
		isMissing[n*n] = true
	}
	for len(isMissing) > 0 {
		select {
		case square := <-results:
			if !isMissing[square] {
				return fmt.Errorf("the result %d is wrong or repeated", square)
			}
			delete(isMissing, square)
		case err := <-failures:
			return err
		case <-ctx.Done():
			return fmt.Errorf("%d jobs have not finished: %w", len(isMissing), context.Cause(ctx))
		}
	}
	return nil
}
