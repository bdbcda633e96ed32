package api

import (
	"context"
	"errors"
	"io"
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
)

// DeadLetters returns the bad records that a job has skipped so far, oldest first. It
// reconnects and resumes if the connection breaks. An error ends the sequence.
func (c *Client) DeadLetters(ctx context.Context, id string) iter.Seq2[*pb.DeadLetter, error] {
	return func(yield func(*pb.DeadLetter, error) bool) {
		r := &letterReader{client: c, id: id}
		for {
			err, done := r.once(ctx, yield)
			switch {
			case done, errors.Is(err, io.EOF):
				return
			case !c.shouldReconnect(ctx, err, r.delivered > 0, &r.retry):
				yield(nil, clientError(err))
				return
			}
		}
	}
}

// DropDeadLetters deletes a job's dead letters.
func (c *Client) DropDeadLetters(ctx context.Context, id string) error {
	_, err := c.jobs.DropDeadLetters(ctx, &pb.DropDeadLettersRequest{Id: id})
	return clientError(err)
}

// Retry continues a job that failed, was cancelled or has dead letters. Finished batches don't
// run again. Retry returns immediately; use Watch to follow the job.
func (c *Client) Retry(ctx context.Context, id string) (*pb.RetryJobResponse, error) {
	response, err := c.jobs.RetryJob(ctx, &pb.RetryJobRequest{Id: id})
	return response, clientError(err)
}

type letterReader struct {
	client    *Client
	id        string
	delivered int // letters that the caller has received
	retry     backoff
}

// once reads one stream, and skips the letters that the caller already has. Done is true if
// the caller stopped the iteration.
func (r *letterReader) once(ctx context.Context, yield func(*pb.DeadLetter, error) bool) (err error, done bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := r.client.jobs.ReadDeadLetters(ctx, &pb.ReadDeadLettersRequest{Id: r.id})
	if err != nil {
		return err, false
	}
	for at := 0; ; {
		response, err := stream.Recv()
		if err != nil {
			return err, false
		}
		r.retry = backoff{}
		for _, letter := range response.GetLetters() {
			if at++; at <= r.delivered {
				continue
			}
			r.delivered = at
			if !yield(letter, nil) {
				return nil, true
			}
		}
	}
}
