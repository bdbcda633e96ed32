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

// admit accepts connections from executors until the driver is closed.
func (d *driver) admit(accept func(context.Context) (io.ReadWriteCloser, error)) {
	if accept == nil || !spreads(d.plan) {
		return
	}
	d.crew.running.Go(func() {
		for {
			raw, err := accept(d.crew.ctx)
			if err != nil {
				return
			}
			d.crew.running.Go(func() { d.employ(peer.New(d.crew.ctx, raw)) })
		}
	})
}

// employ serves one executor's connection. It waits until the executor has started its programs, and then sends
// bundles until the executor leaves or is lost.
func (d *driver) employ(conn *peer.Conn) {
	defer conn.Close(nil)
	x, err := greet(conn, d.planned)
	if err != nil {
		return
	}
	d.crew.post(func() {
		start := &bundle{snapshots: maps.Clone(d.tables.snapshots), grown: d.grown}
		d.crew.running.Go(func() {
			if _, err := x.execute(d.crew.ctx, start); err == nil {
				context.AfterFunc(x.stays, d.crew.join(x))
			}
		})
	})
	if err := x.listen(); errors.Is(err, peer.ErrSilent) || errors.Is(err, peer.ErrMalformed) || errors.Is(err, peer.ErrTooLarge) {
		if a := d.own.attempt.Load(); a != nil && a.Log != nil {
			a.Log(fmt.Appendf(nil, "an executor is lost, and its records run again: %v\n", err))
		}
	}
}

// remoteExecutor is the driver's end of the connection to an executor on another slot.
type remoteExecutor struct {
	conn  *peer.Conn
	stays context.Context // ends when the executor stops taking new bundles
	leave context.CancelFunc

	sending sync.Mutex
	tables  map[string]string // the snapshots that the executor has; see hello

	lock sync.Mutex
	open map[uint64]chan *reply // the channel for each unanswered bundle, by number; closed if no reply comes
}

// greet reads an executor's hello.
func greet(conn *peer.Conn, plan *workpb.StreamStep) (*remoteExecutor, error) {
	var h hello
	if err := receive(conn, &h); err != nil {
		return nil, err
	}
	if h.plan != digest(plan) {
		return nil, errors.New("the executor has another plan")
	}
	x := &remoteExecutor{conn: conn, tables: h.tables, open: map[uint64]chan *reply{}}
	x.stays, x.leave = context.WithCancel(conn.Context())
	return x, nil
}

func (x *remoteExecutor) execute(_ context.Context, s *bundle) (*answer, error) {
	replied := x.expect(s.name.Number)
	if replied == nil {
		return nil, errLost
	}
	x.request(s)
	switch r := <-replied; { // no need to watch ctx: the connection ends with the driver
	case r == nil:
		return nil, errLost
	case r.failed != nil && !s.last && !r.failed.fits(s):
		r.made.Release()
		x.conn.Close(peer.ErrMalformed)
		return nil, errLost
	case r.failure != nil:
		return &r.answer, r.failure
	default:
		return &r.answer, nil
	}
}

// expect returns the channel for a bundle's reply, or nil if the executor takes no new bundles.
func (x *remoteExecutor) expect(number uint64) chan *reply {
	x.lock.Lock()
	defer x.lock.Unlock()
	if x.stays.Err() != nil {
		return nil
	}
	x.open[number] = make(chan *reply, 1)
	return x.open[number]
}

func (x *remoteExecutor) request(s *bundle) {
	x.sending.Lock()
	defer x.sending.Unlock()
	r := request(*s)
	r.snapshots = map[string]*snapshot{}
	for key, table := range s.snapshots {
		if x.tables[key] != table.identity() {
			r.snapshots[key] = table
			x.tables[key] = table.identity()
		}
	}
	send(x.conn, &r)
}

// listen reads replies and hands them to the waiting callers, until the executor has left or the connection fails.
func (x *remoteExecutor) listen() error {
	defer x.abandon()
	for {
		r := &reply{}
		if err := receive(x.conn, r); err != nil {
			return err
		}
		if left := x.deliver(r); left {
			return nil
		}
	}
}

// deliver hands a reply to the caller that waits for it. It reports whether the executor has left, so that no more
// replies will come.
func (x *remoteExecutor) deliver(r *reply) (left bool) {
	x.lock.Lock()
	defer x.lock.Unlock()
	if r.leaves {
		x.leave()
	} else if replied := x.open[r.number]; replied != nil {
		replied <- r
		delete(x.open, r.number)
	}
	return x.stays.Err() != nil && len(x.open) == 0
}

// abandon gives up on the bundles that have no reply yet.
func (x *remoteExecutor) abandon() {
	x.lock.Lock()
	defer x.lock.Unlock()
	x.leave()
	for _, replied := range x.open {
		close(replied)
	}
}
