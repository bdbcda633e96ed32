package main

import (
	"context"
	"log/slog"
	"strconv"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

type squareArgs struct{ N int }

func (squareArgs) Kind() string { return "square" }

// startRiver creates River's tables and starts a worker. A job's result is reported once its row has been completed.
func startRiver(ctx context.Context, results chan<- int) (enqueueFunc, error) {
	config, err := pgxpool.ParseConfig(*address)
	if err != nil {
		return nil, err
	}
	config.MaxConns = int32(*connections)
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return nil, err
	}

	driver := riverpgxv5.New(pool)
	logger := slog.New(slog.DiscardHandler)
	migrator, err := rivermigrate.New(driver, &rivermigrate.Config{Logger: logger})
	if err != nil {
		return nil, err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil); err != nil {
		return nil, err
	}

	workers := river.NewWorkers()
	river.AddWorker(workers, river.WorkFunc(func(ctx context.Context, job *river.Job[squareArgs]) error {
		return river.RecordOutput(ctx, job.Args.N*job.Args.N)
	}))
	client, err := river.NewClient(driver, &river.Config{
		Queues:        map[string]river.QueueConfig{river.QueueDefault: {MaxWorkers: *slots}},
		Workers:       workers,
		FetchCooldown: *cooldown,
		// An insert during the cooldown sends no notification, so only a poll finds the last jobs.
		FetchPollInterval: max(*cooldown, pollInterval),
		Logger:            logger,
	})
	if err != nil {
		return nil, err
	}

	kinds := []river.EventKind{river.EventKindJobCompleted}
	completions, _ := client.SubscribeConfig(&river.SubscribeConfig{ChanSize: cap(results), Kinds: kinds})
	go func() {
		for event := range completions {
			square, _ := strconv.Atoi(string(event.Job.Output())) // runJobs rejects the 0 that an error returns
			results <- square
		}
	}()

	enqueue := func(ctx context.Context, n int) error {
		_, err := client.Insert(ctx, squareArgs{n}, nil)
		return err
	}
	return enqueue, client.Start(ctx)
}
