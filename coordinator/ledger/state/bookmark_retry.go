package state

import (
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When a done incremental job is retried, it must produce rows only for the records that were dead-lettered, because
// its other rows are already in the output. So each stage that has dead-lettered records forgets its earlier outputs,
// and the later stages read only the new outputs. This file decides whether a job's plan allows such a retry.

// IsRetryingIncrementally reports whether a done incremental job is retrying its dead-lettered records, and adding
// their rows to the output.
func (job *Job) IsRetryingIncrementally() bool {
	return job.IsIncremental() && job.ProgressBeforeRetry != nil
}

// NeedsFullOutputRebuild reports whether the job's output can be completed only by building it again. This is the case
// if the job has dead-lettered records, and neither a retry nor a later run can add their rows.
func (job *Job) NeedsFullOutputRebuild() bool {
	return job.RetainsIncrementalDeadLetters() && job.CanRetryDeadLetters() &&
		!job.canRetryIncrementally() && !job.DeadLetteredOnlyAggregates()
}

// canRetryIncrementally reports whether a retry of this done job can add the rows of its dead-lettered records.
func (job *Job) canRetryIncrementally() bool {
	retryStart := job.firstRetryStage(job.Stages)
	for n := 1; n < len(job.Stages); n++ {
		rerunsDeadLetters := job.rerunsOnlyDeadLetteredRanges(n, retryStart)
		isReplanned := job.Plan.Original != nil && n > job.firstReplanOrLoopStage()
		losesRecords := job.Stages[n].hasDeadLetteredRanges() && !rerunsDeadLetters && !job.stageReadsBookmarkAggregates(n)
		rereadsAll := rerunsDeadLetters && isReplanned
		endsRound := model.RepeatStep(job.StagePlan(n)) != nil
		if losesRecords || rereadsAll || endsRound {
			return false
		}
	}

	if retryStart == 1 {
		return true
	}
	return job.allInputFlowsThrough(retryStart) && !job.stageReadsBookmarkAggregates(retryStart)
}

// rerunsOnlyDeadLetteredRanges reports whether a retry of an incremental job runs only the ranges of a stage that were
// dead-lettered, instead of the whole stage. retryStart is the result of firstRetryStage.
func (job *Job) rerunsOnlyDeadLetteredRanges(index, retryStart int) bool {
	if job.IsPipelineConsumer(index) && index > retryStart {
		return job.rerunsOnlyDeadLetteredRanges(index-1, retryStart)
	}
	if retryStart > 1 {
		// An earlier stage that changes the bookmark also counts, so that its old changes are not committed a
		// second time.
		return index == retryStart || index < retryStart && job.stageChangesBookmark(index)
	}
	return scansJobSource(job.StagePlan(index))
}

func scansJobSource(s *workpb.StagePlan) bool {
	return model.IsScanStage(s) && s.Scan.GetTable().GetName() == ""
}

// allInputFlowsThrough reports whether the source's records can reach the later stages only through the given stage.
func (job *Job) allInputFlowsThrough(index int) bool {
	bypasses := make([]bool, len(job.Stages)) // by stage: source records can reach it without passing the given stage
	for n := 1; n < len(job.Stages); n++ {
		hasInput := scansJobSource(job.StagePlan(n)) || job.stageReadsAny(n, func(from int) bool { return bypasses[from] })
		bypasses[n] = hasInput && !job.rerunsOnlyDeadLetteredRanges(n, index)
		if bypasses[n] && n > index {
			return false
		}
	}
	return true
}

// copyForIncrementalRetry returns a copy of a complete stage, prepared for a retry. The copy has no outputs, and all of
// its ranges are done except those that were dead-lettered.
func (stage *Stage) copyForIncrementalRetry() *Stage {
	var succeeded batching.PositionSet
	succeeded.Add(0, stage.PositionCount)
	for _, x := range stage.DeadLetteredRanges.List {
		succeeded.Subtract(x.From, x.To)
	}

	// Rebuild DoneRanges from scratch, because its ranges may have been merged with ranges that were dead-lettered.
	bare := *stage
	bare.DoneRanges = batching.Spans[*workpb.Output]{}
	bare.OutputsDropped = false
	for _, x := range succeeded.List {
		bare.DoneRanges.Insert(x.From, x.To, nil)
	}
	return bare.copyForDeadLetterRetry(omitOutputs)
}
