package sim

import (
	"math"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file checks which stages of a job run at the same time.

// completePrefix counts the stages before the first incomplete one.
func (j *jobModel) completePrefix() (n int) {
	for n < len(j.stages) && j.stages[n].complete() {
		n++
	}
	return n
}

// awaited returns the first incomplete stage that the given stage must wait for, or 0 if there is none.
func (j *jobModel) awaited(stage int) int {
	for n := 1; n < stage; n++ {
		if !j.stages[n-1].complete() && mustFollow(j.plan, stage, n) {
			return n
		}
	}
	return 0
}

// mustFollow reports whether a stage must wait until the stage numbered earlier has ended.
func mustFollow(p *workpb.Plan, stage, earlier int) bool {
	// All stages of a pipeline start together with the first stage, so they wait for no other.
	if isFed(p, stage) {
		return false
	}
	ordered := func(s *workpb.StagePlan) bool { return s.Replans || s.Commits || len(s.Requires) > 0 }
	if stage == len(p.Stages) || ordered(p.Stages[stage-1]) || ordered(p.Stages[earlier-1]) {
		return true
	}
	return slices.ContainsFunc(readsOf(p, stage), func(r *workpb.StageRead) bool { return slices.Contains(r.Stages, uint32(earlier)) })
}

// checkOrder checks that a range is done only after the stages that it must follow.
func (b *checker) checkOrder(j *jobModel, r model.Range) {
	if n := j.awaited(r.Stage); n > 0 {
		b.fail("%v is done before stage %d", r, n)
	}
	if j.completePrefix() < r.Stage-1 {
		b.w.note("overlap")
	}
}

// checkOverlap checks that independent scans run at the same time. If a job waits only for its running leases,
// each scan that can already run must have a lease.
func (b *checker) checkOverlap(l *leader, j *state.Job, reasons []placement.Reason) {
	if len(reasons) == 0 || reasons[0].Kind != placement.AllBatchesLeased || !j.Stages[0].IsComplete() {
		return
	}
	var incomplete []int
	for n := 1; n < len(j.Stages); n++ {
		if j.Stages[n].IsComplete() {
			continue
		}
		s := j.StagePlan(n)
		// Skip a job with a LIMIT, because the ledger may hold its batches back.
		if s.PrefixLimit != nil {
			return
		}
		follows := slices.ContainsFunc(incomplete, func(earlier int) bool { return mustFollow(j.Plan, n, earlier) })
		independent := scans(j.Plan, n) && len(s.Reads) == 0 && !follows
		runs := func(x placement.LeaseView) bool { return x.Range.Stage == n }
		if len(incomplete) > 0 && independent && !slices.ContainsFunc(l.ledger.JobLeaseViews(j.ID, math.MaxInt, 0), runs) {
			b.fail("stage %d of job %d waits for stages that it doesn't read", n, j.ID)
		}
		incomplete = append(incomplete, n)
	}
}
