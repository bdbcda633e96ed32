package runner

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// confirmInterval is the time between two confirmations of a stream's results, each of which costs the coordinator a
// write to its log. If the command is killed, the next reader gets the results of this period again.
const confirmInterval = time.Second

// followStreamResults writes the commits of a stream on a cluster to r.Output until the job ends. It confirms those
// that it has written, unless r.KeepsStreamResults is set.
func (r *jobRun) followStreamResults(rpcCtx context.Context, job *pb.Job) error {
	c := &resultConfirmer{client: r.client, jobID: job.GetId(), isDisabled: r.KeepsStreamResults}
	stopConfirming := runInBackground(rpcCtx, c.confirmRegularly)
	defer func() {
		stopConfirming()
		// Confirm the rest even after an interruption, so that the next reader doesn't repeat it.
		ctx, cancel := context.WithTimeout(context.Background(), cancelTimeout)
		defer cancel()
		if err := c.confirm(ctx); err != nil {
			r.emitNoticef("the last results of job %s were not confirmed, so its next reader may get them again: %v", c.jobID, err)
		}
	}()

	for commit, err := range r.client.Follow(rpcCtx, job.GetId(), nil, api.AllowPartial()) {
		if err != nil {
			return err
		}
		if err := r.Output.WriteCommit(rpcCtx, job, commit); err != nil {
			return err
		}
		c.writtenToken.Store(&commit.Token)
	}
	return nil
}

// resultConfirmer confirms a stream's results, unless it is disabled.
type resultConfirmer struct {
	client         *api.Client
	jobID          string
	writtenToken   atomic.Pointer[[]byte]
	confirmedToken *[]byte
	isDisabled     bool // the user only wants to read the results, or may only read them
}

func (c *resultConfirmer) confirmRegularly(ctx context.Context) {
	for ticks := time.Tick(confirmInterval); ; {
		select {
		case <-ticks:
			_ = c.confirm(ctx) // the next call tries again
		case <-ctx.Done():
			return
		}
	}
}

func (c *resultConfirmer) confirm(ctx context.Context) error {
	token := c.writtenToken.Load()
	if token == c.confirmedToken || c.isDisabled {
		return nil
	}

	switch err := c.client.ConfirmUpTo(ctx, c.jobID, *token); {
	case err == nil:
		c.confirmedToken = token
	case api.CodeOf(err) == api.Forbidden:
		c.isDisabled = true
	default:
		return err
	}
	return nil
}
