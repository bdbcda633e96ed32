package api

import (
	"context"
	"errors"
	"io"
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
)

// DeadLetters reads the records that a job has set aside by now, in the order in which
// that happened. When its connection breaks it goes on over another one. The last pair
// is an error when the reading ended with one.
func (c *Client) DeadLetters(ctx context.Context, id string) iter.Seq2[*pb.DeadLetter, error] {
	return func(yield func(*pb.DeadLetter, error) bool) {
		r := &letters{client: c, id: id}
		for {
			err, over := r.once(ctx, yield)
			switch {
			case over, errors.Is(err, io.EOF):
				return
			case !c.again(ctx, err, r.got > 0, &r.retry):
				yield(nil, wire(err))
				return
			}
		}
	}
}

// DropDeadLetters forgets the records that a job has set aside.
func (c *Client) DropDeadLetters(ctx context.Context, id string) error {
	_, err := c.jobs.DropDeadLetters(ctx, &pb.DropDeadLettersRequest{Id: id})
	return wire(err)
}

// Retry continues a job that failed, was cancelled or has set records aside. Finished
// batches stay finished. It returns at once: Watch follows the job.
func (c *Client) Retry(ctx context.Context, id string) (*pb.RetryJobResponse, error) {
	answer, err := c.jobs.RetryJob(ctx, &pb.RetryJobRequest{Id: id})
	return answer, wire(err)
}

type letters struct {
	client *Client
	id     string
	got    int // that the caller has
	retry  retry
}

// once reads over one stream, without what the caller has already. It is over when he
// has enough.
func (r *letters) once(ctx context.Context, yield func(*pb.DeadLetter, error) bool) (err error, over bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := r.client.jobs.ReadDeadLetters(ctx, &pb.ReadDeadLettersRequest{Id: r.id})
	if err != nil {
		return err, false
	}
	for at := 0; ; {
		answer, err := stream.Recv()
		if err != nil {
			return err, false
		}
		r.retry = retry{}
		for _, letter := range answer.GetLetters() {
			if at++; at <= r.got {
				continue
			}
			r.got = at
			if !yield(letter, nil) {
				return nil, true
			}
		}
	}
}
