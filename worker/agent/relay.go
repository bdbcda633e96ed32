package agent

import (
	"context"
	"errors"
	"io"
	"net"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/relay"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

const (
	// driverPause is the pause between two checks for whether a stream's driver has a lease on this worker.
	driverPause = 10 * time.Millisecond
	// relayPause is the pause before a failed call to the coordinator's relay is repeated.
	relayPause = 200 * time.Millisecond
)

// acceptExecutor waits for the next executor to connect to a stream's driver on this worker. It fails only when
// ctx ends. It accepts no executor while the driver has no lease, because the stream may have moved to another
// worker.
func (a *Agent) acceptExecutor(ctx context.Context, job uint64) (io.ReadWriteCloser, error) {
	for ctx.Err() == nil {
		if driver := a.driverOf(job); driver == nil {
			pause(ctx, driverPause)
		} else if conn := a.acceptDuring(ctx, driver); conn != nil {
			return conn, nil
		}
	}
	return nil, context.Cause(ctx)
}

// acceptDuring waits for an executor on this or another worker. It returns nil when the lease or ctx ends.
func (a *Agent) acceptDuring(ctx context.Context, driver *running) (conn io.ReadWriteCloser) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	relayed := make(chan io.ReadWriteCloser)
	go func() {
		for a.access != nil && ctx.Err() == nil {
			if conn, _ := a.callRelay(ctx, a.runner.Proof(driver.lease)); conn != nil {
				offer(ctx, conn, relayed, nil)
				return
			}
		}
	}()
	select {
	case conn = <-driver.executors:
	case conn = <-relayed:
	case <-driver.ctx.Done():
	case <-ctx.Done():
	}
	return conn
}

// dialDriver connects an executor to its stream's driver. It retries until the attempt's context ends, or the link to
// the coordinator is given up.
func (a *Agent) dialDriver(ctx context.Context, job uint64) (io.ReadWriteCloser, error) {
	for ctx.Err() == nil {
		switch driver := a.driverOf(job); {
		case driver != nil:
			if near, far := net.Pipe(); offer(ctx, far, driver.executors, driver.ctx.Done()) {
				return near, nil
			}
		// The coordinator is in this process, so the driver can only run on this worker. Wait for it.
		case a.access == nil:
			pause(ctx, driverPause)
		default:
			if conn, err := a.callRelay(ctx, remote.LeaseOf(ctx)); err == nil || errors.Is(err, remote.ErrTransferAbandoned) {
				return conn, err
			}
		}
	}
	return nil, context.Cause(ctx)
}

// driverOf returns the attempt that runs a job's driver on this worker, or nil.
func (a *Agent) driverOf(job uint64) *running {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, r := range a.running {
		drives := r.lease.GetRange().GetJob() == job && r.lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS
		if drives && r.ctx.Err() == nil {
			if r.executors == nil {
				r.executors = make(chan io.ReadWriteCloser)
			}
			return r
		}
	}
	return nil
}

// callRelay waits until the coordinator connects a driver with an executor. After a failure it pauses, and returns
// the error. The call uses the data connection, so it doesn't delay heartbeats.
func (a *Agent) callRelay(ctx context.Context, lease *workpb.LeaseProof) (conn io.ReadWriteCloser, err error) {
	err = a.access.data.Retry(ctx, func(coordinator grpc.ClientConnInterface) (err error) {
		conn, err = relay.Connect(ctx, coordinator, lease)
		return err
	})
	if err != nil && ctx.Err() == nil {
		log := a.log.Debug
		// Warn only about this error. Other failures are transient, or the session reports them.
		if api.CodeOf(err) == api.Full {
			log = a.log.Warn
		}
		log("a stream's driver and executor could not be connected", "job", lease.GetRange().GetJob(), "error", err)
		pause(ctx, relayPause)
	}
	return conn, err
}

// offer hands a connection to a driver, and reports whether the driver took it. If the channel gone is closed or
// ctx ends first, offer closes the connection.
func offer(ctx context.Context, conn io.ReadWriteCloser, driver chan<- io.ReadWriteCloser, gone <-chan struct{}) bool {
	select {
	case driver <- conn:
		return true
	case <-gone:
	case <-ctx.Done():
	}
	conn.Close()
	return false
}

func pause(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}
