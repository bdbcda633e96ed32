package stream

import (
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/stream/peer"
	"github.com/millrace/millrace/internal/engine/stream/queue"
)

// This file is the executor's side of a stream; executor_remote.go is the driver's side. During its lease, an executor
// connects to the driver, runs the bundles that it receives, and reconnects if the connection breaks. At the end of the
// lease, it announces that it is leaving, and finishes its bundles before the driver closes the connection.
//
// Starting a user's programs may be slow, so the executorServer that holds them is kept for the slot's next lease.

const (
	// maxExecutorLeaseLength is the maximum length of an executor's lease. Each lease is shortened by up to a quarter,
	// so that the leases don't all end at once.
	maxExecutorLeaseLength = 20 * time.Second
	// redialDelay is the pause before reconnecting after a connection breaks.
	redialDelay = 100 * time.Millisecond
	// orphanedBundleTimeout is how long a bundle keeps running after its driver is gone. The bundle isn't cancelled at
	// once, because that would end the programs that the executor has started.
	orphanedBundleTimeout = 2 * time.Second
)

// executorServer is the executor's side of a connection to the driver. It holds the steps and tables of one slot, and
// is reused from one lease to the next.
type executorServer struct {
	statelessSteps
	streamStep   *streamStep
	lookupTables *lookupTables
	gpus         resources.GPUSet // the GPUs that its programs use
	idleTimer    *time.Timer      // closes the server if no new lease reuses it in time
}

// runExecutorLease runs an executor's lease: it processes the bundles of whichever driver it reaches.
func (s *streamStep) runExecutorLease(ctx context.Context, a *processor.Attempt) (err error) {
	server := s.idleServers.take(a.LeasedGPUs)
	if server == nil {
		if server, err = s.newExecutorServer(a.LeasedGPUs); err != nil {
			return err
		}
	}

	leaseCtx, endLease := context.WithTimeout(ctx, maxExecutorLeaseLength-rand.N(maxExecutorLeaseLength/4))
	defer endLease()
	go func() {
		select {
		case <-s.deps.Draining:
			endLease()
		case <-leaseCtx.Done():
		}
	}()

	for err == nil && leaseCtx.Err() == nil {
		if raw, dialErr := s.deps.DialDriver(leaseCtx); dialErr == nil {
			err = server.serve(ctx, leaseCtx, a, peer.New(ctx, raw))
		}
		_ = sleep.For(leaseCtx, redialDelay)
	}

	if err != nil {
		return errors.Join(err, server.close())
	}
	s.idleServers.put(server)
	return context.Cause(ctx)
}

func (s *streamStep) newExecutorServer(gpus resources.GPUSet) (*executorServer, error) {
	server := &executorServer{
		statelessSteps: statelessSteps{plan: s.plan, job: s.job, workerMemoryBytes: s.deps.MemoryBytes}, streamStep: s, gpus: gpus,
		lookupTables: &lookupTables{deps: s.deps, references: map[string]tableReference{}, snapshots: map[string]*tableSnapshot{}},
	}
	if err := server.open(s.stepFactory(server.lookupTables)); err != nil {
		return nil, errors.Join(err, server.close())
	}
	return server, nil
}

// serve processes bundles until the connection ends. When leaseCtx is cancelled, it asks the driver to close the
// connection, whereas ctx cancels the running bundles too. It returns an error only if this worker can't run the steps.
func (srv *executorServer) serve(ctx, leaseCtx context.Context, a *processor.Attempt, conn *peer.Conn) error {
	var listening sync.WaitGroup
	defer listening.Wait()
	defer conn.Close(nil)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stopWatchingConn := context.AfterFunc(conn.Context(), func() { time.AfterFunc(orphanedBundleTimeout, cancel) })
	defer stopWatchingConn()

	requests := make(chan *bundleRequest, queue.MaxBundlesPerExecutor)
	listening.Go(func() {
		defer close(requests)
		for {
			r := new(bundleRequest)
			if err := receiveMessage(conn, r); err != nil {
				return
			}
			select {
			case requests <- r:
			case <-conn.Context().Done():
			}
		}
	})

	sendMessage(conn, srv.newHello())
	stopWatchingLease := context.AfterFunc(leaseCtx, func() { sendMessage(conn, &bundleResponse{isLeaving: true}) })
	defer stopWatchingLease()
	return srv.serveRequests(ctx, a, conn, requests)
}

