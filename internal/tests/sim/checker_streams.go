package sim

import (
	"math"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// This file checks streams, which jobs_streams.go simulates. The sink must receive each record once and in order, and a
// window may close only when it has all its records. The ledger must grant a driver no more executors than it wants,
// and must let the driver keep its slot when one of its leases ends at a checkpoint and the next begins.

// streamSink is the model of a stream's sink. It also tracks the state of the current driver's bundles.
type streamSink struct {
	currentDriver       *streamDriver              // the most recently started driver
	committedOffsets    [len(streamPartitions)]int // the committed offsets: each partition's first unwritten record
	firstResultByBundle map[queue.EntryID]*bundleResult
	runningBundles      map[queue.EntryID]bool // the bundles that are assigned to a live executor
}

// switchDriver makes p the sink's current driver, which fences off the earlier drivers.
func (s *streamSink) switchDriver(driver *streamDriver) {
	s.currentDriver = driver
	s.firstResultByBundle = map[queue.EntryID]*bundleResult{}
	s.runningBundles = map[queue.EntryID]bool{}
}

// checkBundleNotRunTwice checks that a bundle runs again only when its executor is lost, or its job speculates.
func (ck *checker) checkBundleNotRunTwice(driver *streamDriver, name queue.EntryID) {
	if driver.sink.runningBundles[name] && !driver.lease.def.settings.GetSpeculate() {
		ck.reportViolation("bundle %v runs twice without its job's consent", name)
	}
	driver.sink.runningBundles[name] = true
}

// checkBundleCommit checks that each record is written once and in order. It also checks that the committed result is
// the first result that arrived for the bundle.
func (ck *checker) checkBundleCommit(s *streamSink, name queue.EntryID, got *bundleResult) {
	ck.w.recordEvent("bundle")
	switch {
	case got != s.firstResultByBundle[name]:
		ck.reportViolation("bundle %v is written from an answer to %v that is not its first", name, got.bundleName)
	case got.from != s.committedOffsets[got.partition]:
		ck.reportViolation("%+v is written, want record %d next", got.recordBundle, s.committedOffsets[got.partition])
	case got.droppedLateRecord:
		ck.reportViolation("a punctual record of %+v is dropped as late", got.recordBundle)
	}
	s.committedOffsets[got.partition] = got.to
}

// checkDriverStart records that a driver has started. It may now write to the sink, so the fact that voids its rivals
// must be durable.
func (ck *checker) checkDriverStart(a *attempt) {
	if a.ReplacesDriver && ck.durableState.FactCount < a.Fence.RequiredFacts {
		ck.reportViolation("a driver of %v starts before its predecessors are void in the log", a.Range)
	}
	ck.newestDriverByRange[a.Range] = max(ck.newestDriverByRange[a.Range], a.attemptID())
}

// checkDriverIsNewest checks that no checkpoint or commit of a driver reaches the log after a successor has started.
func (ck *checker) checkDriverIsNewest(action string, r model.Range, attemptID uint64) {
	if attemptID < ck.newestDriverByRange[r] {
		ck.reportViolation("a driver of %v %s after its successor has started", r, action)
	}
}

// checkWindowClose checks that closed windows have all their records.
func (ck *checker) checkWindowClose(s *streamSink, bound watermark.UnixMicros) {
	for i, record := range s.committedOffsets {
		if watermark.FromTime(toWallTime(recordArrivalTime(i, record))) < bound {
			ck.reportViolation("the windows before %d close without record %d of partition %d", bound, record, i)
		}
	}
}

// leasesOfKind returns a job's leases of one kind.
func (l *leader) leasesOfKind(id model.JobID, kind model.LeaseKind) []placement.LeaseView {
	return slices.DeleteFunc(l.ledger.JobLeaseViews(id, math.MaxInt, 0), func(x placement.LeaseView) bool { return x.Kind != kind })
}

// driverLeases returns the leases of all drivers.
func (l *leader) driverLeases() (list []placement.LeaseView) {
	for _, j := range l.ledger.State().Jobs {
		if j.Plan != nil && j.Plan.Stages[0].Cut.GetSerial() {
			list = append(list, l.leasesOfKind(j.ID, model.KindProcess)...)
		}
	}
	return list
}

// checkExecutorGrant checks that a job gets an executor only if it has a driver, and the driver wants another slot.
func (ck *checker) checkExecutorGrant(l *leader, v *placement.JobView) {
	if len(l.leasesOfKind(v.ID, model.KindProcess)) == 0 {
		ck.reportViolation("job %d gets an executor without a driver", v.ID)
	}
	if has, wants := 1+len(l.leasesOfKind(v.ID, model.KindExecute)), int(v.Stats.StreamStatus.GetWantedSlots()); has > wants {
		ck.reportViolation("job %d gets %d slots, but wants %d", v.ID, has, wants)
	}
}

// checkStreamLeases checks that no lease outlasts its job. earlier lists the drivers' leases before
// the decision. If one of these drivers has just reached a checkpoint, its next lease must go to the same worker.
func (ck *checker) checkStreamLeases(l *leader, earlier []placement.LeaseView, e ledger.Event, d *ledger.Decision) {
	if len(earlier) == 0 {
		return
	}
	held := 0
	for _, k := range l.ledger.WorkerViews(0) {
		held += k.LeaseCount
	}

	if live := l.ledger.Metrics(0).LeasedBatches; held != live {
		ck.reportViolation("the workers have %d leases, but the live jobs have %d", held, live)
	}
	reported, _ := e.(ledger.OutcomesReported)
	for _, x := range earlier {
		j := l.ledger.State().Job(x.Range.Job)
		ended := len(reported.Outcomes) == 1 && model.FenceFromProto(reported.Outcomes[0].Fence) == x.Fence
		if !ended || !l.hadLeaseCredit(x.Worker, d) || !ck.mustDriverKeepSlot(l, j, x) {
			continue
		}
		ck.w.recordEvent("kept slot")
		if next := l.leasesOfKind(j.ID, model.KindProcess); len(next) == 0 || next[0].Worker != x.Worker {
			ck.reportViolation("job %d loses its slot on %s at a checkpoint", j.ID, x.Worker)
		}
	}
}

// hadLeaseCredit reports whether a worker had credit before a decision. The decision may have used the last credit for
// another job.
func (l *leader) hadLeaseCredit(id model.WorkerID, d *ledger.Decision) bool {
	k, _ := l.ledger.WorkerView(id, 0)
	return k.LeaseCredit > 0 || slices.ContainsFunc(d.Orders, func(o ledger.Order) bool {
		g, ok := o.(ledger.Grant)
		return ok && g.Worker == id && !g.Lease.SharesSlot
	})
}

// mustDriverKeepSlot reports whether a driver must keep its slot: its lease has succeeded, and there is no valid reason
// to take the slot away.
func (ck *checker) mustDriverKeepSlot(l *leader, j *state.Job, x placement.LeaseView) bool {
	if j == nil || j.Phase.HasEnded() || j.IsPaused {
		return false
	}
	k, _ := l.ledger.WorkerView(x.Worker, 0)
	available := k.IsReady() && k.ScheduledShutdownAt == 0

	// A job of higher priority or a replacement may take the slot. So may another user, but only if this user has other
	// leases and may therefore exceed a fair share or a quota.
	shared := ck.w.params.ledger.SlotQuotasByUser != nil
	others := 0
	for _, other := range l.ledger.State().Jobs {
		switch s := other.Settings; {
		case other.Phase.HasEnded():
		case s.Priority > j.Settings.Priority || model.JobID(s.ReplacedJob) == j.ID:
			return false
		case s.User != j.Settings.User:
			shared = true
		default:
			others += len(l.ledger.JobLeaseViews(other.ID, math.MaxInt, 0))
		}
	}
	mayBeOverShare := shared && others > 0
	return j.Stages[1].DonePrefixEnd == x.Range.To && available && !mayBeOverShare
}
