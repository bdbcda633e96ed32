package api

import (
	"context"
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Ended says that a job in this state changes no more.
func Ended(state pb.JobState) bool { return state >= pb.JobState_JOB_STATE_DONE }

// Watch tells how a job is, now and whenever that changes, until it has ended.
// Once it has told anything, a connection that breaks is made anew for as long
// as ctx lasts: what is told is how the job is, not what happened, so nothing is
// missed. The last pair is a job that has ended, or an error.
func (c *Client) Watch(ctx context.Context, id string) iter.Seq2[*pb.Job, error] {
	return func(yield func(*pb.Job, error) bool) {
		w := &watch{client: c, id: id}
		for {
			err, over := w.once(ctx, yield)
			if over {
				return
			}
			if CodeOf(err) == Full && w.retry.tries < fullRetries && w.retry.wait(ctx) {
				continue
			}
			if !c.again(ctx, err, w.told, &w.retry) {
				yield(nil, wire(err))
				return
			}
		}
	}
}

// fullRetries is how often a watch is retried when the coordinator is full. Many watches that
// start together, as after a failover, can fill it for a moment.
const fullRetries = 6

type watch struct {
	client *Client
	id     string
	told   bool // a job was told over some connection
	retry  retry
}

// once watches over one stream. It is over when the caller or the job is.
func (w *watch) once(ctx context.Context, yield func(*pb.Job, error) bool) (err error, over bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := w.client.jobs.WatchJob(ctx, &pb.WatchJobRequest{Id: w.id})
	if err != nil {
		return err, false
	}
	for {
		answer, err := stream.Recv()
		if err != nil {
			return err, false
		}
		w.told, w.retry = true, retry{}
		if !yield(answer.GetJob(), nil) || Ended(answer.GetJob().GetState()) {
			return nil, true
		}
	}
}