// serveRequests replies to requests until there are no more. If this worker itself fails, it ends the connection.
func (srv *executorServer) serveRequests(ctx context.Context, a *processor.Attempt, conn *peer.Conn, requests <-chan *bundleRequest) error {
	var running errgroup.Group
	running.SetLimit(maxConcurrentBundles(srv.plan, srv.job))
	isFirst := true
	for r := range requests {
		if len(r.tableSnapshots) > 0 { // tables may change only while no bundle reads them
			running.Wait() //nolint:errcheck // the last Wait returns it
			maps.Copy(srv.lookupTables.snapshots, r.tableSnapshots)
		}
		if isFirst {
			if err := srv.rebuildForColumns(ctx, r.newInputColumns); err != nil && ctx.Err() == nil {
				return err
			}
			isFirst = false
		}

		running.Go(func() error {
			if conn.Context().Err() != nil {
				return nil
			}
			reply, err := srv.handleRequest(ctx, a, (*bundle)(r))
			defer reply.output.Release()
			switch {
			case ctx.Err() != nil:
				return nil
			case err != nil:
				conn.Close(nil)
			default:
				sendMessage(conn, reply)
			}
			return err
		})
	}
	return running.Wait()
}

func (srv *executorServer) newHello() *executorHello {
	h := &executorHello{planDigest: protoDigest(srv.streamStep.plan), snapshotDigests: map[string]string{}}
	for key, table := range srv.lookupTables.snapshots {
		h.snapshotDigests[key] = table.contentDigest()
	}
	return h
}

// handleRequest runs a bundle. A failure that would occur on any worker goes into the reply; others are returned.
func (srv *executorServer) handleRequest(ctx context.Context, a *processor.Attempt, b *bundle) (*bundleResponse, error) {
	r := &bundleResponse{bundleNumber: b.id.Sequence}
	if len(b.chunks) == 0 { // the connection's first request
		return r, chain.CatchPanic(func() error { return srv.startProcesses(ctx, a) })
	}
	result, err := srv.runBundle(ctx, a, b)
	r.bundleResult = *result
	if f, is := errors.AsType[*processor.Failure](err); is && wouldFailOnAnyWorker(f) {
		r.failure = &processor.Failure{Class: f.Class, Detail: protocol.TruncateFailure(f.Detail), IsInSideTable: f.IsInSideTable}
		err = nil
	}
	return r, err
}

// startProcesses launches the steps' long-lived processes before any bundle arrives. A bundle that had to wait for a
// process to start would delay all results.
func (srv *executorServer) startProcesses(ctx context.Context, a *processor.Attempt) error {
	own := *a
	own.OnlyStartsProcess = true
	for i, planned := range srv.plan.GetRows() {
		if !resources.KeepsProcessesWarm(planned) {
			continue
		}
		if err := chain.Run(ctx, &own, srv.rowSteps[i:i+1], processor.Input{}, nil); err != nil {
			return err
		}
	}
	return nil
}

// idleServerPool holds the executors' servers between leases. A server is closed if no lease takes it within the
// duration nextLeaseTimeout.
type idleServerPool struct {
	lock            sync.Mutex
	idle            []*executorServer
	unclosedServers sync.WaitGroup // counts the servers that are idle or being closed
}

// take returns the most recently used idle server that has these GPUs, or nil.
func (p *idleServerPool) take(gpus resources.GPUSet) *executorServer {
	p.lock.Lock()
	defer p.lock.Unlock()
	for i, server := range slices.Backward(p.idle) {
		if server.gpus == gpus && server.idleTimer.Stop() { // Stop fails if the timer is already closing the server
			p.idle = slices.Delete(p.idle, i, i+1)
			p.unclosedServers.Done()
			return server
		}
	}
	return nil
}

// put adds an idle server, and starts the timer that closes it.
func (p *idleServerPool) put(server *executorServer) {
	p.lock.Lock()
	defer p.lock.Unlock()
	p.unclosedServers.Add(1)
	p.idle = append(p.idle, server)
	server.idleTimer = time.AfterFunc(nextLeaseTimeout, func() {
		defer p.unclosedServers.Done()
		server.close() //nolint:errcheck // there is no lease to report to
		p.lock.Lock()
		defer p.lock.Unlock()
		p.idle = slices.DeleteFunc(p.idle, func(other *executorServer) bool { return other == server })
	})
}

// close closes all servers at once. It must not be called while a lease is running.
func (p *idleServerPool) close() {
	p.lock.Lock()
	for _, v := range p.idle {
		if v.idleTimer.Stop() {
			v.idleTimer.Reset(0)
		}
	}
	p.lock.Unlock()
	p.unclosedServers.Wait()
}
