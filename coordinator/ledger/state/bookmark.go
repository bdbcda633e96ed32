package state

import (
	"fmt"
	"iter"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/jobspec"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Incremental reports whether the job adds its result to those of its bookmark's earlier runs.
func (j *Job) Incremental() bool { return j.Settings.Identity.GetIncremental() }

// KeptByBookmark reports whether the job must not expire because it has set-aside records, which no later run of
// its bookmark will read again.
func (j *Job) KeptByBookmark() bool {
	return j.Incremental() && j.Phase == PhaseDone && j.Retriable() && j.SupersededBy == 0
}

// JobsOfBookmark yields the jobs that share a job's bookmark, newest first.
func (s *State) JobsOfBookmark(of *facts.Settings) iter.Seq[*Job] {
	return func(yield func(*Job) bool) {
		if of.Identity.GetBookmark() == 0 {
			return
		}
		for _, j := range slices.Backward(s.Jobs) {
			if j.Settings.User == of.User && jobspec.SameBookmark(j.Settings.Identity, of.Identity) && !yield(j) {
				return
			}
		}
	}
}

// ToContinue returns the unfinished job that a new job with the given settings should retry first, or nil.
func (s *State) ToContinue(by *facts.Settings) *Job {
	for j := range s.JobsOfBookmark(by) {
		hasProgress := j.Resumable && j.HasProgress() && !j.Uploading
		if hasProgress && j.SupersededBy == 0 && jobspec.Continues(j.Settings.Identity, by.Identity) {
			return j
		}
	}
	return nil
}

func (j *Job) drop() error {
	if !j.Resumable {
		return fmt.Errorf("job %d is dropped, and has kept nothing", j.ID)
	}
	j.Resumable = false
	j.freeEnded()
	return nil
}

// AwaitsClient reports whether a stage's outputs wait for the client. They are either the result, or the changes
// to the bookmark that the client has to confirm.
func (j *Job) AwaitsClient(stage int) bool {
	result := j.ResultStage()
	return result > 0 && (stage == result || j.changesBookmark(stage))
}

func (j *Job) changesBookmark(stage int) bool {
	return slices.Contains(j.Plan.Bookmark.GetChangeStages(), uint32(stage))
}

// readsTotals reports whether a stage comes after the stages that update the bookmark's totals. Such a stage gets
// all totals in every run, not only the new rows.
func (j *Job) readsTotals(stage int) bool {
	d := j.Plan.Bookmark
	return d.GetReplacesResult() && !slices.ContainsFunc(d.ChangeStages, func(n uint32) bool { return int(n) >= stage })
}

// SetAsideOnlyTotals reports whether a done job's set-aside records are rows of its totals.
func (j *Job) SetAsideOnlyTotals() bool { return j.readsTotals(j.retryFrom(j.Stages)) }

// A retry of a done incremental job must produce rows only for the set-aside records. So the stages that set those
// records aside forget all their other outputs, and the later stages run over the new outputs only.

// RetryAdds reports whether a done incremental job is retrying its set-aside records, and adding their rows to the
// output.
func (j *Job) RetryAdds() bool { return j.Incremental() && j.Before != nil }

// NeedsRebuild reports whether the job has set-aside records that neither a retry nor a later run can add to the
// output.
func (j *Job) NeedsRebuild() bool {
	return j.KeptByBookmark() && !j.canAdd() && !j.SetAsideOnlyTotals()
}

// canAdd reports whether a retry of this done job can add the rows of its set-aside records.
func (j *Job) canAdd() bool {
	from := j.retryFrom(j.Stages)
	for n := 1; n < len(j.Stages); n++ {
		restarts := j.runsOnlyAside(n, from)
		isReplaced := j.Plan.Original != nil && n > j.firstVarying()
		losesRecords, rereadsAll := j.Stages[n].hasAside() && !restarts && !j.readsTotals(n), restarts && isReplaced
		if losesRecords || rereadsAll || plan.RepeatOf(j.StagePlan(n)) != nil {
			return false
		}
	}
	return from == 1 || j.carriesAllInput(from) && !j.readsTotals(from)
}

// runsOnlyAside reports whether a retry that adds rows runs only the set-aside ranges of a stage. The argument
// from is the result of retryFrom.
func (j *Job) runsOnlyAside(stage, from int) bool {
	if j.IsFed(stage) && stage > from {
		return j.runsOnlyAside(stage-1, from)
	}
	if from > 1 {
		return stage == from || stage < from && j.changesBookmark(stage) // its old changes must not be committed again
	}
	return scansSource(j.StagePlan(stage))
}

func scansSource(s *workpb.StagePlan) bool { return plan.Scans(s) && s.Scan.GetTable().GetName() == "" }

// carriesAllInput reports whether the source's records can reach the later stages only through the given stage.
func (j *Job) carriesAllInput(stage int) bool {
	bypasses := make([]bool, len(j.Stages))
	for n := 1; n < len(j.Stages); n++ {
		hasInput := scansSource(j.StagePlan(n)) || j.readsAny(n, func(from int) bool { return bypasses[from] })
		bypasses[n] = hasInput && !j.runsOnlyAside(n, stage)
		if bypasses[n] && n > stage {
			return false
		}
	}
	return true
}

// onlyAside returns a copy of a complete stage without outputs, in which the set-aside ranges are not done.
func (g *Stage) onlyAside() *Stage {
	var others cut.Set
	others.Add(0, g.Width)
	for _, x := range g.Aside.List {
		others.Cut(x.From, x.To)
	}
	bare := *g // rebuild Done: its ranges may have been merged with set-aside ranges
	bare.Done, bare.Dropped = cut.Spans[*workpb.Output]{}, false
	for _, x := range others.List {
		bare.Done.Put(x.From, x.To, nil)
	}
	return bare.undo(true)
}
