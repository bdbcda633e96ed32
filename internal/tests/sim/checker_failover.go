package sim

import (
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// This file checks that a new leader waits for the previous leader's workers to attach. Only the jobs inherited
// from the previous leader may wait for them.

// failoverInheritance describes the jobs and workers that a leader has inherited from the previous leader.
type failoverInheritance struct {
	lastJobID         model.JobID
	factCount         uint64
	reconnectDeadline model.Time       // when the leader stops waiting for the missing workers
	awaitedWorkers    []model.WorkerID // workers that have not attached, and that gossip has not reported gone
}

func newFailoverInheritance(s *state.State, c ledger.Config, at model.Time) failoverInheritance {
	// In `run`, all leases end with the previous process, so there is nothing to wait for.
	if c.InProcessWorker {
		return failoverInheritance{}
	}
	return failoverInheritance{
		lastJobID: s.LastJobID, factCount: s.FactCount,
		reconnectDeadline: at.Add(min(c.FailoverGrace, c.Fleet.ReconnectTimeout)),
		awaitedWorkers:    slices.Clone(s.KnownWorkers),
	}
}

// applyEvent stops awaiting a worker that has attached, or that gossip reports as dead or departed.
func (h *failoverInheritance) applyEvent(e ledger.Event) {
	var found model.WorkerID
	switch e := e.(type) {
	case ledger.WorkerAttached:
		found = e.ID
	case ledger.GossipStateChanged:
		if e.State == pb.GossipState_GOSSIP_STATE_DEAD || e.State == pb.GossipState_GOSSIP_STATE_LEFT {
			found = e.Worker
		}
	}
	h.awaitedWorkers = slices.DeleteFunc(h.awaitedWorkers, func(id model.WorkerID) bool { return id == found })
}

// checkWaitForReconnects checks that only inherited jobs wait for the previous leader's workers. A job must not wait if
// the current leader has added or retried it.
func (ck *checker) checkWaitForReconnects(l *leader, j *state.Job, reasons []placement.Reason) {
	inherited := j.ID <= l.inheritance.lastJobID && j.FactCountAtLastReset <= l.inheritance.factCount
	if !inherited && slices.ContainsFunc(reasons, func(r placement.Reason) bool { return r.Kind == placement.AwaitsReconnects }) {
		ck.reportViolation("job %d waits for the workers of a leader that never ran it", j.ID)
	}
}

// checkNoRegrantInFailover checks that a range is not leased again while a worker of the previous leader still
// processes it and has yet to attach.
func (ck *checker) checkNoRegrantInFailover(l *leader, r model.Range) {
	if l.ledger.Now() >= l.inheritance.reconnectDeadline {
		return
	}
	s := l.ledger.State()
	overlaps := func(o model.Range) bool {
		sameStage := o.Job == r.Job && o.Stage == r.Stage
		return sameStage && o.From < r.To && r.From < o.To
	}
	// The leader may speculate in the very step in which it adopts a lease, whose age is then still zero.
	adopted := func(x placement.LeaseView) bool { return overlaps(x.Range) && (x.Age > 0 || x.Fence.Term < l.term) }

	// The leader knows of a running lease for this range, so the new grant is speculative, which is allowed.
	if slices.ContainsFunc(l.ledger.JobLeaseViews(r.Job, math.MaxInt, 0), adopted) {
		return
	}

	// Look for a still valid lease of an earlier term on the workers that the leader is waiting for.
	runsIt := func(a *attempt) bool {
		if a.Kind != model.KindProcess || !overlaps(a.Range) || a.Fence.Term >= l.term {
			return false
		}
		return s.HasFactsRequiredByLease(a.Fence) && a.Fence.RequiredFacts >= s.Job(r.Job).FactCountAtLastReset
	}
	for _, k := range ck.w.workers {
		if slices.Contains(l.inheritance.awaitedWorkers, k.id) && slices.ContainsFunc(k.attempts, runsIt) {
			ck.reportViolation("%v is leased again before %s had the time to report it", r, k.name)
		}
	}
}
