package sim

import (
	"math"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file checks which stages of a job run at the same time. A stage must wait for the stages that it reads. In
// addition, the last stage waits for all others, and a stage that replans, commits or runs the user's code never
// overlaps with another, except in a pipeline. Conversely, independent scans must not wait for each other.

// completePrefixLength counts the stages before the first incomplete one.
func (j *jobModel) completePrefixLength() (n int) {
	for n < len(j.stages) && j.stages[n].isComplete() {
		n++
	}
	return n
}

// firstBlockingStage returns the first incomplete stage that the given stage must wait for, or 0 if there is none.
func (j *jobModel) firstBlockingStage(stage int) int {
	for n := 1; n < stage; n++ {
		if !j.stages[n-1].isComplete() && mustWaitForStage(j.plan, stage, n) {
			return n
		}
	}
	return 0
}

// mustWaitForStage reports whether a stage must wait until the stage numbered earlier has ended.
func mustWaitForStage(p *workpb.Plan, stage, earlier int) bool {
	// All stages of a pipeline start together with the first stage, so they wait for no other.
	if isPipelinedStage(p, stage) {
		return false
	}
	ordered := func(s *workpb.StagePlan) bool { return s.Replans || s.Commits || len(s.Requires) > 0 }
	if stage == len(p.Stages) || ordered(p.Stages[stage-1]) || ordered(p.Stages[earlier-1]) {
		return true
	}
	return slices.ContainsFunc(stageReads(p, stage), func(r *workpb.StageRead) bool { return slices.Contains(r.Stages, uint32(earlier)) })
}

// checkStageOrder checks that a range is done only after the stages that it must follow.
func (ck *checker) checkStageOrder(j *jobModel, r model.Range) {
	if n := j.firstBlockingStage(r.Stage); n > 0 {
		ck.reportViolation("%v is done before stage %d", r, n)
	}
	if j.completePrefixLength() < r.Stage-1 {
		ck.w.recordEvent("overlap")
	}
}

// checkScansRunConcurrently checks that independent scans run at the same time. If a job waits only for its running
// leases, each scan that can already run must have a lease.
func (ck *checker) checkScansRunConcurrently(l *leader, j *state.Job, reasons []placement.Reason) {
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
		follows := slices.ContainsFunc(incomplete, func(earlier int) bool { return mustWaitForStage(j.Plan, n, earlier) })
		independent := isScanStage(j.Plan, n) && len(s.Reads) == 0 && !follows
		runs := func(x placement.LeaseView) bool { return x.Range.Stage == n }
		if len(incomplete) > 0 && independent && !slices.ContainsFunc(l.ledger.JobLeaseViews(j.ID, math.MaxInt, 0), runs) {
			ck.reportViolation("stage %d of job %d waits for stages that it doesn't read", n, j.ID)
		}
		incomplete = append(incomplete, n)
	}
}
