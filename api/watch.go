package api

import (
	"context"
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Ended reports whether a job in this state is done, failed or cancelled.
func Ended(state pb.JobState) bool { return state >= pb.JobState_JOB_STATE_DONE }

// Watch yields a job's current state, and then each change until the job ends. After the first
// state, it reconnects until ctx ends. Each value is a full state, so a reconnect loses
// nothing. The sequence ends with an ended job or an error.
func (c *Client) Watch(ctx context.Context, id string) iter.Seq2[*pb.Job, error] {
	return func(yield func(*pb.Job, error) bool) {
		w := &watch{client: c, id: id}
		for {
			err, done := w.once(ctx, yield)
			if done {
				return
			}
			if CodeOf(err) == Full && w.retry.tries < fullRetries && w.retry.wait(ctx) {
				continue
			}
			if !c.shouldReconnect(ctx, err, w.connected, &w.retry) {
				yield(nil, clientError(err))
				return
			}
		}
	}
}

// fullRetries is how often a watch is retried when the coordinator is full. Many watches that
// start together, as after a failover, can fill it for a moment.
const fullRetries = 6

type watch struct {
	client    *Client
	id        string
	connected bool // a state has been received
	retry     backoff
}

// once watches one stream. Done is true if the job ended or the caller stopped the iteration.
func (w *watch) once(ctx context.Context, yield func(*pb.Job, error) bool) (err error, done bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := w.client.jobs.WatchJob(ctx, &pb.WatchJobRequest{Id: w.id})
	if err != nil {
		return err, false
	}
	for {
		response, err := stream.Recv()
		if err != nil {
			return err, false
		}
		w.connected, w.retry = true, backoff{}
		if !yield(response.GetJob(), nil) || Ended(response.GetJob().GetState()) {
			return nil, true
		}
	}
}
