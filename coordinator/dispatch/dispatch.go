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

// The ledger emits two kinds of order. An ordinary order is executed at once, except that a grant is held back if it
// depends on facts that are not yet durable, or if the store is stalled. A deferred order, such as an acknowledgement,
// always waits for the log:
//
//  1. HandleEvent, WhenDurable and WhenFactsDurable collect deferred orders.
//  2. FlushDeferredOrders assigns them to the log entry that will contain the latest facts.
//  3. HandleEntryDurable executes them, in their original order, once that entry is durable.
//
// Most deferred orders need a new entry even if there are no new facts, because only a write proves that this
// coordinator still leads. An order that merely shows a client more of the state needs no such proof, since durable
// facts can't be undone. It waits for the entries that are already pending, and runs at once if there are none.
//
// The log lets an entry linger for a few milliseconds unless somebody awaits it. Everything that waits for the log is a
// deferred order, so isAwaited makes that decision for the whole coordinator.

// Shell connects a Dispatcher to the outside world. The coordinator and the simulator implement it.
type Shell interface {
	// StepLedger passes an event to the ledger, along with the shell's current time and a random seed.
	StepLedger(ledger.Event) ledger.Decision
	// ExecuteOrder carries out an order. It must not call HandleEvent.
	ExecuteOrder(ledger.Order)
	// IsJobFollowed reports whether NotifyJobChanged for the job would wake a client.
	IsJobFollowed(model.JobID) bool
}

// Log is the leader's side of the log.
type Log interface {
	// Append adds facts to the next entry.
	Append(facts ...[]byte)
	// Barrier returns the number of the log entry that will make all appended facts durable.
	Barrier() consensus.EntryNumber
	// Hurry reports that somebody awaits the entry that Barrier has returned last.
	Hurry()
}

// Dispatcher holds the orders of one term that wait for the log. One goroutine owns it.
type Dispatcher struct {
	// IsStoreStalled is set while the store is failing. During that time, every grant is delayed until the log has been
	// written.
	IsStoreStalled bool

	ledger *ledger.Ledger
	log    Log // nil if facts are not persisted
	shell  Shell

	durableFactCount   uint64         // how many of the ledger's facts the log has confirmed
	unflushedOrders    []ledger.Order // orders and callbacks that are not yet assigned to a log entry
	needsProof         bool           // an unflushed order needs a new entry as a proof of leadership
	needsHurry         bool           // somebody awaits an unflushed order
	pendingEntries     []pendingEntry // sorted by entry number
	grantsAwaitingLog  map[model.Fence]*workpb.Lease
	leaseCreditRefunds []ledger.CreditGranted // credit to return to workers whose unsent grants were revoked
}

// pendingEntry is a group of deferred orders that wait for the same log entry to become durable.
type pendingEntry struct {
	entryNumber    consensus.EntryNumber
	factCount      uint64 // the total number of durable facts once that log entry is written
	deferredOrders []ledger.Order
}

// New returns the dispatcher for a term. durableFactCount is the number of facts at the start of the term.
// Without a log, every fact counts as durable at once.
func New(l *ledger.Ledger, durableFactCount uint64, log Log, shell Shell) *Dispatcher {
	return &Dispatcher{
		ledger:            l,
		log:               log,
		shell:             shell,
		durableFactCount:  durableFactCount,
		grantsAwaitingLog: map[model.Fence]*workpb.Lease{},
	}
}

