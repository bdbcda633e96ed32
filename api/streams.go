package api

import (
	"cmp"
	"context"
	"errors"
	"io"
	"iter"
	"time"

	"google.golang.org/grpc"

	pb "github.com/millrace/millrace/api/millracev1"
)

// This file turns the coordinator's server streams into iterators that survive a failover. consumeStream reopens a
// broken stream, which then starts from its beginning, so each iterator must deal with repeated messages. Watch can
// repeat a state harmlessly, Logs skips pages by name, and DeadLetters skips records by count.

// consumeStream opens a stream and calls onMessage for each message, until onMessage returns false or the stream
// ends. It reopens the stream if the connection breaks or the coordinator is busy. The retry timeout of ctx applies
// until the first message arrives.
func consumeStream[M any](
	ctx context.Context,
	c *Client,
	open func(context.Context) (grpc.ServerStreamingClient[M], error),
	onMessage func(*M) bool,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	startedAt := time.Now()
	hasReceivedData := false
	var retry backoff
	var failures failureStreak

	// readStream returns nil if onMessage wants no more messages.
	readStream := func() error {
		stream, err := open(ctx)
		if err != nil {
			return err
		}
		for {
			message, err := stream.Recv()
			if err != nil {
				return err
			}
			if !onMessage(message) {
				return nil
			}
			hasReceivedData = true
			retry = backoff{}
		}
	}

	for {
		err := readStream()
		if err == nil || errors.Is(err, io.EOF) {
			return nil
		}

		timedOut := !hasReceivedData && time.Since(startedAt) >= retryTimeout(ctx)
		if timedOut || !c.canReopenStream(err, hasReceivedData, startedAt) {
			return toClientError(err)
		}
		if !retry.wait(ctx, err) {
			return toClientError(err)
		}
		c.outageReporter.recordStreamFailure(&failures, err)
	}
}

// Ended reports whether a job in this state is done, partial, failed or cancelled.
func Ended(state pb.JobState) bool {
	return Finished(state) || state == pb.JobState_JOB_STATE_FAILED || state == pb.JobState_JOB_STATE_CANCELLED
}

// Finished reports whether a job in this state has worked through its input: it is done or partial.
func Finished(state pb.JobState) bool {
	return state == pb.JobState_JOB_STATE_DONE || state == pb.JobState_JOB_STATE_PARTIAL
}

// HasResult reports whether a job has a result. A finished job has a result, and keeps it even if a later retry
// fails or is cancelled.
func HasResult(job *pb.Job) bool { return Finished(job.GetState()) || job.GetHasEarlierResult() }

// Watch yields a job's current state, and then a new state after each change. The last value is the job's final
// state or an error. Once the first state has arrived, Watch reconnects after broken connections until ctx ends.
// Each value is a full state, so a reconnect loses nothing.
func (c *Client) Watch(ctx context.Context, id string) iter.Seq2[*pb.Job, error] {
	ctx = WithRetryTimeout(ctx, RetryForever)
	return func(yield func(*pb.Job, error) bool) {
		expectsMore := true
		open := func(ctx context.Context) (pb.JobService_WatchJobClient, error) {
			return c.jobService.WatchJob(ctx, &pb.WatchJobRequest{Id: id})
		}
		err := consumeStream(ctx, c, open, func(m *pb.WatchJobResponse) bool {
			wantsMore := yield(m.GetJob(), nil)
			expectsMore = wantsMore && !Ended(m.GetJob().GetState())
			return expectsMore
		})

		// The stream has ended although the job has not, which is an error.
		if expectsMore {
			yield(nil, toClientError(cmp.Or(err, io.EOF)))
		}
	}
}

// Logs returns the standard error of a job's programs, roughly in time order. If follow is true, it keeps yielding
// new pages until the job ends. An error ends the sequence.
func (c *Client) Logs(ctx context.Context, id string, follow bool) iter.Seq2[*pb.LogPage, error] {
	if follow {
		ctx = WithRetryTimeout(ctx, RetryForever)
	}
	return func(yield func(*pb.LogPage, error) bool) {
		open := func(ctx context.Context) (pb.JobService_ReadLogsClient, error) {
			return c.jobService.ReadLogs(ctx, &pb.ReadLogsRequest{Id: id, Follow: follow, AllowStale: c.allowsStaleReads})
		}

		seenPages := map[string]bool{}
		err := consumeStream(ctx, c, open, func(m *pb.ReadLogsResponse) bool {
			if seenPages[m.GetName()] {
				return true
			}
			seenPages[m.GetName()] = true
			return yield(m.GetPage(), nil)
		})
		if err != nil {
			yield(nil, err)
		}
	}
}

// DeadLetters returns the bad records that a job has skipped so far, oldest first. It
// reconnects and resumes if the connection breaks. An error ends the sequence; its code is
// Conflict if dead letters were retried or dropped during the read.
func (c *Client) DeadLetters(ctx context.Context, id string) iter.Seq2[*pb.DeadLetter, error] {
	return func(yield func(*pb.DeadLetter, error) bool) {
		received := 0  // from the current stream
		delivered := 0 // to the caller, from all streams
		request := &pb.ReadDeadLettersRequest{Id: id, AllowStale: c.allowsStaleReads}
		open := func(ctx context.Context) (pb.JobService_ReadDeadLettersClient, error) {
			received = 0
			return c.jobService.ReadDeadLetters(ctx, request)
		}

		err := consumeStream(ctx, c, open, func(m *pb.ReadDeadLettersResponse) bool {
			// Skipping by count is correct only if a reopened stream reads the same version.
			request = &pb.ReadDeadLettersRequest{Id: id, Version: &m.Version, AllowStale: c.allowsStaleReads}
			for _, deadLetter := range m.GetLetters() {
				received++
				if received <= delivered {
					continue
				}
				if !yield(deadLetter, nil) {
					return false
				}
			}
			delivered = max(delivered, received)
			return true
		})
		if err != nil {
			yield(nil, err)
		}
	}
}
