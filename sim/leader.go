package sim

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/worker/session"
)

// leader is what a coordinator has while it leads.
type leader struct {
	*coordinator
	ledger   *ledger.Ledger
	term     plan.Term
	stalled  bool   // the store fails: nothing new is granted
	durable  uint64 // of the ledger's facts
	promised []ledger.Order
	waiting  []promise
	held     map[plan.Fence]bool // grants that wait for the log
	links    map[plan.WorkerID]*link
	arriving *link // the one whose attach the ledger is looking at
	requests map[plan.RequestID]func(ledger.Answer)
	wakes    int // the last one counts
}

// promise is what waits for a mark of the log: orders, and functions to be called.
type promise struct {
	mark  consensus.Number
	facts uint64
	list  []ledger.Order
}

// lead begins a term.
func (c *coordinator) lead(term plan.Term) {
	c.w.note("lead "+c.name, uint64(term))
	c.w.tell("%s leads in term %d", c.name, term)
	c.w.book.same(c)
	c.leader = &leader{
		coordinator: c, term: term, durable: c.replica.Facts, ledger: ledger.New(c.w.law.ledger, c.replica, 1, term, c.clock()),
		held: map[plan.Fence]bool{}, links: map[plan.WorkerID]*link{}, requests: map[plan.RequestID]func(ledger.Answer){},
	}
	c.step(ledger.Ticked{})
	for _, g := range slices.Clone(c.opinions) {
		c.step(g)
	}
}

// step has the ledger take an event, and does what it wants.
func (l *leader) step(e ledger.Event) {
	l.w.tell("%s < %s", l.name, shown{e})
	d := l.ledger.Step(l.clock(), l.w.Uint64(), e)
	for _, f := range d.Facts {
		l.w.tell("%s   fact %s", l.name, shown{f})
		data, err := state.Encode(f)
		if err != nil {
			l.w.book.fail("a fact can't be written: %v", err)
		}
		l.log.Append(data)
	}
	l.w.book.stepped(l, &d)
	for _, o := range d.Orders {
		l.do(o)
	}
	l.promised = append(l.promised, d.Promises...)
	l.wakeAt(d.Wake)
}

// settle has the log tell when what was promised can be kept.
func (l *leader) settle() {
	n, facts := len(l.waiting), l.ledger.State().Facts
	if len(l.promised) > 0 || facts > l.durable && (n == 0 || l.waiting[n-1].facts < facts) {
		l.waiting = append(l.waiting, promise{l.log.Promise(), facts, l.promised})
		l.promised = nil
	}
}

// reached keeps the promises up to a mark.
func (l *leader) reached(mark consensus.Number) {
	for len(l.waiting) > 0 && l.waiting[0].mark <= mark {
		p := l.waiting[0]
		l.waiting, l.durable = l.waiting[1:], p.facts
		for _, o := range p.list {
			l.w.book.promised(o)
			l.do(o)
		}
	}
	if len(l.promised) > 0 {
		l.settle()
		l.turn(nil)
	}
}

func (l *leader) wakeAt(at plan.Time) {
	l.wakes++
	if at == plan.Never {
		return
	}
	wakes := l.wakes
	l.later(time.Duration(at-l.clock())+l.w.between(0, time.Millisecond), func() {
		if l.leader == l && l.wakes == wakes {
			l.coordinator.step(ledger.Ticked{})
		}
	})
}