// HandleEvent passes an event to the ledger, appends the resulting facts to the log, and dispatches the resulting
// orders. Call FlushDeferredOrders after one or more events. If the event is a request, HandleEvent returns the
// ledger's response. The caller must use WhenDurable to delay its reply to that request.
func (d *Dispatcher) HandleEvent(e ledger.Event) *ledger.Response {
	decision := d.shell.StepLedger(e)
	if d.log == nil {
		d.durableFactCount = d.ledger.State().FactCount
	} else if len(decision.Facts) > 0 {
		d.log.Append(encodeFacts(decision.Facts)...)
	}

	for _, order := range decision.Orders {
		d.dispatchOrder(order)
	}
	for _, order := range decision.DeferredOrders {
		_, onlyWakesClients := order.(ledger.NotifyJobChanged)
		d.deferOrder(order, !onlyWakesClients)
	}

	// Refunds are new events, so they must wait until this decision has been dispatched.
	for len(d.leaseCreditRefunds) > 0 {
		credit := d.leaseCreditRefunds[0]
		d.leaseCreditRefunds = d.leaseCreditRefunds[1:]
		d.HandleEvent(credit)
	}
	return decision.Response
}

// WhenDurable calls f once all facts so far are durable, and the log has confirmed that this coordinator still leads.
// The function f may call WhenDurable again, but must not call HandleEvent.
func (d *Dispatcher) WhenDurable(f func()) { d.deferOrder(f, true) }

// WhenFactsDurable is like WhenDurable, but doesn't confirm that this coordinator still leads, and therefore writes no
// entry unless there are new facts. If another coordinator has taken over, the state that f sees is old, but true.
func (d *Dispatcher) WhenFactsDurable(f func()) { d.deferOrder(f, false) }

// WhenFactsDurableUnhurried is like WhenFactsDurable, for a function that nobody awaits. It lets the entry linger.
func (d *Dispatcher) WhenFactsDurableUnhurried(f func()) { d.deferOrder(unhurriedCallback(f), false) }

type unhurriedCallback func()

func (d *Dispatcher) deferOrder(order ledger.Order, needsProof bool) {
	d.unflushedOrders = append(d.unflushedOrders, order)
	d.needsProof = d.needsProof || needsProof
	d.needsHurry = d.needsHurry || d.isAwaited(order)
}

// isAwaited reports whether delaying a deferred order could delay a client or a worker. Only the orders listed here are
// known not to, so a new kind of order never lingers by accident.
func (d *Dispatcher) isAwaited(order ledger.Order) bool {
	switch o := order.(type) {
	case ledger.NotifyJobChanged:
		// A client that begins to follow the job later makes a call, which hurries the entry.
		return d.shell.IsJobFollowed(o.Job)
	case ledger.AnnounceJobForgotten:
		return d.shell.IsJobFollowed(o.Job)
	case ledger.DropStageOutputs, ledger.DropObjects, ledger.DropLocalOutputs, ledger.DropShuffleCopy, unhurriedCallback:
		return false
	}
	return true
}

// FlushDeferredOrders makes the new deferred orders wait for the log entry that they need, or executes them if they
// need none.
func (d *Dispatcher) FlushDeferredOrders() {
	// An executed order may defer further orders, so repeat until nothing is left.
	for d.needsNewEntry() || len(d.unflushedOrders) > 0 {
		if d.needsNewEntry() {
			d.pendingEntries = append(d.pendingEntries, pendingEntry{entryNumber: d.log.Barrier(), factCount: d.ledger.State().FactCount})
		}
		orders := d.unflushedOrders
		needsHurry := d.needsHurry
		d.unflushedOrders = nil
		d.needsProof = false
		d.needsHurry = false

		if n := len(d.pendingEntries); n > 0 {
			d.pendingEntries[n-1].deferredOrders = append(d.pendingEntries[n-1].deferredOrders, orders...)
			if needsHurry {
				d.log.Hurry()
			}
			return
		}
		for _, order := range orders {
			d.runDeferredOrder(order)
		}
	}
}

// needsNewEntry reports whether an order needs a proof of leadership, or whether some facts are in no pending entry.
func (d *Dispatcher) needsNewEntry() bool {
	coveredFactCount := d.durableFactCount
	if n := len(d.pendingEntries); n > 0 {
		coveredFactCount = d.pendingEntries[n-1].factCount
	}
	return d.log != nil && (d.needsProof || d.ledger.State().FactCount > coveredFactCount)
}

