package state

import (
	"fmt"
	"iter"
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// IsIncremental reports whether the job is incremental: it processes only new input, and adds to the result of
// earlier runs with the same bookmark.
func (job *Job) IsIncremental() bool { return job.Settings.Identity.GetIncremental() }

// IsRetainedForBookmark reports whether an incremental job must not expire, because it has dead-lettered records. Later runs
// with the same bookmark won't read these records again, so only this job has them.
func (job *Job) IsRetainedForBookmark() bool {
	hasRecords := job.CanRetryDeadLetters() || job.hasExportableDeadLetters()
	return job.IsIncremental() && job.Phase == PhaseDone && hasRecords && job.SupersededBy == 0
}

// hasExportableDeadLetters reports whether the job has bad records that the user can still export.
func (job *Job) hasExportableDeadLetters() bool {
	return job.HasBadRecords() && !job.WereDeadLettersDropped() && !job.IsResultConsumedOnRead()
}

// BookmarkOmissions describes the records that an incremental job has dead-lettered, for its bookmark. It returns nil if there are
// none, or if the job isn't kept for them.
func (job *Job) BookmarkOmissions() *workpb.OmittedRecords {
	if !job.IsIncremental() {
		return nil
	}
	left := &workpb.OmittedRecords{FailedItemBounds: job.failedItemBounds(), WithinLimit: job.isWithinBadRecordLimit()}
	switch first := job.Stages[1]; {
	case len(left.FailedItemBounds) > 0:
		left.AllItemsFailed = first.DeadLetteredRanges.PositionCount == first.PositionCount
		left.HasUnretriable = job.hasNonItemDeadLetters()
	case job.CanRetryDeadLetters():
		left.OnlyTotals = job.DeadLetteredOnlyTotals()
		left.HasUnretriable = !left.OnlyTotals && !job.canRetryIncrementally()
	case job.hasExportableDeadLetters():
		left.HasUnretriable = true
	default:
		return nil
	}
	return left
}

// PreviouslyFailedItemsStart returns the position from which a stage has only items that have also failed in the run before. If
// there are none, the position is beyond the end of any stage.
func (job *Job) PreviouslyFailedItemsStart(stage int) model.Position {
	last := model.Position(job.Plan.GetBookmark().GetFailedBefore())
	if stage != 1 || last <= 0 {
		return math.MaxInt64
	}
	return max(job.Stages[1].PositionCount-last, 0)
}

// IsExemptFromBadRecordLimit reports whether the items of a range that is dead-lettered count against no limit. They have failed in the run
// before, or their input has changed since the job was planned. The counters are those of the range.
func (job *Job) IsExemptFromBadRecordLimit(r model.Range, c *pb.Counters) bool {
	return r.From >= job.PreviouslyFailedItemsStart(r.Stage) || note.ItemsChanged.In(c.GetNotes()) != nil
}

// hasDeadLetteredItems reports whether the job's first stage has items, and has dead-lettered something.
func (job *Job) hasDeadLetteredItems() bool {
	return job.Plan.GetBookmark().GetHasItems() && len(job.Stages) > 1 && job.Stages[1].hasDeadLetteredRanges()
}

// failedItemBounds returns LeftOut.failed_items. It returns nil if the job has also dead-lettered something other than whole
// items, and a retry can add that. A retry runs all or nothing, so it then keeps the items too.
func (job *Job) failedItemBounds() (bounds []int64) {
	if !job.hasDeadLetteredItems() {
		return nil
	}
	for n := 2; n < len(job.Stages) && job.CanRetryDeadLetters() && job.canRetryIncrementally(); n++ {
		if job.Stages[n].hasDeadLetteredRanges() && !job.stageReadsBookmarkTotals(n) {
			return nil
		}
	}
	for _, x := range job.Stages[1].DeadLetteredRanges.List {
		bounds = append(bounds, int64(x.From), int64(x.To))
	}
	if protocol.HasValues(job.Plan.GetBookmark()) {
		return bounds
	}
	return job.fragmentsStartingAt(bounds)
}

// hasNonItemDeadLetters reports whether the job has bad records other than its failed items and rows of totals.
func (job *Job) hasNonItemDeadLetters() bool {
	others := -job.Stages[1].DeadLetterCounters.GetRecordsSkipped()
	for n := 1; n < len(job.Stages); n++ {
		if !job.stageReadsBookmarkTotals(n) {
			others += job.Stages[n].AllRoundTotals().Counters.GetRecordsSkipped()
		}
	}
	return others > 0 && job.hasExportableDeadLetters()
}

// reranFailedItemsOf reports whether the job has run the items that have failed in an earlier job, which has nothing else left.
func (job *Job) reranFailedItemsOf(earlier *Job) bool {
	own := job.Plan.GetBookmark()
	isNext := own.GetTakesFailed() && own.GetMarker().GetId() == earlier.Plan.GetBookmark().GetMarker().GetId()
	return isNext && earlier.Phase == PhaseDone && len(earlier.failedItemBounds()) > 0 && !earlier.hasNonItemDeadLetters()
}

// fragmentsStartingAt returns the indexes of the first stage's fragments that begin at the given positions, which ascend. It
// returns nil if a position lies inside a fragment.
func (job *Job) fragmentsStartingAt(positions []int64) (indexes []int64) {
	starts := []int64{0}
	for _, f := range model.ScannedFragments(job.Plan, job.StagePlan(1)) {
		starts = append(starts, starts[len(starts)-1]+f.Extent)
	}
	for _, at := range positions {
		i, isStart := slices.BinarySearch(starts, at)
		if !isStart {
			return nil
		}
		indexes = append(indexes, int64(i))
	}
	return indexes
}

// ReplacedCommitTags returns the tags of the earlier commits whose input the job reads again. The job's commit replaces
// their rows, and their dead-lettered records.
func (job *Job) ReplacedCommitTags() (tags []string) {
	for _, run := range job.Plan.GetBookmark().GetReplacedRuns() {
		tags = append(tags, run.GetTags()...)
	}
	return tags
}

// isReplacedBy reports whether another job reads all input of this job again.
func (job *Job) isReplacedBy(other *Job) bool {
	return slices.Contains(other.ReplacedCommitTags(), job.Plan.GetBookmark().GetMarker().GetTag())
}

// JobsUsingBookmark yields the jobs that use the bookmark in the given settings, newest first.
func (s *State) JobsUsingBookmark(settings *facts.JobSettings) iter.Seq[*Job] {
	return func(yield func(*Job) bool) {
		if settings.Identity.GetBookmarkHash() == 0 {
			return
		}
		for _, job := range slices.Backward(s.Jobs) {
			if job.Settings.User == settings.User && jobspec.SameBookmark(job.Settings.Identity, settings.Identity) && !yield(job) {
				return
			}
		}
	}
}

// FindJobToContinue returns an earlier, unfinished job that should be retried before a new job runs, or nil if there is
// none. The argument holds the new job's settings. Both jobs use the same bookmark.
func (s *State) FindJobToContinue(settings *facts.JobSettings) *Job {
	for job := range s.JobsUsingBookmark(settings) {
		hasProgress := job.IsResumable && job.HasReusableProgress() && !job.AwaitsUploads
		if hasProgress && job.SupersededBy == 0 && jobspec.Continues(job.Settings.Identity, settings.Identity) {
			return job
		}
	}
	return nil
}

func (job *Job) applyProgressDropped() error {
	if !job.IsResumable {
		return fmt.Errorf("job %d is dropped, and has kept nothing", job.ID)
	}
	job.IsResumable = false
	job.releaseEndedJobData()
	return nil
}

// KeepsOutputsForClient reports whether a stage's outputs are kept for the client. Such outputs are either the job's
// result, or changes to the bookmark that the client has to confirm.
func (job *Job) KeepsOutputsForClient(index int) bool {
	result := job.ResultStageIndex()
	return result > 0 && (index == result || job.stageChangesBookmark(index))
}

func (job *Job) stageChangesBookmark(index int) bool {
	return slices.Contains(job.Plan.Bookmark.GetChangeStages(), uint32(index))
}

// stageReadsBookmarkTotals reports whether a stage comes after the stages that update the bookmark's totals. Such a stage gets
// all totals in every run, not only the new rows.
func (job *Job) stageReadsBookmarkTotals(index int) bool {
	d := job.Plan.Bookmark
	return d.GetReplacesResult() && !slices.ContainsFunc(d.ChangeStages, func(n uint32) bool { return int(n) >= index })
}

// DeadLetteredOnlyTotals reports whether the records that a done job has dead-lettered are rows of the bookmark's totals,
// rather than input records.
func (job *Job) DeadLetteredOnlyTotals() bool {
	return job.stageReadsBookmarkTotals(job.firstRetryStage(job.Stages))
}

// When a done incremental job is retried, it must produce rows only for the records that were dead-lettered. So each
// stage that has dead-lettered records forgets its earlier outputs, and the later stages read only the new outputs.

// IsRetryingIncrementally reports whether a done incremental job is retrying its dead-lettered records, and adding their rows to the
// output.
func (job *Job) IsRetryingIncrementally() bool {
	return job.IsIncremental() && job.ProgressBeforeRetry != nil
}

// NeedsRebuild reports whether the job's output can be completed only by building it again. This is the case if
// the job has dead-lettered records, and neither a retry nor a later run can add their rows.
func (job *Job) NeedsRebuild() bool {
	return job.IsRetainedForBookmark() && job.CanRetryDeadLetters() && !job.canRetryIncrementally() && !job.DeadLetteredOnlyTotals()
}

// canRetryIncrementally reports whether a retry of this done job can add the rows of its dead-lettered records.
func (job *Job) canRetryIncrementally() bool {
	from := job.firstRetryStage(job.Stages)
	for n := 1; n < len(job.Stages); n++ {
		restarts := job.rerunsOnlyDeadLettered(n, from)
		isReplaced := job.Plan.Original != nil && n > job.firstDynamicStage()
		losesRecords := job.Stages[n].hasDeadLetteredRanges() && !restarts && !job.stageReadsBookmarkTotals(n)
		rereadsAll := restarts && isReplaced
		if losesRecords || rereadsAll || model.RepeatStep(job.StagePlan(n)) != nil {
			return false
		}
	}
	return from == 1 || job.allInputFlowsThrough(from) && !job.stageReadsBookmarkTotals(from)
}

// rerunsOnlyDeadLettered reports whether a retry of an incremental job runs only the ranges of a stage that were dead-lettered,
// instead of the whole stage. The argument from is the first stage of the retry; see firstRetryStage.
func (job *Job) rerunsOnlyDeadLettered(index, from int) bool {
	if job.IsPipelineConsumer(index) && index > from {
		return job.rerunsOnlyDeadLettered(index-1, from)
	}
	if from > 1 {
		// An earlier stage that changes the bookmark also counts, so that its old changes are not committed a
		// second time.
		return index == from || index < from && job.stageChangesBookmark(index)
	}
	return scansJobSource(job.StagePlan(index))
}

func scansJobSource(s *workpb.StagePlan) bool {
	return model.IsScanStage(s) && s.Scan.GetTable().GetName() == ""
}

// allInputFlowsThrough reports whether the source's records can reach the later stages only through the given stage.
func (job *Job) allInputFlowsThrough(index int) bool {
	bypasses := make([]bool, len(job.Stages))
	for n := 1; n < len(job.Stages); n++ {
		hasInput := scansJobSource(job.StagePlan(n)) || job.stageReadsAny(n, func(from int) bool { return bypasses[from] })
		bypasses[n] = hasInput && !job.rerunsOnlyDeadLettered(n, index)
		if bypasses[n] && n > index {
			return false
		}
	}
	return true
}

// copyForIncrementalRetry returns a copy of a complete stage, prepared for a retry. The copy has no outputs, and all of its
// ranges are done except those that were dead-lettered.
func (stage *Stage) copyForIncrementalRetry() *Stage {
	var others batching.PositionSet
	others.Add(0, stage.PositionCount)
	for _, x := range stage.DeadLetteredRanges.List {
		others.Subtract(x.From, x.To)
	}
	// Rebuild Done from scratch, because its ranges may have been merged with ranges that were dead-lettered.
	bare := *stage
	bare.DoneRanges = batching.Spans[*workpb.Output]{}
	bare.OutputsDropped = false
	for _, x := range others.List {
		bare.DoneRanges.Insert(x.From, x.To, nil)
	}
	return bare.withDeadLettersUndone(true)
}
