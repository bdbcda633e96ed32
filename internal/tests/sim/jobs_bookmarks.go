package sim

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file generates and checks incremental jobs. Jobs that share a bookmark must run one at a time, because each
// continues where the previous one ended. If a job has failed and is submitted again, the new job may first resume the
// failed one. The two are then predecessor and successor, and can fail or be cancelled together.

// setUpIncrementalJobs replaces the world's jobs with four incremental jobs that share one bookmark. The first three
// have the same query, so they count as the same job.
func (w *world) setUpIncrementalJobs() {
	w.clients = nil
	for n := 0; n < 4; {
		d := w.drawJob(n)
		hasLimit := slices.ContainsFunc(d.plan.Stages, func(s *workpb.StagePlan) bool { return s.PrefixLimit != nil })
		if !d.plan.Stages[len(d.plan.Stages)-1].Commits || d.planOnly || hasLimit {
			continue
		}
		d.settings.User = "ann"
		d.settings.ReadOnce = false
		d.settings.Identity = &workpb.JobIdentity{OutputHash: 1, BookmarkHash: 1, Incremental: true, OptionHashes: map[string]uint64{"query": uint64(n / 3)}}
		w.clients = append(w.clients, &client{w: w, def: d})
		n++
	}
}

// checkBookmarkIsExclusive is called when a job has finished a range. It checks that no other job with the same
// bookmark is running or can still be resumed.
func (ck *checker) checkBookmarkIsExclusive(id model.JobID) {
	for _, other := range ck.durableState.Jobs {
		// A live job may only wait as this job's successor. A failed job must no longer be resumable, unless this job
		// is merely retrying its own dead letters.
		isRunning := !other.Phase.HasEnded() && other.Settings.ContinuedJob != uint64(id)
		isOvertaken := other.IsResumable && other.Plan != nil && ck.jobs[id].stagesBeforeRetry == nil
		if other.ID != id && other.IsIncremental() && (isRunning || isOvertaken) {
			ck.reportViolation("job %d runs, but job %d of its bookmark has not ended or was not dropped", id, other.ID)
		}
	}
}

// endedWithContinuationPeer reports whether a job has ended at the same moment as its predecessor or its successor.
func (ck *checker) endedWithContinuationPeer(job *state.Job) bool {
	ended := func(id model.JobID) bool {
		return ck.jobs[id] != nil && ck.jobs[id].hasEnded && ck.jobs[id].endedAt == job.EndedAt
	}
	if earlier := model.JobID(job.Settings.ContinuedJob); ended(earlier) {
		return !ck.jobs[earlier].hasSucceeded
	}
	return ended(ck.jobs[job.ID].continuedByJob) && job.Phase == state.PhaseCancelled
}

// reopenIncrementalJob is like checker.reopenJobModel, for the retry of an incremental job that has succeeded. Such a
// retry must commit only the records that were dead-lettered.
func (ck *checker) reopenIncrementalJob(j *jobModel) {
	ck.w.recordEvent("retry that adds")
	old := j.stages
	first := 1 + slices.IndexFunc(j.stages, stageModel.hasDeadLettered)
	j.replaceStagesAfter(0, j.def.plan.Stages)

	// The stages before the first one with dead letters keep their outputs if that stage reads their records. A stage
	// that continues keeps its good ranges, but without their outputs, which are already committed.
	for i, t := range old {
		continues := i < len(j.stages) && (isScanStage(j.plan, i+1) || isPipelinedStage(j.plan, i+1))
		switch {
		case hasRecordInput(j.plan, first) && i+1 < first:
			j.stages[i] = t
		case continues || i+1 == first:
			j.stages[i] = stageModel{positionCount: t.positionCount, inputRecordHashes: t.inputRecordHashes}
			for _, x := range t.doneRanges {
				x.outputChunks = nil
				if !x.isDeadLettered {
					j.stages[i].doneRanges = append(j.stages[i].doneRanges, x)
				}
			}
		case t.hasDeadLettered():
			ck.reportViolation("a retry loses the dead-lettered records of stage %d", i+1)
		}
	}
}
