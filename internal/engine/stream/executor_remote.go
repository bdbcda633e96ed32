package stream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"sync"

	"github.com/millrace/millrace/internal/engine/stream/peer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file is the driver's side of the connection to an executor on another slot; executor_serve.go is the other side.
// A connection goes through these phases:
//
//  1. The executor sends a hello, which shows that it has the same plan.
//  2. The driver sends a bundle without records, which makes the executor start its programs. After the reply, the
//     executor joins the pool.
//  3. Each call of execute sends a bundle, and waits until receiveResponses delivers the reply with the same number.
//  4. The executor announces that it is leaving, or the connection fails. It then receives no new bundles, and any
//     bundle that remains without a reply runs elsewhere.

// acceptExecutors accepts connections from executors until the driver is closed.
func (d *driver) acceptExecutors(accept func(context.Context) (io.ReadWriteCloser, error)) {
	if accept == nil || !isDistributed(d.plan) {
		return
	}
	d.pool.goroutines.Go(func() {
		for {
			raw, err := accept(d.pool.ctx)
			if err != nil {
				return
			}
			d.pool.goroutines.Go(func() { d.serveExecutorConn(peer.New(d.pool.ctx, raw)) })
		}
	})
}

// serveExecutorConn serves one executor's connection, until the executor leaves or is lost.
func (d *driver) serveExecutorConn(conn *peer.Conn) {
	defer conn.Close(nil)
	x, err := receiveHello(conn, d.originalPlan)
	if err != nil {
		return
	}

	// Only the driver's goroutine may read the snapshots, but it must not wait for the executor's programs to start.
	d.pool.postEvent(func() {
		start := &bundle{tableSnapshots: maps.Clone(d.lookupTables.snapshots), newInputColumns: d.evolvedColumns}
		d.pool.goroutines.Go(func() {
			if _, err := x.execute(d.pool.ctx, start); err != nil {
				return
			}
			leavePool := d.pool.addExecutor(x)
			context.AfterFunc(x.acceptingCtx, leavePool)
		})
	})

	err = x.receiveResponses()
	isAbnormal := errors.Is(err, peer.ErrUnresponsive) || errors.Is(err, peer.ErrMalformed) || errors.Is(err, peer.ErrTooLarge)
	if a := d.localExecutor.attempt.Load(); isAbnormal && a != nil && a.Log != nil {
		a.Log(fmt.Appendf(nil, "one of the stream's slots is lost, and its records run again: %v\n", err))
	}
}

// remoteExecutor is the driver's end of the connection to an executor on another slot.
type remoteExecutor struct {
	conn          *peer.Conn
	acceptingCtx  context.Context // ends when the executor stops taking new bundles
	stopAccepting context.CancelFunc

	sendLock        sync.Mutex
	snapshotDigests map[string]string // the snapshots that the executor has; see executorHello

	lock             sync.Mutex
	pendingResponses map[uint64]chan *bundleResponse // by bundle number; a channel is closed if no reply comes
}

// receiveHello reads an executor's hello.
func receiveHello(conn *peer.Conn, plan *workpb.StreamStep) (*remoteExecutor, error) {
	var h executorHello
	if err := receiveMessage(conn, &h); err != nil {
		return nil, err
	}
	if h.planDigest != protoDigest(plan) {
		return nil, errors.New("the other worker has a different execution plan for this stream")
	}
	x := &remoteExecutor{conn: conn, snapshotDigests: h.snapshotDigests, pendingResponses: map[uint64]chan *bundleResponse{}}
	x.acceptingCtx, x.stopAccepting = context.WithCancel(conn.Context())
	return x, nil
}

func (x *remoteExecutor) execute(_ context.Context, b *bundle) (*bundleResult, error) {
	replied := x.registerResponse(b.id.Sequence)
	if replied == nil {
		return nil, errExecutorLost
	}
	x.sendRequest(b)
	switch r := <-replied; { // no need to watch ctx: the connection ends with the driver
	case r == nil:
		return nil, errExecutorLost
	case r.failedRecord != nil && !b.isLastTry && !r.failedRecord.isWithinBundle(b):
		// The driver would split the bundle at this record, so it can't use a position outside the bundle.
		r.output.Release()
		x.conn.Close(peer.ErrMalformed)
		return nil, errExecutorLost
	case r.failure != nil:
		return &r.bundleResult, r.failure
	default:
		return &r.bundleResult, nil
	}
}

// registerResponse returns the channel for a bundle's reply, or nil if the executor takes no new bundles.
func (x *remoteExecutor) registerResponse(number uint64) chan *bundleResponse {
	x.lock.Lock()
	defer x.lock.Unlock()
	if x.acceptingCtx.Err() != nil {
		return nil
	}
	x.pendingResponses[number] = make(chan *bundleResponse, 1)
	return x.pendingResponses[number]
}

// sendRequest sends a bundle, with only those table snapshots that the executor lacks.
func (x *remoteExecutor) sendRequest(b *bundle) {
	x.sendLock.Lock()
	defer x.sendLock.Unlock()
	r := bundleRequest(*b)
	r.tableSnapshots = map[string]*tableSnapshot{}
	for key, table := range b.tableSnapshots {
		if x.snapshotDigests[key] != table.contentDigest() {
			r.tableSnapshots[key] = table
			x.snapshotDigests[key] = table.contentDigest()
		}
	}
	sendMessage(x.conn, &r)
}

// receiveResponses hands replies to the waiting callers, until the executor has left or the connection fails.
func (x *remoteExecutor) receiveResponses() error {
	defer x.failPendingRequests()
	for {
		r := &bundleResponse{}
		if err := receiveMessage(x.conn, r); err != nil {
			return err
		}
		if hasLeft := x.deliverResponse(r); hasLeft {
			return nil
		}
	}
}

// deliverResponse hands a reply to the caller that waits for it. It reports whether the executor has left, so that no
// more replies will come.
func (x *remoteExecutor) deliverResponse(r *bundleResponse) (hasLeft bool) {
	x.lock.Lock()
	defer x.lock.Unlock()
	if r.isLeaving {
		x.stopAccepting()
	} else if replied := x.pendingResponses[r.bundleNumber]; replied != nil {
		replied <- r
		delete(x.pendingResponses, r.bundleNumber)
	}
	return x.acceptingCtx.Err() != nil && len(x.pendingResponses) == 0
}

// failPendingRequests gives up on the bundles that have no reply yet.
func (x *remoteExecutor) failPendingRequests() {
	x.lock.Lock()
	defer x.lock.Unlock()
	x.stopAccepting()
	for _, replied := range x.pendingResponses {
		close(replied)
	}
}
