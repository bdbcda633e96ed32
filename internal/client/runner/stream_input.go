package runner

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// This file sends standard input to a stream on a cluster, while watch.go waits for the job and prints its results.
//
// Only the end of standard input ends the job's input, so that a job is never done with a part of it. Anything else that
// stops the command, such as a read error, counts as an interruption. An interruption cancels a job without a key,
// because no later command could continue its input, and leaves a job with a key running.

const (
	// stdinProducer is the name under which every command appends. With one name, a stream can be reattached any number
	// of times without reaching its limit on producers, and the coordinator refuses one of two commands that send at once.
	stdinProducer = "stdin"
	// appendInterval is how long lines are collected for one append.
	appendInterval = 50 * time.Millisecond
	// endOfInputDelay is how long the end of standard input is held back. Ctrl-C also stops the program that writes to
	// the pipe, and the end of the pipe must not overtake this process's own signal.
	endOfInputDelay = 100 * time.Millisecond
)

var errOtherSender = errors.New("another command is sending to this stream, so this one has stopped: give each command its own --key")

// FollowsStdin reports whether a job is a stream that reads standard input.
func FollowsStdin(spec *pb.JobSpec) bool { return spec.GetFollow() != nil && ReadsStdin(spec) }

// appendStdinAndAwait is like awaitClusterJob, and meanwhile appends standard input to the job.
func (r *jobRun) appendStdinAndAwait(ctx context.Context, job *pb.Job) error {
	waitCtx, interrupt := context.WithCancelCause(ctx)
	defer interrupt(nil)

	var hasSentAll bool
	stopAppending := runInBackground(ctx, func(ctx context.Context) {
		producer, err := r.appendStdin(ctx, job.GetId())
		if err == nil {
			hasSentAll = true
			err = producer.EndInput(ctx)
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
	stopAppending()

	if detached, ok := errors.AsType[*interruptedError](err); ok {
		switch {
		case errors.Is(err, errOtherSender):
			return errOtherSender
		case !r.cancelsOnInterrupt:
			detached.message = fmt.Sprintf("%v\njob %s is still running, and waits for more input: "+
				"repeat this command to continue it, or use millrace cancel %[2]s", detached.cause, job.GetId())
		}
	}
	if err == nil && !hasSentAll && !r.PlanOnly {
		return inputEndedError(job.GetId())
	}
	return err
}

func inputEndedError(id string) error {
	return rpc.Errorf(api.Conflict, "the input of job %s was ended by another command, so this one could not send all of its input: "+
		"choose another --key to start a new stream", id)
}

// appendStdin appends all of standard input to a job, and returns the producer, whose position counts bytes.
func (r *jobRun) appendStdin(ctx context.Context, id string) (producer *api.Producer, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var readErr error
	batches := make(chan []byte)
	go func() {
		defer close(batches)
		readErr = batchLines(ctx, r.Stdin, batches)
	}()

	// Ask for the position as late as possible, because the last append of a command that was killed may still arrive.
	lines := <-batches
	producer, err = r.client.Producer(ctx, id, stdinProducer)
	if err != nil {
		return nil, err
	}
	for ; lines != nil; lines = <-batches {
		if err := producer.Append(ctx, lines, producer.Position()+int64(len(lines))); err != nil {
			return nil, err
		}
	}
	return producer, readErr
}

// batchLines divides its input into batches of whole lines that each fit into an append. It keeps reading while the
// receiver is busy, until the next batch is full. It returns nil once it has sent all of the input.
func batchLines(ctx context.Context, from io.Reader, batches chan<- []byte) error {
	reads := readInBackground(ctx, from)
	ticks := time.Tick(appendInterval)
	var pending []byte
	var readErr error
	var isDue bool

	for ctx.Err() == nil {
		lines := pending[:bytes.LastIndexByte(pending[:min(len(pending), api.MaxAppendBytes)], '\n')+1]
		isFull := len(pending) >= api.MaxAppendBytes
		switch {
		case len(lines) > 0:
		case isFull:
			return fmt.Errorf("a line is longer than %d bytes, the limit on a cluster: shorten it, or follow a file", api.MaxAppendBytes-1)
		case readErr == io.EOF && len(pending) > 0:
			pending = append(pending, '\n')
			continue
		case readErr == io.EOF:
			return nil
		case readErr != nil:
			return readErr
		}

		// A nil channel disables its case.
		in, out := reads, batches
		mustSend := isFull || readErr != nil
		if mustSend {
			in = nil
		}
		if len(lines) == 0 || !mustSend && !isDue {
			out = nil
		}
		select {
		case read := <-in:
			pending = append(pending, read.text...)
			readErr = read.err
		case out <- lines:
			pending = pending[len(lines):]
			isDue = false
		case <-ticks:
			isDue = len(lines) > 0
		case <-ctx.Done():
		}
	}
	return ctx.Err()
}

// pipeRead is the result of one Read call.
type pipeRead struct {
	text []byte
	err  error
}

// readInBackground reads until an error. A read can't be cancelled, so the goroutine may be left behind.
func readInBackground(ctx context.Context, from io.Reader) <-chan pipeRead {
	reads := make(chan pipeRead)
	go func() {
		buffer := make([]byte, 256<<10)
		for err := error(nil); err == nil && ctx.Err() == nil; {
			var n int
			n, err = from.Read(buffer)
			if err == io.EOF {
				time.Sleep(endOfInputDelay)
			}
			select {
			case reads <- pipeRead{bytes.Clone(buffer[:n]), err}:
			case <-ctx.Done():
			}
		}
	}()
	return reads
}