// HandleEntryDurable is called when the log entry with the given number has become durable. It delivers the deferred
// orders that waited for that entry or an earlier one. Call FlushDeferredOrders afterwards.
func (d *Dispatcher) HandleEntryDurable(number consensus.EntryNumber) {
	for len(d.pendingEntries) > 0 && d.pendingEntries[0].entryNumber <= number {
		entry := d.pendingEntries[0]
		d.pendingEntries[0] = pendingEntry{} // let the orders be garbage collected
		d.pendingEntries = d.pendingEntries[1:]

		d.durableFactCount = entry.factCount
		for _, order := range entry.deferredOrders {
			d.runDeferredOrder(order)
		}
	}
}

// IsJobEndAwaitingLog reports whether a job has ended but its end is not yet durable, so that its cleanup has not
// started. The shell must not retry such a job, because the cleanup would delete the retry's outputs.
func (d *Dispatcher) IsJobEndAwaitingLog(id model.JobID) bool {
	endsJob := func(order ledger.Order) bool {
		ended, ok := order.(ledger.AnnounceJobEnded)
		return ok && ended.Job == id
	}
	for _, entry := range d.pendingEntries {
		if slices.ContainsFunc(entry.deferredOrders, endsJob) {
			return true
		}
	}
	return slices.ContainsFunc(d.unflushedOrders, endsJob)
}

func (d *Dispatcher) runDeferredOrder(order ledger.Order) {
	if f, ok := order.(unhurriedCallback); ok {
		order = (func())(f)
	}
	if f, ok := order.(func()); ok {
		f()
	} else {
		d.shell.ExecuteOrder(order)
	}
}

// dispatchOrder executes an ordinary order, unless it is a grant that must wait or is obsolete, or revokes an unsent
// grant.
func (d *Dispatcher) dispatchOrder(order ledger.Order) {
	switch o := order.(type) {
	case ledger.Grant:
		if o.AfterDurableFacts > d.durableFactCount || d.IsStoreStalled {
			d.holdGrantUntilDurable(o)
			return
		}
		if !d.isJobActive(o) {
			return
		}
	case ledger.Revoke:
		if d.grantsAwaitingLog[o.Fence] != nil {
			d.revokeUnsentGrant(o)
			return
		}
	}
	d.shell.ExecuteOrder(order)
}

// holdGrantUntilDurable delays a grant until all facts so far are durable.
func (d *Dispatcher) holdGrantUntilDurable(g ledger.Grant) {
	fence := model.FenceFromProto(g.Lease.Fence)
	d.grantsAwaitingLog[fence] = g.Lease
	d.ledger.MarkGrantUnsent(g)

	d.WhenDurable(func() {
		d.ledger.MarkGrantSent(g)
		if d.grantsAwaitingLog[fence] != nil && d.isJobActive(g) {
			d.shell.ExecuteOrder(g)
		}
		delete(d.grantsAwaitingLog, fence)
	})
}

// isJobActive reports whether the grant's job is still running or paused, that is, has not ended.
func (d *Dispatcher) isJobActive(g ledger.Grant) bool {
	j := d.ledger.State().Job(model.JobID(g.Lease.Range.Job))
	return j != nil && !j.Phase.HasEnded()
}

// revokeUnsentGrant cancels a grant that still waits for the log, so the worker has never seen it. It refunds the
// worker's credit. A revocation with OnlyIfQueued is ignored, because it is merely a request to return the lease.
func (d *Dispatcher) revokeUnsentGrant(r ledger.Revoke) {
	if r.OnlyIfQueued {
		return
	}
	lease := d.grantsAwaitingLog[r.Fence]
	delete(d.grantsAwaitingLog, r.Fence)
	if !lease.SharesSlot {
		refund := ledger.CreditGranted{Worker: r.Worker, Session: r.Session, Leases: 1, IsRefund: true}
		d.leaseCreditRefunds = append(d.leaseCreditRefunds, refund)
	}
}