// do carries out an order.
func (l *leader) do(o ledger.Order) {
	l.w.tell("%s > %s", l.name, shown{o})
	l.w.seen[reflect.TypeOf(o).Name()]++
	switch o := o.(type) {
	case func():
		o()
	case ledger.Grant:
		l.grant(o)
	case ledger.Revoke:
		if l.held[o.Fence] {
			l.promised = append(l.promised, o) // behind the grant: its worker must answer
			return
		}
		l.send(o.Worker, o.Session, session.Response{Revokes: []session.Revoke{{Fence: fence(o.Fence), IfWaiting: o.IfWaiting}}})
	case ledger.Attached:
		if old := l.links[o.Worker]; old != nil {
			old.cut()
		}
		l.links[o.Worker] = l.arriving
		a := &session.Attached{Term: uint64(o.Term), Lease: o.Lease, Heartbeat: o.Heartbeat}
		for _, f := range o.Keep {
			a.Keep = append(a.Keep, fence(f))
		}
		l.send(o.Worker, o.Session, session.Response{Attached: a})
	case ledger.RefuseSession:
		l.arriving.refuse()
	case ledger.Renewed:
		l.send(o.Worker, o.Session, session.Response{Heartbeat: o.Sequence})
	case ledger.Acknowledge:
		l.send(o.Worker, o.Session, session.Response{Acks: []session.Ack{{Fence: fence(o.Fence), Refused: o.Refused != ""}}})
	case ledger.DrainWorker:
		l.send(o.Worker, o.Session, session.Response{Drain: true, DrainWithin: max(o.Within, 1)})
	case ledger.Answer:
		if reply := l.requests[o.Request]; reply != nil {
			delete(l.requests, o.Request)
			reply(o)
		}
	default:
		l.tidy(o)
	}
}

// tidy carries out an order to the store.
func (l *leader) tidy(o ledger.Order) {
	s := l.w.store
	switch o := o.(type) {
	case ledger.Pack:
		name := fmt.Sprintf("%spack-%d-%d-%d-%d", stageName(o.Range), o.Range.From, o.Range.To, l.term, l.w.seen["Pack"])
		data := bytes.Clone(o.Data)
		l.later(l.w.between(0, l.w.law.writing), func() {
			if l.leader == l {
				s.outputs[name] = data
				l.coordinator.step(ledger.OutputPacked{Range: o.Range, Object: name, Data: data})
			}
		})
	case ledger.DropStage:
		s.drop(stageName(plan.Range{Job: o.Job, Stage: o.Stage}))
	case ledger.DropObjects:
		for _, name := range o.Objects {
			delete(s.outputs, name)
		}
	case ledger.JobEnded:
		if o.Drop {
			s.drop(jobName(o.Job))
		}
	case ledger.JobForgotten:
		s.drop(jobName(o.Job))
	}
}

func jobName(id plan.JobID) string { return fmt.Sprintf("job-%d/", id) }

func stageName(r plan.Range) string { return fmt.Sprintf("%s%d/", jobName(r.Job), r.Stage) }

// work is a lease with what a worker is told of its job.
type work struct {
	*plan.Lease
	def       *def
	plan      *plan.Plan
	widenings []byte
}

// grant sends a lease, as soon as what it rests on is durable.
func (l *leader) grant(g ledger.Grant) {
	j := l.ledger.State().Job(g.Lease.Range.Job)
	m := work{g.Lease, l.w.defOf(j.Spec), j.Plan, j.Widenings}
	l.w.book.granting(l, g)
	send := func() {
		delete(l.held, m.Fence)
		l.send(g.Worker, g.Session, session.Response{Grants: []session.Lease{{Fence: fence(m.Fence), Slots: m.Slots, Work: m}}})
	}
	if g.After <= l.durable && !l.stalled {
		send()
		return
	}
	l.held[m.Fence] = true
	l.promised = append(l.promised, send)
}

func fence(f plan.Fence) session.Fence {
	return session.Fence{Log: uint64(f.Log), Term: uint64(f.Term), Lease: f.Lease}
}

// ask has a client's request answered, if this one leads.
func (c *coordinator) ask(e func(plan.RequestID) ledger.Event, reply func(ledger.Answer)) {
	if c.leader != nil {
		q := plan.RequestID(c.w.Uint64() | 1)
		c.leader.requests[q] = reply
		c.step(e(q))
	}
}

// promise does something once all facts so far are durable.
func (c *coordinator) promise(do func()) {
	c.leader.promised = append(c.leader.promised, do)
	c.leader.settle()
	c.turn(nil)
}
