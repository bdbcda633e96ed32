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
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/cluster/relay"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// A stream has one driver, which reads its input, and executors on any worker, which run its stateless steps. Each
// executor needs a connection to the driver: the driver calls acceptStreamExecutor, and the executor calls
// dialStreamDriver. If both are on this worker, they are joined by an in-memory pipe. Otherwise both call the
// coordinator's relay, which forwards the bytes between them.

const (
	// driverPollInterval is the pause between two checks for whether a stream's driver has a lease on this worker.
	driverPollInterval = 10 * time.Millisecond
	// relayRetryDelay is the pause before a failed call to the coordinator's relay is repeated.
	relayRetryDelay = 200 * time.Millisecond
)

// acceptStreamExecutor waits for the next executor to connect to a stream's driver on this worker. It fails only when
// ctx ends. It accepts no executor while the driver has no lease, because the stream may have moved to another worker.
func (a *Agent) acceptStreamExecutor(ctx context.Context, job uint64) (io.ReadWriteCloser, error) {
	for ctx.Err() == nil {
		driver := a.prepareLocalStreamDriver(job)
		if driver == nil {
			_ = sleep.For(ctx, driverPollInterval)
			continue
		}
		if conn := a.acceptExecutorDuringLease(ctx, driver); conn != nil {
			return conn, nil
		}
	}
	return nil, context.Cause(ctx)
}

// acceptExecutorDuringLease waits for an executor on this or another worker. It returns nil when the lease or ctx ends.
func (a *Agent) acceptExecutorDuringLease(ctx context.Context, driver *activeAttempt) (conn io.ReadWriteCloser) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	relayed := make(chan io.ReadWriteCloser)
	go func() {
		for a.storeRouter != nil && ctx.Err() == nil {
			conn, _ := a.connectViaRelay(ctx, a.runner.LeaseProof(driver.lease)) // it logs the error, and pauses
			if conn != nil {
				passConnToStreamDriver(ctx, conn, relayed, nil)
				return
			}
		}
	}()

	select {
	case conn = <-driver.streamExecutorConns:
	case conn = <-relayed:
	case <-driver.ctx.Done():
	case <-ctx.Done():
	}
	return conn
}

// dialStreamDriver connects an executor to its stream's driver. It retries until the attempt's context ends, or the
// data connection to the coordinator is given up.
func (a *Agent) dialStreamDriver(ctx context.Context, job uint64) (io.ReadWriteCloser, error) {
	for ctx.Err() == nil {
		driver := a.prepareLocalStreamDriver(job)
		switch {
		case driver != nil:
			near, far := net.Pipe()
			accepted := passConnToStreamDriver(ctx, far, driver.streamExecutorConns, driver.ctx.Done())
			if accepted {
				return near, nil
			}
		case a.storeRouter == nil:
			// The coordinator is in this process, so the driver can only run on this worker. Wait for it.
			_ = sleep.For(ctx, driverPollInterval)
		default:
			conn, err := a.connectViaRelay(ctx, remote.LeaseFromContext(ctx))
			if err == nil || errors.Is(err, remote.ErrTransferAbandoned) {
				return conn, err
			}
		}
	}
	return nil, context.Cause(ctx)
}

// prepareLocalStreamDriver returns the attempt that runs a job's driver on this worker, or nil. It creates the
// attempt's streamExecutorConns if necessary.
func (a *Agent) prepareLocalStreamDriver(job uint64) *activeAttempt {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, active := range a.attemptsByFence {
		isDriver := active.lease.GetRange().GetJob() == job && active.lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS
		if isDriver && active.ctx.Err() == nil {
			if active.streamExecutorConns == nil {
				active.streamExecutorConns = make(chan io.ReadWriteCloser)
			}
			return active
		}
	}
	return nil
}

// connectViaRelay waits until the coordinator connects a driver with an executor. After a failure it pauses, and
// returns the error. The call uses the data connection, so it doesn't delay heartbeats.
func (a *Agent) connectViaRelay(ctx context.Context, lease *workpb.LeaseProof) (conn io.ReadWriteCloser, err error) {
	err = a.dataConn.CallWithRetry(ctx, func(coordinator grpc.ClientConnInterface) (err error) {
		conn, err = relay.Connect(ctx, coordinator, lease)
		return err
	})
	if err == nil || ctx.Err() != nil {
		return conn, err
	}

	log := a.logger.Debug
	// Warn only about this error. Other failures are transient, or the session reports them.
	if api.CodeOf(err) == api.Full {
		log = a.logger.Warn
	}
	log("a stream's driver could not be connected to another of its slots", "job", lease.GetRange().GetJob(), "error", err)
	_ = sleep.For(ctx, relayRetryDelay)
	return conn, err
}

// passConnToStreamDriver hands a connection to a driver, and reports whether the driver took it. If driverDone is
// closed or ctx ends first, it closes the connection.
func passConnToStreamDriver(
	ctx context.Context, conn io.ReadWriteCloser, driver chan<- io.ReadWriteCloser, driverDone <-chan struct{},
) bool {
	select {
	case driver <- conn:
		return true
	case <-driverDone:
	case <-ctx.Done():
	}
	conn.Close()
	return false
}
