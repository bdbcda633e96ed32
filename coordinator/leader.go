package coordinator

import (
	"context"
	"encoding/binary"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/gossip"
)

// leader is all that there is while this coordinator leads. But for what stands
// first it belongs to the owner's goroutine.
type leader struct {
	c      *Coordinator
	logger *slog.Logger
	ctx    context.Context // ends with the term, for the reason that its calls are told
	end    context.CancelCauseFunc
	names  jobNames
	owners owners
	chores *chores
	fence  plan.Fence // that of no lease
	uptime atomic.Pointer[uptime]

	ledger *ledger.Ledger
	log    *log.Log // nil when nothing is kept
	now    plan.Time
	ticked time.Time // when that was
	timer  *time.Timer
	wake   plan.Time // when it is set to

	durable  uint64                 // of the ledger's facts
	promised []any                  // since the last mark
	waiting  []promise              // by rising mark
	stalled  error                  // the store fails: what clients are told
	held     map[plan.Fence]bool    // leases that wait for the log
	unsent   []ledger.CreditGranted // of leases that were revoked before they were sent
	calls    map[*func(error)]bool  // that wait for an answer, by what fails them

	requests map[plan.RequestID]func(ledger.Answer)
	request  plan.RequestID // the last one given out

	sessions map[plan.WorkerID]*session
	arriving *session   // the one whose attach the ledger is looking at
	dirty    []*session // those with something to send
	fleet    fleetBook
	members  map[string]gossip.Member // the owner's

	jobs map[plan.JobID]*job
	// What clients may do at a time: watch jobs, read results and upload files.
	watchers, readers, uploaders *admission.Budget
}

// promise is what waits for a mark of the log: orders, and functions to be called.
type promise struct {
	mark  log.Mark
	facts uint64 // that are durable then
	list  []any
}

func newLeader(o *owner, n log.Leading) *leader {
	l := &leader{
		c: o.c, logger: o.logger, log: o.log, timer: o.timer, names: namesOf(n.Log), owners: owners{jobs: map[plan.JobID]possession{}},
		held:     make(map[plan.Fence]bool),
		calls:    make(map[*func(error)]bool),
		requests: make(map[plan.RequestID]func(ledger.Answer)),
		sessions: make(map[plan.WorkerID]*session),
		jobs:     make(map[plan.JobID]*job),
		fleet:    newFleetBook(),
		members:  o.members,
		durable:  o.state.Facts,

		watchers:  admission.NewBudget(int64(o.c.config.MaxWatchers), "too many calls watch jobs"),
		readers:   admission.NewBudget(int64(o.c.config.MaxReaders), "too many calls read results"),
		uploaders: admission.NewBudget(int64(o.c.config.MaxReaders), "too many calls upload files"),
	}
	for _, j := range o.state.Jobs {
		l.owners.set(j.ID, &j.Settings)
	}
	l.ctx, l.end = context.WithCancelCause(context.Background())
	l.fence = plan.Fence{Log: plan.LogID(binary.BigEndian.Uint64(n.Log[:])), Term: plan.Term(n.Term)}
	l.chores = newChores(l)
	l.uptime.Store(newUptime())
	l.tick()
	l.ledger = ledger.New(o.c.config.ledger(), o.state, l.fence.Log, l.fence.Term, l.now)
	l.now = l.ledger.Now()
	l.step(ledger.Ticked{})
	l.chores.sweep()
	return l
}

// tick looks at the clock: once for all that is served together. Where that is set back, time goes
// on by what has passed.
func (l *leader) tick() {
	now := time.Now()
	if !l.ticked.IsZero() {
		l.now = l.now.Add(now.Sub(l.ticked))
	}
	l.now, l.ticked = max(l.now, plan.Time(now.UnixNano())), now
}

// step is the only way into the ledger. It must not be called from an order.
func (l *leader) step(e ledger.Event) {
	d := l.ledger.Step(l.now, rand.Uint64(), e)
	if l.log == nil {
		l.durable = l.ledger.State().Facts
	} else if len(d.Facts) > 0 {
		list, err := pieces(d.Facts)
		if err != nil {
			panic("coordinator: " + err.Error()) // all of it was decoded here
		}
		l.log.Append(list...)
	}
	for _, order := range d.Orders {
		l.do(order)
	}
	for _, order := range d.Promises {
		if a, ok := order.(ledger.Answer); ok {
			l.answer(a)
		} else {
			l.promise(order)
		}
	}
	if d.Wake != l.wake {
		l.wake = d.Wake
		l.timer.Reset(max(0, d.Wake.Sub(l.now)))
	}
	for len(l.unsent) > 0 {
		credit := l.unsent[0]
		l.unsent = l.unsent[1:]
		l.step(credit)
	}
}

// promise has an order carried out, or a function called, once all that is known by
// now is durable.
func (l *leader) promise(p any) { l.promised = append(l.promised, p) }

// settle has the log tell when what was promised can be kept, and sends what has
// gathered for workers.
func (l *leader) settle() {
	switch facts := l.ledger.State().Facts; {
	case l.log == nil:
		l.keep(l.promised)
		clear(l.promised)
		l.promised = l.promised[:0]
	case len(l.promised) > 0 || facts > l.durable && l.unmarked(facts):
		l.waiting = append(l.waiting, promise{l.log.Promise(), facts, l.promised})
		l.promised = nil
	}
	l.flush()
}

