package state

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A bad record is one that could not be read, or that made a stage fail. Up to its limit, a job sets such records aside
// as dead letters instead of failing, and its result is then partial.

// BadRecordLimit returns how many bad records the job may dead-letter.
func (job *Job) BadRecordLimit() jobspec.BadRecordLimit {
	return jobspec.BadRecordLimit{MaxRecords: job.Settings.MaxBad.GetMaxRecords(), MaxFraction: job.Settings.MaxBad.GetFraction()}
}

// HasBadRecords reports whether any stage has dead-lettered records.
func (job *Job) HasBadRecords() bool { return job.BadRecordCount() > 0 }

// BadRecordCount returns the number of records that the job has dead-lettered.
func (job *Job) BadRecordCount() (n int64) {
	for _, stage := range job.Stages {
		if stage != nil {
			n += stage.CumulativeTotals().Counters.GetRecordsSkipped()
		}
	}
	return n
}

// HasSkippedInput reports whether the job has skipped input that needs a decision from the user, such as files that
// have changed since the bookmark's last run.
func (job *Job) HasSkippedInput() bool { return job.Plan.GetLeavesInput() && !job.PlanOnly }

// IsResultIncomplete reports whether the job's result lacks more than the bad records that the user has allowed. A job
// without an explicit limit may still dead-letter failed invocations, and a stream any bad record.
func (job *Job) IsResultIncomplete() bool {
	return job.HasSkippedInput() || job.HasBadRecords() && !job.isWithinBadRecordLimit()
}

// isWithinBadRecordLimit reports whether the user has set a limit that allows all bad records of the job. Normally the
// ledger fails a job that exceeds its limit. However, it doesn't count items that also failed in the previous run or a
// stream's late records, and a retry can lower the limit.
func (job *Job) isWithinBadRecordLimit() bool {
	items := float64(job.FragmentCount)
	switch {
	case job.Settings.Limits.GetMaxBad() == nil:
		return false
	case job.Settings.IsStream && job.Stages[1].BadRecordsExemptFromLimit > 0:
		counters := job.Stages[1].Counters
		items = float64(max(counters.GetRecordsIn(), counters.GetRecordsSkipped()))
	case job.BadRecordLimit().MaxFraction > 0 && job.Plan.GetBookmark().GetFailedBefore() == 0:
		return true
	case protocol.TracksItemsByValue(job.Plan.GetBookmark()):
		items = float64(job.Stages[1].PositionCount)
	}
	return uint64(job.BadRecordCount()) <= job.BadRecordLimit().AllowedCount(items)
}

// mayDeadLetter reports whether an unfinished stage may still dead-letter records, which the user could then retry.
func (job *Job) mayDeadLetter() bool {
	scansLater := func(_ int, s *workpb.StagePlan) bool { return model.PositionsIdentifyRecords(s) || s.Replans }
	allowsBad := !job.BadRecordLimit().AllowsNone() || job.ContinuesAfterFailedInvocations() || job.Plan.GetBookmark().GetFailedBefore() > 0
	return allowsBad && !job.IsResultConsumedOnRead() && job.anyIncompleteStage(scansLater)
}

// ContinuesAfterFailedInvocations reports whether the job may dead-letter any number of failed program invocations,
// although it allows no other bad records. This is the case if a stage runs a program (see workpb.Invocations), and the
// user has set no limit on bad records.
func (job *Job) ContinuesAfterFailedInvocations() bool {
	hasInvocations := func(s *workpb.StagePlan) bool { return s.Invocations != nil }
	hasNoLimit := job.BadRecordLimit().AllowsNone() && job.Settings.Limits.GetMaxBad() == nil
	return hasNoLimit && slices.ContainsFunc(job.Plan.GetStages(), hasInvocations)
}

// WereDeadLettersDropped reports whether the job had dead letters, and all of them were dropped.
func (job *Job) WereDeadLettersDropped() bool {
	return job.DeadLetters.PositionCount > 0 && len(job.DeadLetters.DoneRanges.List) == 0
}

// dropDeadLetters forgets all dead letters. Their positions are not reused, because some of the letters may still be
// on their way to the store.
func (job *Job) dropDeadLetters() error {
	n := job.DeadLetters.PositionCount
	job.DeadLetters = Stage{PositionCount: n, DonePrefixEnd: n}
	job.FailedRecordDeadLetters = batching.PositionSet{}
	job.RetriedDeadLetters = batching.PositionSet{}
	job.FailedRetryProgress = nil

	if job.Phase.HasEnded() && !job.IsResumable && job.Plan != nil {
		for i, stage := range job.Stages {
			stage.DeadLetteredRanges = batching.PositionSet{}
			stage.PastIterationRoundTotals.DeadLetterCounters = nil
			if !job.KeepsOutputsForClient(i) || job.Phase != PhaseDone {
				stage.dropOutputs()
			}
		}
		job.setPlan(job.Plan) // trims the plan, because the job can't run again
	}
	return nil
}
