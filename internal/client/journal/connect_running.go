package journal

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sleep"
)

// A run closes its socket before it writes its final journal. A client that loses the connection therefore polls
// for that journal, at intervals of journalPollInterval and for at most finalJournalTimeout.
const journalPollInterval, finalJournalTimeout = 50 * time.Millisecond, time.Minute

// runningJobConn is a connection to a running job. Once the job's process has ended, it sends requests to a viewer of
// the job's journal instead, so that the caller doesn't notice the end.
type runningJobConn struct {
	processConn *grpc.ClientConn
	journal     *Journal

	mu         sync.Mutex
	viewer     *viewerConn // nil until the process has ended
	stopViewer func()      // set together with viewer
}

// Invoke implements grpc.ClientConnInterface.
func (c *runningJobConn) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	if err := c.processConn.Invoke(ctx, method, request, reply, options...); status.Code(err) != codes.Unavailable {
		return err
	}

	viewer, err := c.awaitFinalJournal(ctx)
	if err != nil {
		return err
	}

	if reply, is := reply.(*pb.CancelJobResponse); is && viewer.journal.Job.GetState() == pb.JobState_JOB_STATE_CANCELLED {
		// The cancellation succeeded, but ended the process before it could reply. So reply from the journal.
		reply.Job = viewer.mergeStatus(nil)
		return nil
	}
	return viewer.Invoke(ctx, method, request, reply, options...)
}

// NewStream implements grpc.ClientConnInterface. It needn't handle a stream that breaks later, because api.Client
// then opens a new stream.
func (c *runningJobConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if stream, err := c.processConn.NewStream(ctx, desc, method, options...); status.Code(err) != codes.Unavailable {
		return stream, err
	}

	viewer, err := c.awaitFinalJournal(ctx)
	if err != nil {
		return nil, err
	}
	return viewer.NewStream(ctx, desc, method, options...)
}

// awaitFinalJournal waits until the job's process has written its journal, and returns a viewer of that journal.
func (c *runningJobConn) awaitFinalJournal(ctx context.Context) (*viewerConn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for until := time.Now().Add(finalJournalTimeout); c.viewer == nil; {
		latest, err := c.journal.store.Find(ctx, c.journal.jobID())
		if err != nil {
			return nil, err
		}
		if !latest.isRunning() || time.Now().After(until) {
			c.viewer, c.stopViewer, err = latest.startViewer(ctx)
			return c.viewer, err
		}

		if err := sleep.For(ctx, journalPollInterval); err != nil {
			return nil, ctx.Err()
		}
	}
	return c.viewer, nil
}

func (c *runningJobConn) close() {
	c.processConn.Close()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.viewer != nil {
		c.stopViewer()
	}
}