// unmarked says whether the log was not asked yet to tell when so many facts are
// durable.
func (l *leader) unmarked(facts uint64) bool {
	n := len(l.waiting)
	return n == 0 || l.waiting[n-1].facts < facts
}

// reached keeps the promises up to a mark.
func (l *leader) reached(mark log.Mark) {
	n := 0
	for ; n < len(l.waiting) && l.waiting[n].mark <= mark; n++ {
		l.durable = l.waiting[n].facts
		l.keep(l.waiting[n].list)
	}
	l.waiting = append(l.waiting[:0], l.waiting[n:]...)
}

func (l *leader) keep(promised []any) {
	for _, p := range promised {
		if f, ok := p.(func()); ok {
			f()
		} else {
			l.do(p)
		}
	}
}

// await has the ledger's answer to a request told to then.
func (l *leader) await(then func(ledger.Answer)) plan.RequestID {
	l.request++
	l.requests[l.request] = then
	return l.request
}

func (l *leader) answer(a ledger.Answer) {
	if then := l.requests[a.Request]; then != nil {
		delete(l.requests, a.Request)
		then(a)
	}
}

// do carries out an order. It never steps the ledger.
func (l *leader) do(order ledger.Order) {
	switch e := order.(type) {
	case ledger.Grant:
		l.grant(e)
	case ledger.Acknowledge:
		if out := l.to(e.Worker, e.Session); out != nil {
			out.Acks = append(out.Acks, wire.Ack(e))
		}
	case ledger.Changed:
		l.changed(e.Job)
	case ledger.Renewed:
		if out := l.to(e.Worker, e.Session); out != nil {
			out.Heartbeat = e.Sequence
		}
	case ledger.Revoke:
		l.revoke(e)
	case ledger.Attached:
		l.attached(e)
	case ledger.RefuseSession:
		l.refused(e)
	case ledger.DrainWorker:
		l.drainWorker(e)
	case ledger.WorkerChanged:
		l.workerChanged(e.Worker)
	case ledger.JobEnded:
		l.jobEnded(e)
	case ledger.JobForgotten:
		l.jobForgotten(e)
	default:
		l.chores.do(order)
	}
}

// to is what gathers for a session, nil when that is not the worker's session
// any more: what it should have been told, its next attach makes good.
func (l *leader) to(worker plan.WorkerID, number plan.SessionID) *pb.SessionResponse {
	s := l.sessions[worker]
	if s == nil || s.number != number {
		return nil
	}
	if s.out == nil {
		s.out = &pb.SessionResponse{}
		l.dirty = append(l.dirty, s)
	}
	return s.out
}

// flush hands what gathered for each session to its writer.
func (l *leader) flush() {
	for i, s := range l.dirty {
		if err := s.box.Put(s.out); err != nil {
			s.end(api.Errorf(api.Full, "worker %s: %v", s.worker, err))
		}
		s.out, l.dirty[i] = nil, nil
	}
	l.dirty = l.dirty[:0]
}

// grant sends a lease, but holds it back while what it rests on is not durable, or
// the store fails.
func (l *leader) grant(e ledger.Grant) {
	fence := e.Lease.Fence
	if e.After <= l.durable && l.stalled == nil {
		l.lease(e)
		return
	}
	l.held[fence] = true
	l.promise(func() {
		if l.held[fence] {
			delete(l.held, fence)
			l.lease(e)
		}
	})
}

func (l *leader) lease(e ledger.Grant) {
	out, sj := l.to(e.Worker, e.Session), l.ledger.State().Job(e.Lease.Range.Job)
	if out == nil || sj == nil || sj.Phase.Over() {
		return
	}
	s, j := l.sessions[e.Worker], l.job(sj.ID)
	shared := j.context(e.Lease.Range.Stage, sj, l.ledger.State().Job(sj.Settings.Replaces))
	if s.known.learn(shared) {
		if slices.Contains(out.EndedJobs, uint64(sj.ID)) { // it lives again: first things first
			l.flush()
			out = l.to(e.Worker, e.Session)
		}
		out.Jobs = append(out.Jobs, shared)
	}
	out.Grants = append(out.Grants, s.sealer.seal(wire.Lease(e.Lease, shared.GetDigest(), j)))
	if l.logger.Enabled(context.Background(), slog.LevelDebug) {
		l.logger.Debug("lease granted", "job", j.name, "batch", e.Lease.Batch, "attempt", e.Lease.Attempt,
			"stage", e.Lease.Range.Stage, "worker", string(e.Worker), "lease", e.Lease.Fence.Lease)
	}
}

// revoke ends a lease. Of one that is still held back nobody needs to be told, and
// it need not be asked back: its worker is ready for another one.
func (l *leader) revoke(e ledger.Revoke) {
	if l.held[e.Fence] {
		if !e.IfWaiting {
			delete(l.held, e.Fence)
			l.unsent = append(l.unsent, ledger.CreditGranted{Worker: e.Worker, Session: e.Session, Leases: 1, Unsent: true})
		}
		return
	}
	if out := l.to(e.Worker, e.Session); out != nil {
		out.Revokes = append(out.Revokes, wire.Revoke(e))
	}
}
