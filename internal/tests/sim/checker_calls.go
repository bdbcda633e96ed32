package sim

import (
	"math"
	"slices"
	"strings"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file checks the stages that call the user's code for each record. Because calls may have side effects, the rules
// are mostly about repetition: a successful call may run again only if a fault, a preemption or the job's own settings
// justify it. The other rules cover failed invocations of programs, and leases that share a slot.

// forbidsRepeatedCalls reports whether a job must never repeat a successful call. This holds if the world's faults
// can't interrupt an attempt, the job's data makes no attempt fail, and the job doesn't speculate.
func (ck *checker) forbidsRepeatedCalls(d *jobDef) bool {
	p := &ck.w.params
	isUninterrupted := p.hasSingleFaultKind && !p.hasOnlyServiceOutages || p.hasOnlyDataFaults && ck.w.processFailureCount == 0
	return isUninterrupted && d.alwaysSucceeds() && !d.settings.GetSpeculate()
}

// isDueRetry reports whether attempt a makes a retry that the attempt earlier has postponed, and has waited for
// the required pause. A retry with a higher number counts too. The pause may be 10% short, to allow for clock
// drift.
func (ck *checker) isDueRetry(a *attempt, earlier *attemptRecord) bool {
	p := earlier.postponedRetry
	return p != nil && a.FirstRetryNumber >= p.Number && ck.w.now-earlier.endedAt >= p.Backoff.AsDuration()*9/10
}

// checkRepeatedRecordCount checks that records count as repeated only if there was a reason to repeat them.
func (ck *checker) checkRepeatedRecordCount(j *jobModel, f *facts.RangeDone) {
	n := f.Counters.GetRecordsRepeated()
	r := model.RangeFromProto(f.Range)
	if n == 0 {
		return
	}
	from, _ := ck.recordRange(j, r.Stage, r.From, r.To)
	retried := n == 1 && j.def.calls.failedRecords[from]
	once := ck.forbidsRepeatedCalls(j.def) && len(ck.preemptedLeases) == 0 && !retried
	if once || n > f.Counters.RecordsIn {
		ck.reportViolation("%v wrongly counts %d repeated records", r, n)
	}
}

// checkSpeculation checks that a range has two leases only if its job allows that. By default, only stages without user
// code allow it.
func (ck *checker) checkSpeculation(l *leader, j *state.Job, g ledger.Grant) {
	r := model.RangeFromProto(g.Lease.Range)
	byDefault := j.Settings.Speculate == nil && len(j.StagePlan(r.Stage).GetRequires()) == 0
	if byDefault || j.Settings.GetSpeculate() {
		return
	}
	for _, x := range l.ledger.JobLeaseViews(j.ID, math.MaxInt, 0) {
		overlaps := x.Range.Stage == r.Stage && x.Range.From < r.To && r.From < x.Range.To
		if x.Age > 0 && overlaps && x.Kind != model.KindExecute {
			ck.reportViolation("%v is run speculatively without its job's consent", r)
		}
	}
}

// callsJustifyJobFailure reports whether failed calls justify a job's failure.
func (ck *checker) callsJustifyJobFailure(j *jobModel, job *state.Job) bool {
	stage := int(job.Failure.Range.GetStage())
	failed := len(j.def.calls.failedRecords)
	if failed == 0 || !positionsMapToRecords(j.plan, stage) {
		return false
	}
	// A record's last call failed in an outage. The job's error must report that failure, and may add the hosts.
	if job.Failure.Class == model.ClassUnavailable {
		return strings.HasPrefix(job.Failure.Detail.GetMessage(), "by chance")
	}

	// Otherwise the failed calls must exceed the limit on bad records, or no call of the stage may have succeeded. The
	// stages of a pipeline share a fractional limit, so there any failed call is accepted as the reason.
	t := &j.stages[stage-1]
	succeeded := func(x doneRange) bool {
		from, to := ck.recordRange(j, stage, x.from, x.to)
		return !x.isDeadLettered && from < to
	}
	overShare := hasRecordInput(j.plan, stage) && uint64(failed) > job.BadRecordLimit().AllowedCount(float64(t.positionCount))
	sharesLimit := isPipelinedStage(j.plan, stage) && job.BadRecordLimit().MaxFraction > 0
	return overShare || sharesLimit || !slices.ContainsFunc(t.doneRanges, succeeded)
}

// hasInvocations reports whether the job's calls are invocations of a program.
func (j *jobModel) hasInvocations() bool {
	return slices.ContainsFunc(j.plan.Stages, func(s *workpb.StagePlan) bool { return s.Invocations != nil })
}

// checkFailedInvocations checks a job that runs programs and has no limit on bad records. Each bad record must come
// from a failed invocation of a program. If an invocation has failed and a later stage combines the invocations'
// results, the job must fail.
func (ck *checker) checkFailedInvocations(j *jobModel, job *state.Job, bad int) {
	failed := len(j.def.calls.failedRecords)
	// Each item that keeps killing its worker ends as a failed invocation too.
	failed += ck.w.processFailureCount / int(ck.w.params.ledger.MaxConsecutiveLosses)
	if bad > failed {
		ck.reportViolation("job %d has %d bad records, but only %d failed invocations", job.ID, bad, failed)
	}
	for i, t := range j.stages {
		lacksInvocations := bad > 0 && t.isComplete() && j.plan.Stages[i].Invocations.GetCombined()
		if lacksInvocations && job.Phase != state.PhaseFailed {
			ck.reportViolation("job %d continues without %d invocations of stage %d", job.ID, bad, i+1)
		}
	}
}

// workerStage identifies a worker and one stage of a job.
type workerStage struct {
	worker model.WorkerID
	job    uint64
	stage  uint32
}

// slotOwningLeases holds the leases that occupy a slot. A lease is added when the leader learns of it, and removed when
// the leader gets its outcome.
type slotOwningLeases map[model.Fence]workerStage

// applyEvent updates the set for an event in which a worker reports its leases.
func (h slotOwningLeases) applyEvent(e ledger.Event) {
	switch e := e.(type) {
	case ledger.WorkerAttached:
		for _, x := range e.Leases {
			if !x.SharesSlot {
				h[model.FenceFromProto(x.Fence)] = workerStage{e.ID, x.Range.Job, x.Range.Stage}
			}
		}
	case ledger.OutcomesReported:
		for _, o := range e.Outcomes {
			delete(h, model.FenceFromProto(o.Fence))
		}
	}
}

// checkSlotSharingGrant records the grant of a lease that owns a slot, and checks the grant of one that shares a slot.
// Sharing requires that the stage's calls allow it, and that the worker has a slot-owning lease for the same stage.
func (ck *checker) checkSlotSharingGrant(h slotOwningLeases, g ledger.Grant, calls *workpb.CallTraits) {
	at := workerStage{g.Worker, g.Lease.Range.Job, g.Lease.Range.Stage}
	if !g.Lease.SharesSlot {
		h[model.FenceFromProto(g.Lease.Fence)] = at
		return
	}
	ck.w.recordEvent("slot sharer")
	for _, slotOwner := range h {
		if slotOwner == at && calls.GetShared() {
			return
		}
	}
	ck.reportViolation("%v is a slot sharer on %s, which has no slot owner", g.Lease.Range, g.Worker)
}
