package sim

import (
	"math"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// This file checks which stages of a job run at the same time.

// completePrefix counts the stages before the first incomplete one.
func (j *jobModel) completePrefix() (n int) {
	for n < len(j.stages) && j.stages[n].complete() {
		n++
	}
	return n
}

// awaited returns an incomplete stage that must end before a stage runs, or 0.
func (j *jobModel) awaited(stage int) int {
	for n := 1; n < stage; n++ {
		if !j.stages[n-1].complete() && mustFollow(j.plan, stage, n) {
			return n
		}
	}
	return 0
}

// mustFollow reports whether a stage of a plan may run only after an earlier one.
func mustFollow(p *workpb.Plan, stage, earlier int) bool {
	if isFed(p, stage) { // a pipeline starts with the first stage
		return false
	}
	ordered := func(s *workpb.StagePlan) bool { return s.Replans || s.Commits || len(s.Requires) > 0 }
	if stage == len(p.Stages) || ordered(p.Stages[stage-1]) || ordered(p.Stages[earlier-1]) {
		return true
	}
	return slices.ContainsFunc(readsOf(p, stage), func(r *workpb.Read) bool { return slices.Contains(r.Stages, uint32(earlier)) })
}

// checkOrder checks that a range is done only after the stages that it must follow.
func (b *checker) checkOrder(j *jobModel, r plan.Range) {
	if n := j.awaited(r.Stage); n > 0 {
		b.fail("%v is done before stage %d", r, n)
	}
	if j.completePrefix() < r.Stage-1 {
		b.w.note("overlap")
	}
}

// checkOverlap checks a job that waits only for its leases: each of its independent scans must have a lease.
func (b *checker) checkOverlap(l *leader, j *state.Job, reasons []why.Reason) {
	if len(reasons) == 0 || reasons[0].Kind != why.Leased || !j.Stages[0].Complete() {
		return
	}
	var incomplete []int
	for n := 1; n < len(j.Stages); n++ {
		if j.Stages[n].Complete() {
			continue
		}
		s := j.StagePlan(n)
		if s.PrefixLimit != nil { // its batches may be parked
			return
		}
		follows := slices.ContainsFunc(incomplete, func(earlier int) bool { return mustFollow(j.Plan, n, earlier) })
		independent := scans(j.Plan, n) && len(s.Reads) == 0 && !follows
		runs := func(x why.Lease) bool { return x.Range.Stage == n }
		if len(incomplete) > 0 && independent && !slices.ContainsFunc(l.ledger.Leases(j.ID, math.MaxInt, 0), runs) {
			b.fail("stage %d of job %d waits for stages that it doesn't read", n, j.ID)
		}
		incomplete = append(incomplete, n)
	}
}
