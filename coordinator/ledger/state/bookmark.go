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

// Incremental reports whether the job is incremental: it processes only new input, and adds to the result of
// earlier runs with the same bookmark.
func (j *Job) Incremental() bool { return j.Settings.Identity.GetIncremental() }

// KeptByBookmark reports whether an incremental job must not expire, because it has set records aside. Later runs
// with the same bookmark won't read these records again, so only a retry of this job can process them.
func (j *Job) KeptByBookmark() bool {
	return j.Incremental() && j.Phase == PhaseDone && j.Retriable() && j.SupersededBy == 0
}

// JobsOfBookmark yields the jobs that use the bookmark in the given settings, newest first.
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

// ToContinue returns an earlier, unfinished job that should be retried before a new job runs, or nil if there is
// none. The argument holds the new job's settings. Both jobs use the same bookmark.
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

// AwaitsClient reports whether a stage's outputs are kept for the client. Such outputs are either the job's
// result, or changes to the bookmark that the client has to confirm.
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

// SetAsideOnlyTotals reports whether the records that a done job has set aside are rows of the bookmark's totals,
// rather than input records.
func (j *Job) SetAsideOnlyTotals() bool { return j.readsTotals(j.retryFrom(j.Stages)) }

// When a done incremental job is retried, it must produce rows only for the records that were set aside. So each
// stage that has set records aside forgets its earlier outputs, and the later stages read only the new outputs.

// RetryAdds reports whether a done incremental job is retrying its set-aside records, and adding their rows to the
// output.
func (j *Job) RetryAdds() bool { return j.Incremental() && j.Before != nil }

// NeedsRebuild reports whether the job's output can be completed only by building it again. This is the case if
// the job has set records aside, and neither a retry nor a later run can add their rows.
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

// runsOnlyAside reports whether a retry of an incremental job runs only the ranges of a stage that were set aside,
// instead of the whole stage. The argument from is the first stage of the retry; see retryFrom.
func (j *Job) runsOnlyAside(stage, from int) bool {
	if j.IsFed(stage) && stage > from {
		return j.runsOnlyAside(stage-1, from)
	}
	if from > 1 {
		// An earlier stage that changes the bookmark also counts, so that its old changes are not committed a
		// second time.
		return stage == from || stage < from && j.changesBookmark(stage)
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

// onlyAside returns a copy of a complete stage, prepared for a retry. The copy has no outputs, and all of its
// ranges are done except those that were set aside.
func (g *Stage) onlyAside() *Stage {
	var others cut.Set
	others.Add(0, g.Width)
	for _, x := range g.Aside.List {
		others.Cut(x.From, x.To)
	}
	// Rebuild Done from scratch, because its ranges may have been merged with ranges that were set aside.
	bare := *g
	bare.Done, bare.Dropped = cut.Spans[*workpb.Output]{}, false
	for _, x := range others.List {
		bare.Done.Put(x.From, x.To, nil)
	}
	return bare.undo(true)
}
