// Package dispatch connects a leader's ledger to the log. It appends the ledger's facts to the log, and decides
// when each order may be sent: at once, or when all earlier facts are durable. The package is pure, so both the
// coordinator and the simulator can run it. Each of them provides a [Shell] that delivers the orders.
//
// This package is not part of the public API, and makes no compatibility promise.
package dispatch

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/log/consensus"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Shell connects a Dispatcher to the outside world. The coordinator and the simulator implement it.
type Shell interface {
	// Decide passes an event to the ledger, along with the shell's current time and a random seed.
	Decide(ledger.Event) ledger.Decision
	// Do carries out an order. It must not call Step.
	Do(ledger.Order)
}

// Log is the leader's side of the log.
type Log interface {
	// Append adds facts to the next entry.
	Append(facts ...[]byte)
	// Barrier returns a mark: the number of the log entry that will make all appended facts durable.
	Barrier() consensus.Number
}

// Dispatcher holds the orders of one term that wait for the log. One goroutine owns it.
type Dispatcher struct {
	// Stalled is set while the store is failing. During that time, every grant is delayed until the log has been
	// written.
	Stalled bool

	ledger *ledger.Ledger
	log    Log // nil if facts are not persisted
	shell  Shell

	durable  uint64                        // the number of durable facts
	deferred []ledger.Order                // orders and callbacks that are not yet assigned to a log entry
	waiting  []batch                       // sorted by mark
	held     map[model.Fence]*workpb.Lease // grants that wait for the log
	refunds  []ledger.CreditGranted        // credit to return to workers whose held grants were revoked
}

// batch is a group of deferred orders that wait for the same log entry (their mark) to become durable.
type batch struct {
	mark     consensus.Number
	facts    uint64 // the total number of durable facts once that log entry is written
	deferred []ledger.Order
}

// New returns the dispatcher for a term. The argument durable is the number of facts at the start of the term.
// Without a log, every fact counts as durable at once.
func New(l *ledger.Ledger, durable uint64, log Log, shell Shell) *Dispatcher {
	return &Dispatcher{ledger: l, log: log, shell: shell, durable: durable, held: map[model.Fence]*workpb.Lease{}}
}

// Step passes an event to the ledger, appends the resulting facts to the log, and dispatches the resulting orders.
// Call Settle after one or more steps. If the event is a request, Step returns the ledger's answer. The caller
// must use WhenDurable to delay its reply to that request.
func (d *Dispatcher) Step(e ledger.Event) *ledger.Response {
	decision := d.shell.Decide(e)
	if d.log == nil {
		d.durable = d.ledger.State().FactCount
	} else if len(decision.Facts) > 0 {
		d.log.Append(encode(decision.Facts)...)
	}
	for _, order := range decision.Orders {
		d.dispatch(order)
	}
	d.deferred = append(d.deferred, decision.DeferredOrders...)
	for len(d.refunds) > 0 {
		credit := d.refunds[0]
		d.refunds = d.refunds[1:]
		d.Step(credit)
	}
	return decision.Response
}

// WhenDurable calls f once all facts so far are durable, and the log has confirmed that this coordinator still leads.
// The function f may call WhenDurable again, but must not call Step.
func (d *Dispatcher) WhenDurable(f func()) { d.deferred = append(d.deferred, f) }

// Settle asks the log which entry will make all new facts durable, and makes the new deferred orders wait for that entry.
func (d *Dispatcher) Settle() {
	if d.log == nil {
		// Don't use range, because a delivered order may append to the list.
		for i := 0; i < len(d.deferred); i++ {
			d.deliver(d.deferred[i])
		}
		clear(d.deferred)
		d.deferred = d.deferred[:0]
		return
	}
	facts := d.ledger.State().FactCount
	marked := d.durable
	if n := len(d.waiting); n > 0 {
		marked = d.waiting[n-1].facts
	}
	if len(d.deferred) > 0 || facts > marked {
		d.waiting = append(d.waiting, batch{d.log.Barrier(), facts, d.deferred})
		d.deferred = nil
	}
}

// Reached is called when the log entry with the given number has become durable. It delivers the deferred orders that
// waited for that entry or an earlier one. Call Settle afterwards.
func (d *Dispatcher) Reached(mark consensus.Number) {
	for len(d.waiting) > 0 && d.waiting[0].mark <= mark {
		b := d.waiting[0]
		d.waiting[0] = batch{}
		d.waiting = d.waiting[1:]
		d.durable = b.facts
		for _, p := range b.deferred {
			d.deliver(p)
		}
	}
}

// Ending reports whether a job has ended but its end is not yet durable, so that its cleanup has not started. The
// shell must not retry such a job, because the cleanup would delete the retry's outputs.
func (d *Dispatcher) Ending(id model.JobID) bool {
	match := func(o ledger.Order) bool { e, ok := o.(ledger.AnnounceJobEnded); return ok && e.Job == id }
	return slices.ContainsFunc(d.deferred, match) ||
		slices.ContainsFunc(d.waiting, func(b batch) bool { return slices.ContainsFunc(b.deferred, match) })
}

func (d *Dispatcher) deliver(order ledger.Order) {
	if f, ok := order.(func()); ok {
		f()
	} else {
		d.shell.Do(order)
	}
}

func (d *Dispatcher) dispatch(order ledger.Order) {
	switch o := order.(type) {
	case ledger.Grant:
		if o.AfterDurableFacts > d.durable || d.Stalled {
			d.hold(o)
			return
		}
		if !d.jobRuns(o) {
			return
		}
	case ledger.Revoke:
		if d.held[o.Fence] != nil {
			d.revokeHeld(o)
			return
		}
	}
	d.shell.Do(order)
}

// hold delays a grant until all facts so far are durable.
func (d *Dispatcher) hold(g ledger.Grant) {
	fence := model.FenceFromProto(g.Lease.Fence)
	d.held[fence] = g.Lease
	d.ledger.MarkGrantUnsent(g)
	d.WhenDurable(func() {
		d.ledger.MarkGrantSent(g)
		if d.held[fence] != nil && d.jobRuns(g) {
			d.shell.Do(g)
		}
		delete(d.held, fence)
	})
}

// jobRuns reports whether the grant's job is still running or paused, that is, has not ended.
func (d *Dispatcher) jobRuns(g ledger.Grant) bool {
	j := d.ledger.State().Job(model.JobID(g.Lease.Range.Job))
	return j != nil && !j.Phase.HasEnded()
}

// revokeHeld cancels a grant that still waits for the log, so the worker has never seen it. It refunds the
// worker's credit. If the revocation has IfWaiting set, it only asks the worker to return the lease, and
// revokeHeld ignores it.
func (d *Dispatcher) revokeHeld(r ledger.Revoke) {
	if r.OnlyIfQueued {
		return
	}
	lease := d.held[r.Fence]
	delete(d.held, r.Fence)
	if !lease.SlotSharer {
		d.refunds = append(d.refunds, ledger.CreditGranted{Worker: r.Worker, Session: r.Session, Leases: 1, IsRefund: true})
	}
}
