package sim

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// makeIncremental replaces the world's jobs with four incremental jobs that share one bookmark. The first three
// have the same query, so they count as the same job.
func (w *world) makeIncremental() {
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

// checkOnlyRun is called when a job has finished a range. It checks that no other job with the same bookmark is
// running or can still be resumed.
func (b *checker) checkOnlyRun(id model.JobID) {
	for _, other := range b.durable.Jobs {
		works := !other.Phase.HasEnded() && other.Settings.ContinuedJob != uint64(id)
		isOvertaken := other.IsResumable && other.Plan != nil && b.jobs[id].before == nil
		if other.ID != id && other.IsIncremental() && (works || isOvertaken) {
			b.fail("job %d runs, but job %d of its bookmark has not ended or was not dropped", id, other.ID)
		}
	}
}

// endsWithPartner reports whether a job has ended at the same moment as its predecessor or its successor.
func (b *checker) endsWithPartner(job *state.Job) bool {
	ended := func(id model.JobID) bool {
		return b.jobs[id] != nil && b.jobs[id].over && b.jobs[id].ended == job.EndedAt
	}
	if earlier := model.JobID(job.Settings.ContinuedJob); ended(earlier) {
		return !b.jobs[earlier].done
	}
	return ended(b.jobs[job.ID].continuedBy) && job.Phase == state.PhaseCancelled
}

// reopenedToAdd is like checker.reopened, for the retry of an incremental job that has succeeded. Such a retry
// must commit only the records that were dead-lettered.
func (b *checker) reopenedToAdd(j *jobModel) {
	b.w.note("retry that adds")
	old := j.stages
	first := 1 + slices.IndexFunc(j.stages, stageModel.hasDeadLettered)
	j.setTail(0, j.def.plan.Stages)
	for i, t := range old {
		continues := i < len(j.stages) && (scans(j.plan, i+1) || isFed(j.plan, i+1))
		switch {
		case overRecords(j.plan, first) && i+1 < first:
			j.stages[i] = t
		case continues || i+1 == first:
			j.stages[i] = stageModel{width: t.width, input: t.input}
			for _, x := range t.done {
				x.pieces = nil
				if !x.deadLettered {
					j.stages[i].done = append(j.stages[i].done, x)
				}
			}
		case t.hasDeadLettered():
			b.fail("a retry loses the dead-lettered records of stage %d", i+1)
		}
	}
}
