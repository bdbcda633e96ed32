package main

import (
	"context"
	"strconv"
	"time"

	"github.com/hibiken/asynq"
)

// startAsynq starts a worker. A job's result is reported once it has been stored, which is just before asynq marks the
// job as completed.
func startAsynq(_ context.Context, results chan<- int) (enqueueFunc, error) {
	redis := asynq.RedisClientOpt{Addr: *address, PoolSize: *clients + *slots}
	server := asynq.NewServer(redis, asynq.Config{Concurrency: *slots, TaskCheckInterval: pollInterval, LogLevel: asynq.FatalLevel})
	square := func(_ context.Context, task *asynq.Task) error {
		n, err := strconv.Atoi(string(task.Payload()))
		if err != nil {
			return err
		}
		if _, err := task.ResultWriter().Write([]byte(strconv.Itoa(n * n))); err != nil {
			return err
		}
		results <- n * n
		return nil
	}

	client := asynq.NewClient(redis)
	enqueue := func(ctx context.Context, n int) error {
		// Without a retention period, asynq would delete the result together with the completed job.
		_, err := client.EnqueueContext(ctx, asynq.NewTask("square", []byte(strconv.Itoa(n))), asynq.Retention(time.Hour))
		return err
	}
	return enqueue, server.Start(asynq.HandlerFunc(square))
}
