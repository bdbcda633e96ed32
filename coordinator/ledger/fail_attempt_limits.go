package ledger

import (
	"math"

	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// attemptsPerBatch returns how many attempts each batch of the stage is allowed.
func (s *stage) attemptsPerBatch() uint32 {
	if configured := s.configuredMaxAttempts(); configured > 0 {
		return configured
	}
	return 4
}

// minCommitAttempts and minMoveFilesAttempts are the minimum numbers of attempts for the two steps of a commit. The second
// step moves the files into place. It is retried for minutes, because giving up could leave the old output partly
// deleted.
const minCommitAttempts, minMoveFilesAttempts = 4, 20

// maxTimedOutPlanAttempts is the number of attempts allowed for planning after it has timed out.
const maxTimedOutPlanAttempts = 2

// freshAttemptsPerSplitPart is how many fresh attempts each part of a split batch gets. The failures that a part inherits may
// have been caused by another part.
const freshAttemptsPerSplitPart = 2

// unlimitedAttempts stands for no limit on a batch's attempts.
const unlimitedAttempts = math.MaxUint32

// attemptLimit holds the limits on a batch's failures.
type attemptLimit struct {
	maxAttempts            uint32 // the most attempts that the batch may use
	retriesPermanentErrors bool   // retry even after a failure that is certain to repeat
}

// attemptLimitFor returns the limits on a batch's failures, which depend on its kind of work. The first matching case
// wins.
func (l *Ledger) attemptLimitFor(batch *batch) attemptLimit {
	stage := batch.stage
	stageLimit := batch.stage.attemptsPerBatch()
	batchLimit := max(stageLimit, batch.inheritedAttempts+min(stageLimit, freshAttemptsPerSplitPart))
	startsStream := stage.role == rolePlanStream && !stage.job.PlanOnly
	switch {
	case stage.job.isMovingFiles():
		return attemptLimit{maxAttempts: max(stageLimit, minMoveFilesAttempts), retriesPermanentErrors: true}
	case stage.commitsOutput():
		return attemptLimit{maxAttempts: max(stageLimit, minCommitAttempts), retriesPermanentErrors: true}
	case batch.kind == model.KindPlan && batch.lastErr.class == model.ClassKilledTime:
		return attemptLimit{maxAttempts: maxTimedOutPlanAttempts}
	// Retry whatever lastErr says. That error comes from processing the batch, not from this search for the bad
	// record.
	case model.IsBadRecordSearch(batch.kind):
		return attemptLimit{maxAttempts: stageLimit, retriesPermanentErrors: true}
	// The stream can't start because its output is unavailable. Keep trying until the outage ends.
	case startsStream && batch.lastErr.class == model.ClassUnavailable && stage.job.Settings.MaxAttempts == 0:
		return attemptLimit{maxAttempts: unlimitedAttempts}
	// By default, a stream has unlimited attempts, so that it survives an outage.
	case batch.processesRecords() && stage.role == roleStream && stage.job.Settings.MaxAttempts == 0:
		return attemptLimit{maxAttempts: unlimitedAttempts}
	}
	return attemptLimit{maxAttempts: batchLimit}
}

// isOutOfAttempts reports whether a batch has no attempt left, or a retry would be useless.
func (l *Ledger) isOutOfAttempts(batch *batch) bool {
	limit := l.attemptLimitFor(batch)
	policy := verdict.PolicyByClass[batch.lastErr.class]
	useless := policy.IsDeterministic && !limit.retriesPermanentErrors
	return batch.attemptsUsed >= limit.maxAttempts || useless
}

// exceedsRetryBudget reports whether the job has exceeded its retry budget.
func (j *job) exceedsRetryBudget() bool {
	return j.Settings.Limits.GetRetryBudget() > 0 && uint64(j.RetriedAttempts-j.RetriesBeforeReopen) > j.Settings.Limits.GetRetryBudget()
}
