package state

import (
	"iter"
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An incremental job has a bookmark, which records the input that earlier runs have processed. The bookmark moves past
// dead-lettered records too, so later runs don't read them again. This file decides what the job reports to its
// bookmark about these omissions, and how jobs that share a bookmark relate to each other.
//
// An item is one unit of input for a program, such as a file or a value. Unlike other dead-lettered records, failed
// items can be listed in the bookmark, so that the next run retries them. A bookmark's aggregates are the totals that
// it carries from one run to the next.

// IsIncremental reports whether the job is incremental: it processes only new input, and adds to the result of
// earlier runs with the same bookmark.
func (job *Job) IsIncremental() bool { return job.Settings.Identity.GetIncremental() }

// RetainsIncrementalDeadLetters reports whether an incremental job must not expire, because it has dead-lettered
// records. Later runs with the same bookmark won't read these records again, so only this job has them.
func (job *Job) RetainsIncrementalDeadLetters() bool {
	hasRecords := job.CanRetryDeadLetters() || job.hasExportableDeadLetters()
	return job.IsIncremental() && job.Phase == PhaseDone && hasRecords && job.SupersededBy == 0
}

// hasExportableDeadLetters reports whether the job has bad records that the user can still export.
func (job *Job) hasExportableDeadLetters() bool {
	return job.HasBadRecords() && !job.WereDeadLettersDropped() && !job.IsResultConsumedOnRead()
}

// OmittedRecordsForBookmark describes the records that an incremental job has dead-lettered, for its bookmark. It
// returns nil if there are none, or if the job isn't kept for them.
func (job *Job) OmittedRecordsForBookmark() *workpb.OmittedRecords {
	if !job.IsIncremental() {
		return nil
	}

	omitted := &workpb.OmittedRecords{FailedItemBounds: job.failedItemRangeBounds(), WithinLimit: job.isWithinBadRecordLimit()}
	switch first := job.Stages[1]; {
	case len(omitted.FailedItemBounds) > 0:
		omitted.AllItemsFailed = first.DeadLetteredRanges.PositionCount == first.PositionCount
		omitted.HasUnretriable = job.hasNonItemDeadLetters()
	case job.CanRetryDeadLetters():
		omitted.OnlyTotals = job.DeadLetteredOnlyAggregates()
		omitted.HasUnretriable = !omitted.OnlyTotals && !job.canRetryIncrementally()
	case job.hasExportableDeadLetters():
		omitted.HasUnretriable = true
	default:
		return nil
	}
	return omitted
}

// PreviouslyFailedItemsStart returns the position of the first item that also failed in the previous run. Such items
// come last in the first stage. If there are none, the position is beyond the end of any stage.
func (job *Job) PreviouslyFailedItemsStart(stage int) model.Position {
	failedCount := model.Position(job.Plan.GetBookmark().GetFailedBefore())
	if stage != 1 || failedCount <= 0 {
		return math.MaxInt64
	}
	return max(job.Stages[1].PositionCount-failedCount, 0)
}

// IsExemptFromBadRecordLimit reports whether the items of a dead-lettered range don't count against the limit on bad
// records. That is the case if they also failed in the previous run, or if the range's counters show that their input
// has changed since the job was planned.
func (job *Job) IsExemptFromBadRecordLimit(r model.Range, counters *pb.Counters) bool {
	return r.From >= job.PreviouslyFailedItemsStart(r.Stage) || note.ItemsChanged.FindIn(counters.GetNotes()) != nil
}

// hasDeadLetteredItems reports whether the job's first stage has items, and has dead-lettered something.
func (job *Job) hasDeadLetteredItems() bool {
	return job.Plan.GetBookmark().GetHasItems() && len(job.Stages) > 1 && job.Stages[1].hasDeadLetteredRanges()
}

// failedItemRangeBounds returns the start and the end of each range of failed items, as OmittedRecords.FailedItemBounds
// lists them. It returns nil if a later stage also has dead letters that a retry can recover. A retry always runs all
// dead letters, so the items must then be left to the retry, rather than to the next run.
func (job *Job) failedItemRangeBounds() (bounds []int64) {
	if !job.hasDeadLetteredItems() {
		return nil
	}

	if job.CanRetryDeadLetters() && job.canRetryIncrementally() {
		for n := 2; n < len(job.Stages); n++ {
			if job.Stages[n].hasDeadLetteredRanges() && !job.stageReadsBookmarkAggregates(n) {
				return nil
			}
		}
	}

	for _, x := range job.Stages[1].DeadLetteredRanges.List {
		bounds = append(bounds, int64(x.From), int64(x.To))
	}

	if protocol.TracksItemsByValue(job.Plan.GetBookmark()) {
		return bounds
	}
	return job.fragmentsStartingAt(bounds)
}

// hasNonItemDeadLetters reports whether the job has bad records other than its failed items and rows of aggregates.
func (job *Job) hasNonItemDeadLetters() bool {
	failedItems := job.Stages[1].DeadLetterCounters.GetRecordsSkipped()
	var badRecords int64
	for n := 1; n < len(job.Stages); n++ {
		if !job.stageReadsBookmarkAggregates(n) {
			badRecords += job.Stages[n].CumulativeTotals().Counters.GetRecordsSkipped()
		}
	}
	return badRecords > failedItems && job.hasExportableDeadLetters()
}

// reranFailedItemsOf reports whether the job has rerun the failed items of an earlier job, and these items were the
// earlier job's only dead letters.
func (job *Job) reranFailedItemsOf(earlier *Job) bool {
	bookmark := job.Plan.GetBookmark()
	isNextRun := bookmark.GetTakesFailed() && bookmark.GetMarker().GetId() == earlier.Plan.GetBookmark().GetMarker().GetId()
	return isNextRun && earlier.Phase == PhaseDone && len(earlier.failedItemRangeBounds()) > 0 && !earlier.hasNonItemDeadLetters()
}

// fragmentsStartingAt returns the indexes of the first stage's fragments that begin at the given positions, which
// ascend. It returns nil if a position lies inside a fragment.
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
		for _, job := range slices.Backward(s.jobsByBookmark[settings.Identity.GetBookmarkHash()]) {
			if job.Settings.User == settings.User && !yield(job) {
				return
			}
		}
	}
}

// FindResumableJobForBookmark returns an earlier, unfinished job that should be retried before a new job runs, or nil
// if there is none. The argument holds the new job's settings. Both jobs use the same bookmark.
func (s *State) FindResumableJobForBookmark(settings *facts.JobSettings) *Job {
	for job := range s.JobsUsingBookmark(settings) {
		hasProgress := job.IsResumable && job.HasReusableProgress() && !job.AwaitsUploads
		if hasProgress && job.SupersededBy == 0 && jobspec.ShouldResumeEarlierRun(job.Settings.Identity, settings.Identity) {
			return job
		}
	}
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

// stageReadsBookmarkAggregates reports whether a stage comes after the stages that update the bookmark's aggregates.
// Such a stage gets all aggregates in every run, not only the new rows.
func (job *Job) stageReadsBookmarkAggregates(index int) bool {
	bookmark := job.Plan.Bookmark
	isThisOrLater := func(n uint32) bool { return int(n) >= index }
	return bookmark.GetReplacesResult() && !slices.ContainsFunc(bookmark.ChangeStages, isThisOrLater)
}

// DeadLetteredOnlyAggregates reports whether the records that a done job has dead-lettered are rows of the bookmark's
// aggregates, rather than input records.
func (job *Job) DeadLetteredOnlyAggregates() bool {
	return job.stageReadsBookmarkAggregates(job.firstRetryStage(job.Stages))
}
