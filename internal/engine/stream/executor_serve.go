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

	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/stream/peer"
	"github.com/millrace/millrace/internal/engine/stream/queue"
)

const (
	// executeFor is the maximum length of an executor's lease. Each lease is shortened by up to a quarter, so that
	// the leases don't all end at once.
	executeFor = 20 * time.Second
	// redialPause is the pause before reconnecting after a connection breaks.
	redialPause = 100 * time.Millisecond
	// orphanGrace is how long a bundle keeps running after its driver is gone. The bundle isn't cancelled at once,
	// because that would end the programs that the executor has started.
	orphanGrace = 2 * time.Second
)

// server is the executor's side of a connection to the driver. It holds the steps and tables of one slot, and is
// reused from one lease to the next.
type server struct {
	stateless
	of     *step
	tables *tables
	gpus   needs.Devices // the GPUs that its programs use
	expiry *time.Timer   // closes the server if no new lease reuses it in time
}

// execute runs an executor's lease: it answers the bundles of whichever driver it reaches.
func (s *step) execute(ctx context.Context, a *processor.Attempt) (err error) {
	v := s.servers.take(a.LeasedGPUs)
	if v == nil {
		if v, err = s.newServer(a.LeasedGPUs); err != nil {
			return err
		}
	}
	stays, leave := context.WithTimeout(ctx, executeFor-rand.N(executeFor/4))
	defer leave()
	go func() {
		select {
		case <-s.deps.Draining:
			leave()
		case <-stays.Done():
		}
	}()
	for err == nil && stays.Err() == nil {
		if raw, failed := s.deps.Dial(stays); failed == nil {
			err = v.serve(ctx, stays, a, peer.New(ctx, raw))
		}
		select {
		case <-time.After(redialPause):
		case <-stays.Done():
		}
	}
	if err != nil {
		return errors.Join(err, v.close())
	}
	s.servers.put(v)
	return context.Cause(ctx)
}

func (s *step) newServer(gpus needs.Devices) (*server, error) {
	v := &server{
		stateless: stateless{plan: s.plan, job: s.job}, of: s, gpus: gpus,
		tables: &tables{deps: s.deps, readers: map[string]tableReader{}, snapshots: map[string]*snapshot{}},
	}
	if err := v.open(s.stepMaker(v.tables)); err != nil {
		return nil, errors.Join(err, v.close())
	}
	return v, nil
}

// serve answers bundles until the connection ends. When the context `stays` is cancelled, serve asks the driver to
// close the connection. It returns an error only if this worker can't run the steps.
func (v *server) serve(ctx, stays context.Context, a *processor.Attempt, conn *peer.Conn) error {
	var listening sync.WaitGroup
	defer listening.Wait()
	defer conn.Close(nil)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(conn.Context(), func() { time.AfterFunc(orphanGrace, cancel) })()

	requests := make(chan *request, queue.MaxOpen)
	listening.Go(func() {
		defer close(requests)
		for r := new(request); receive(conn, r) == nil; r = new(request) {
			select {
			case requests <- r:
			case <-conn.Context().Done():
			}
		}
	})
	send(conn, v.hello())
	defer context.AfterFunc(stays, func() { send(conn, &reply{leaves: true}) })()
	return v.answerAll(ctx, a, conn, requests)
}

// answerAll replies to requests until there are no more. If this worker itself fails, answerAll ends the
// connection.
func (v *server) answerAll(ctx context.Context, a *processor.Attempt, conn *peer.Conn, requests <-chan *request) error {
	var running errgroup.Group
	running.SetLimit(lanes(v.plan, v.job))
	isFirst := true
	for r := range requests {
		if len(r.snapshots) > 0 { // tables may change only while no bundle reads them
			running.Wait() //nolint:errcheck // the last Wait returns it
			maps.Copy(v.tables.snapshots, r.snapshots)
		}
		if isFirst {
			if err := v.fit(ctx, r.grown); err != nil && ctx.Err() == nil {
				return err
			}
			isFirst = false
		}
		running.Go(func() error {
			if conn.Context().Err() != nil {
				return nil
			}
			reply, err := v.answer(ctx, a, (*bundle)(r))
			defer reply.made.Release()
			switch {
			case ctx.Err() != nil:
				return nil
			case err != nil:
				conn.Close(nil)
			default:
				send(conn, reply)
			}
			return err
		})
	}
	return running.Wait()
}

func (v *server) hello() *hello {
	h := &hello{plan: digest(v.of.plan), tables: map[string]string{}}
	for key, table := range v.tables.snapshots {
		h.tables[key] = table.identity()
	}
	return h
}

// answer runs a bundle. A failure that would occur on any worker goes into the reply. Other failures are returned.
func (v *server) answer(ctx context.Context, a *processor.Attempt, s *bundle) (*reply, error) {
	r := &reply{number: s.name.Number}
	if len(s.pieces) == 0 {
		return r, chain.Caught(func() error { return v.start(ctx, a) })
	}
	got, err := v.runBundle(ctx, a, s)
	r.answer = *got
	if f, is := errors.AsType[*processor.Failure](err); is && failsAnywhere(f) {
		r.failure = &processor.Failure{Class: f.Class, Detail: protocol.ClipFailure(f.Detail), InTable: f.InTable}
		err = nil
	}
	return r, err
}

// start launches the steps' long-lived processes before any bundle arrives. A bundle that had to wait for a process
// to start would delay all results.
func (v *server) start(ctx context.Context, a *processor.Attempt) error {
	own := *a
	own.StartOnly = true
	for i, planned := range v.plan.GetRows() {
		if !needs.IsWarm(planned) {
			continue
		}
		if err := chain.Run(ctx, &own, v.rows[i:i+1], processor.Input{}, nil); err != nil {
			return err
		}
	}
	return nil
}

// idleServers holds the executors' servers between leases. A server is closed if no lease takes it within the
// duration letGo.
type idleServers struct {
	lock    sync.Mutex
	idle    []*server
	unended sync.WaitGroup // counts the servers that are idle or being closed
}

// take returns the most recently used idle server that has these GPUs, or nil.
func (p *idleServers) take(gpus needs.Devices) *server {
	p.lock.Lock()
	defer p.lock.Unlock()
	for i, v := range slices.Backward(p.idle) {
		if v.gpus == gpus && v.expiry.Stop() {
			p.idle = slices.Delete(p.idle, i, i+1)
			p.unended.Done()
			return v
		}
	}
	return nil
}

func (p *idleServers) put(v *server) {
	p.lock.Lock()
	defer p.lock.Unlock()
	p.unended.Add(1)
	p.idle = append(p.idle, v)
	v.expiry = time.AfterFunc(letGo, func() {
		defer p.unended.Done()
		v.close() //nolint:errcheck // there is no lease to report to
		p.lock.Lock()
		defer p.lock.Unlock()
		p.idle = slices.DeleteFunc(p.idle, func(other *server) bool { return other == v })
	})
}

// close closes all servers at once. It must not be called while a lease is running.
func (p *idleServers) close() {
	p.lock.Lock()
	for _, v := range p.idle {
		if v.expiry.Stop() {
			v.expiry.Reset(0)
		}
	}
	p.lock.Unlock()
	p.unended.Wait()
}
