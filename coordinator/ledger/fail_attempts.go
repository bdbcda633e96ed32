package ledger

import (
	"math"

	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// attempts returns how many attempts each batch of the stage is allowed.
func (s *stage) attempts() uint32 {
	if most := s.maxAttempts(); most > 0 {
		return most
	}
	return 4
}

// leastCommits and leastPlacings are the minimum numbers of attempts for the two steps of a commit. The second
// step moves the files into place. It is retried for minutes, because giving up could leave the old output partly
// deleted.
const leastCommits, leastPlacings = 4, 20

// timedPlans is the number of attempts allowed for planning after it has timed out.
const timedPlans = 2

// partAttempts is how many fresh attempts each part of a split batch gets. The failures that a part inherits may
// have been caused by another part.
const partAttempts = 2

// unlimited stands for no limit on a batch's attempts.
const unlimited = math.MaxUint32

// allowance holds the limits on a batch's failures.
type allowance struct {
	attempts uint32 // the most attempts that the batch may use
	insists  bool   // retry even after a failure that is certain to repeat
}

// allowanceOf returns the limits on a batch's failures, which depend on its kind of work. The first matching case
// wins.
func (l *Ledger) allowanceOf(batch *batch) allowance {
	stage := batch.stage
	usual := batch.stage.attempts()
	own := max(usual, batch.inherited+min(usual, partAttempts))
	startsStream := stage.role == rolePlanStream && !stage.job.PlanOnly
	switch {
	case stage.job.placing():
		return allowance{attempts: max(usual, leastPlacings), insists: true}
	case stage.commits():
		return allowance{attempts: max(usual, leastCommits), insists: true}
	case batch.kind == model.KindPlan && batch.lastErr.class == model.ClassKilledTime:
		return allowance{attempts: timedPlans}
	// Retry whatever lastErr says. That error comes from processing the batch, not from this search for the bad
	// record.
	case model.IsBadRecordSearch(batch.kind):
		return allowance{attempts: usual, insists: true}
	// The stream can't start because its output is unavailable. Keep trying until the outage ends.
	case startsStream && batch.lastErr.class == model.ClassUnavailable && stage.job.Settings.MaxAttempts == 0:
		return allowance{attempts: unlimited}
	// By default, a stream has unlimited attempts, so that it survives an outage.
	case batch.ofRecords() && stage.role == roleStream && stage.job.Settings.MaxAttempts == 0:
		return allowance{attempts: unlimited}
	}
	return allowance{attempts: own}
}

// exhausted reports whether a batch has no attempt left, or a retry would be useless.
func (l *Ledger) exhausted(batch *batch) bool {
	may := l.allowanceOf(batch)
	last := verdict.PolicyByClass[batch.lastErr.class]
	useless := last.IsDeterministic && !may.insists
	return batch.spent >= may.attempts || useless
}

// overBudget reports whether the job has exceeded its retry budget.
func (j *job) overBudget() bool {
	return j.Settings.Limits.GetRetryBudget() > 0 && uint64(j.RetriedAttempts-j.RetriesBeforeReopen) > j.Settings.Limits.GetRetryBudget()
}
