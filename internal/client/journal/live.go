package journal

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/millrace/millrace/api/millracev1"
)

// A run closes its socket before it writes its final journal. A client that loses the connection therefore polls
// for that journal, at intervals of pollEvery and for at most journaledWithin.
const pollEvery, journaledWithin = 50 * time.Millisecond, time.Minute

// liveConn is a connection to a running job. When the job's process ends, its journal answers instead.
type liveConn struct {
	process *grpc.ClientConn
	journal *Journal

	mu    sync.Mutex
	ended *viewer // nil until the process has ended
	stop  func()  // stops the viewer in the field ended
}

// Invoke implements grpc.ClientConnInterface.
func (c *liveConn) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	if err := c.process.Invoke(ctx, method, request, reply, options...); status.Code(err) != codes.Unavailable {
		return err
	}
	ended, err := c.awaitEnd(ctx)
	if err != nil {
		return err
	}
	if reply, is := reply.(*pb.CancelJobResponse); is && ended.journal.Job.GetState() == pb.JobState_JOB_STATE_CANCELLED {
		// The cancellation succeeded, but ended the process before it could reply. So reply from the journal.
		reply.Job = ended.status(nil)
		return nil
	}
	return ended.Invoke(ctx, method, request, reply, options...)
}

// NewStream implements grpc.ClientConnInterface. It needn't handle a stream that breaks later, because api.Client
// then opens a new stream.
func (c *liveConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if stream, err := c.process.NewStream(ctx, desc, method, options...); status.Code(err) != codes.Unavailable {
		return stream, err
	}
	ended, err := c.awaitEnd(ctx)
	if err != nil {
		return nil, err
	}
	return ended.NewStream(ctx, desc, method, options...)
}

// awaitEnd waits until the job's process has written its journal, and returns a viewer of that journal.
func (c *liveConn) awaitEnd(ctx context.Context) (*viewer, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for until := time.Now().Add(journaledWithin); c.ended == nil; {
		now, err := c.journal.store.Find(ctx, c.journal.id())
		if err != nil {
			return nil, err
		}
		if !now.runs() || time.Now().After(until) {
			c.ended, c.stop, err = now.view(ctx)
			return c.ended, err
		}
		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(pollEvery):
		}
	}
	return c.ended, nil
}

func (c *liveConn) close() {
	c.process.Close()
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ended != nil {
		c.stop()
	}
}
