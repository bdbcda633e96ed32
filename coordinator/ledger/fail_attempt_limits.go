package ledger

import (
	"math"

	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

const (
	// defaultAttemptsPerBatch applies if the job doesn't set max_attempts.
	defaultAttemptsPerBatch = 4

	// minCommitAttempts and minMoveFilesAttempts are the minimum numbers of attempts for the two steps of a commit. The
	// second step moves the files into place. It is retried for minutes, because giving up could leave the old output
	// partly deleted.
	minCommitAttempts    = 4
	minMoveFilesAttempts = 20

	// maxTimedOutPlanAttempts is the number of attempts allowed for planning after it has timed out.
	maxTimedOutPlanAttempts = 2

	// freshAttemptsPerSplitPart is how many attempts each part of a split batch gets beyond the failures that it
	// inherits, because another part may have caused those failures.
	freshAttemptsPerSplitPart = 2

	unlimitedAttempts = math.MaxUint32
)

// attemptsPerBatch returns how many attempts each batch of the stage is allowed.
func (s *stage) attemptsPerBatch() uint32 {
	if configured := s.configuredMaxAttempts(); configured > 0 {
		return configured
	}
	return defaultAttemptsPerBatch
}

// attemptLimit holds the limits on a batch's failures.
type attemptLimit struct {
	maxAttempts            uint32 // the number of attempts that the batch may use
	retriesPermanentErrors bool   // retry even after a failure that is certain to repeat
}

// attemptLimitFor returns the limits on a batch's failures, which depend on its kind of work. The first matching case
// wins.
func (l *Ledger) attemptLimitFor(batch *batch) attemptLimit {
	stage := batch.stage
	failure := batch.failure()
	stageLimit := stage.attemptsPerBatch()
	batchLimit := max(stageLimit, failure.InheritedAttempts+min(stageLimit, freshAttemptsPerSplitPart))
	startsStream := stage.role == rolePlanStream && !stage.job.PlanOnly
	runsStream := stage.role == roleStream && batch.processesRecords()
	hasDefaultLimit := stage.job.Settings.MaxAttempts == 0
	exceedsWholeWorker := failure.LastError.Class == model.ClassKilledMemory && failure.NeedsAllSlots

	switch {
	case stage.job.isMovingOutputIntoPlace():
		return attemptLimit{maxAttempts: max(stageLimit, minMoveFilesAttempts), retriesPermanentErrors: true}
	case stage.commitsOutput():
		return attemptLimit{maxAttempts: max(stageLimit, minCommitAttempts), retriesPermanentErrors: true}
	case batch.kind == model.KindPlan && failure.LastError.Class == model.ClassKilledTime:
		return attemptLimit{maxAttempts: maxTimedOutPlanAttempts}
	case model.IsBisectOrDeadLetterLease(batch.kind):
		// Retry even if the last error is permanent, because it comes from processing the batch and not from this search.
		return attemptLimit{maxAttempts: stageLimit, retriesPermanentErrors: true}
	case hasDefaultLimit && startsStream && failure.LastError.Class == model.ClassUnavailable:
		// The stream can't start because its output is unavailable. Keep trying until the outage ends.
		return attemptLimit{maxAttempts: unlimitedAttempts}
	case hasDefaultLimit && runsStream && !exceedsWholeWorker:
		// A running stream must survive an outage too. However, waiting doesn't cure a lack of memory.
		return attemptLimit{maxAttempts: unlimitedAttempts}
	}
	return attemptLimit{maxAttempts: batchLimit}
}

// isOutOfAttempts reports whether a batch has no attempt left, or a retry would be useless.
func (l *Ledger) isOutOfAttempts(batch *batch) bool {
	limit := l.attemptLimitFor(batch)
	policy := verdict.PolicyByClass[batch.failure().LastError.Class]
	isRetryUseless := policy.IsDeterministic && !limit.retriesPermanentErrors
	return batch.attemptsUsed() >= limit.maxAttempts || isRetryUseless
}

// exceedsRetryBudget reports whether the job has exceeded its retry budget.
func (j *job) exceedsRetryBudget() bool {
	budget := j.Settings.Limits.GetRetryBudget()
	return budget > 0 && uint64(j.RetriedAttempts-j.RetriedAttemptsAtJobRetry) > budget
}
