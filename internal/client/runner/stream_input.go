package runner

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// This file sends standard input to a stream on a cluster, while watch.go waits for the job and prints its results.
//
// Only the end of standard input ends the job's input, so that a job is never done with a part of it. Anything else that
// stops the command, such as a read error, counts as an interruption. An interruption cancels a job without a key,
// because no later command could continue its input, and leaves a job with a key running.

// maxPositionStep makes it unlikely that two commands choose the same step, and leaves room for 2^39 appends.
const maxPositionStep = 1 << 24

var errOtherSender = errors.New("another command is sending to this stream, so this one has stopped: give each command its own --key")

// FollowsStdin reports whether a job is a stream that reads standard input.
func FollowsStdin(spec *pb.JobSpec) bool { return spec.GetFollow() != nil && ReadsStdin(spec) }

// isOnlyPossibleSender reports whether the job is a stream that reads standard input and has no key, so that no later
// command can reattach to it.
func (r *jobRun) isOnlyPossibleSender() bool {
	return FollowsStdin(r.spec) && r.latestJobStatus.Load().GetKey() == ""
}

// appendStdinAndAwait is like awaitClusterJob, and meanwhile appends standard input to the job.
func (r *jobRun) appendStdinAndAwait(ctx context.Context, job *pb.Job) error {
	waitCtx, interrupt := context.WithCancelCause(ctx)
	defer interrupt(nil)

	var hasSentAll, hasEndedInput bool
	appendingDone := make(chan struct{})
	stopAppending := runInBackground(ctx, func(ctx context.Context) {
		defer close(appendingDone)
		producer, err := r.appendStdin(ctx, job.GetId())
		if err == nil {
			hasSentAll = true
			err = producer.EndInput(ctx)
			hasEndedInput = err == nil
		}

		switch code := api.CodeOf(err); {
		case err == nil, ctx.Err() != nil:
		case code == api.Conflict: // the job has ended or is about to, and its outcome says more
		case code == api.Stale:
			interrupt(errOtherSender)
		default:
			interrupt(fmt.Errorf("send standard input: %w", err))
		}
	})
	err := r.awaitClusterJob(waitCtx, job)
	if err == nil && api.Finished(job.GetState()) && !r.PlanOnly {
		// The job was done before this command attached to it, which is an error only if the command has input to send.
		r.emitHintf("job %s has this key and is done, so it takes no more input", job.GetId())
		<-appendingDone
	}
	stopAppending()

	detached, isDetached := errors.AsType[*interruptedError](err)
	state := r.latestJobStatus.Load().GetState()
	switch {
	case r.PlanOnly:
	case isDetached && errors.Is(err, errOtherSender):
		return errOtherSender
	case isDetached && !r.cancelsOnInterrupt && !hasSentAll:
		detached.message = fmt.Sprintf("%v\njob %s is still running, and waits for more input: "+
			"repeat this command to continue it, or use millrace cancel %[2]s", detached.cause, job.GetId())
	case isDetached: // the job may keep running, or cancelling it has already failed
	case err == nil && !hasSentAll:
		return preferInterruptCause(ctx, inputEndedError(job.GetId()))
	case !api.Ended(state) && r.isOnlyPossibleSender():
		if r.cancelJob(context.WithoutCancel(ctx), "the command that sent its input has failed") {
			r.emitNoticef("job %s was cancelled, because no other command can continue its input", job.GetId())
			r.warnIfSinkMissesRecords()
		}
	case state == pb.JobState_JOB_STATE_CANCELLED:
		r.warnIfSinkMissesRecords()
	case state == pb.JobState_JOB_STATE_FAILED && !hasEndedInput:
		r.adaptRetryHints()
	}
	return err
}

// warnIfSinkMissesRecords is called for a cancelled stream. Its remaining input can't be processed later.
func (r *jobRun) warnIfSinkMissesRecords() {
	if !jobspec.ResultGoesToClient(r.spec.GetSink()) {
		r.emitNoticef("the stream was cancelled, so any open windows and records that it had not committed yet were not written: " +
			"to write all records, end the input instead of stopping the stream")
	}
}

// adaptRetryHints corrects the coordinator's advice for a stream that has failed before the end of its input. After a
// retry, such a stream waits for more input, which a command can send only if the stream has a key.
func (r *jobRun) adaptRetryHints() {
	job := proto.CloneOf(r.latestJobStatus.Load())
	notes := job.GetFailure().GetNotes()
	suggestsRetry := func(n *pb.Note) bool { return note.Retry.Is(n) || note.RetryWithLimit.Is(n) }
	if !slices.ContainsFunc(notes, suggestsRetry) {
		return
	}

	advice := "after the retry, repeat this command unchanged to send more input"
	if r.isOnlyPossibleSender() {
		notes = slices.DeleteFunc(notes, suggestsRetry)
		advice = "this job's input can't be continued: fix the cause or raise the limit, and start a new stream"
	}
	job.Failure.Notes = append(notes, note.ClientHint.New("message", advice))
	r.latestJobStatus.Store(job)
}

func inputEndedError(id string) error {
	return rpc.Errorf(api.Conflict, "the input of job %s was ended by another command, so this one could not send all of its input: "+
		"choose another --key to start a new stream", id)
}

// appendStdin appends all of standard input to a job, and returns the producer.
func (r *jobRun) appendStdin(ctx context.Context, id string) (producer *api.Producer, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var readErr error
	batches := make(chan inputBatch)
	go func() {
		defer close(batches)
		readErr = batchRecords(ctx, r.Stdin, r.newDialectFinder(ctx, id), batches)
	}()

	// Ask for the position as late as possible, because the last append of a command that was killed may still arrive.
	batch := <-batches
	producer, err = r.client.Producer(ctx, id, protocol.StdinProducer)
	if err != nil {
		return nil, err
	}

	// Each command advances the position by its own step. Otherwise, if two commands sent the same lines from the same
	// position, the coordinator would take the second append for a repeat of the first, and drop it.
	step := 1 + rand.Int64N(maxPositionStep)
	for ; batch.text != nil; batch = <-batches {
		send := producer.Append
		if batch.isTruncated {
			send = producer.AppendTruncated
		}
		if err := send(ctx, batch.text, producer.Position()+step); err != nil {
			return nil, err
		}
	}
	return producer, readErr
}
