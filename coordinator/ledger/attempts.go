package ledger

import (
	"math"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// attempts returns how many attempts each batch of the stage is allowed.
func (k *work) attempts() uint32 {
	if most := k.maxAttempts(); most > 0 {
		return most
	}
	return 4
}

// lostStreams is how many times in a row a stream's worker must be lost before the stream fails. It exceeds
// MaxLost because a stream runs much longer than a batch.
const lostStreams = 10

// leastCommits and leastPlacings are the minimum attempts of the two commit steps. Moving files
// into place is retried for minutes, because the old output may be partly gone.
const leastCommits, leastPlacings = 4, 20

// timedPlans is the number of attempts allowed for planning after it has timed out.
const timedPlans = 2

// partAttempts is how many fresh attempts each part of a split batch gets. The failures that a part inherits may
// have been caused by another part.
const partAttempts = 2

// unlimited is a number of attempts or losses that no batch reaches.
const unlimited = math.MaxUint32

// allowance is how often a task may fail.
type allowance struct {
	attempts uint32 // the most attempts that the task may use
	losses   uint32 // how often in a row the task's worker may be lost
	insists  bool   // retry even after a failure that is certain to repeat
}

// allowanceOf returns the allowance for the task's kind of work. The first case that applies decides.
func (l *Ledger) allowanceOf(t *task) allowance {
	k, usual := t.work, t.work.attempts()
	own := max(usual, t.inherited+min(usual, partAttempts))
	startsStream := k.role == rolePlanStream && !k.job.PlanOnly
	switch {
	case k.job.placing():
		return allowance{attempts: max(usual, leastPlacings), losses: unlimited, insists: true}
	case k.commits():
		return allowance{attempts: max(usual, leastCommits), losses: unlimited, insists: true}
	case t.kind == plan.KindPlan && t.lastErr.class == plan.ClassKilledTime:
		return allowance{attempts: timedPlans, losses: unlimited}
	case plan.SearchesBadRecord(t.kind): // ignore lastErr: it is from processing, not from this search
		return allowance{attempts: usual, losses: unlimited, insists: true}
	case startsStream && t.lastErr.class == plan.ClassUnavailable && k.job.Settings.MaxAttempts == 0: // the stream's output is down
		return allowance{attempts: unlimited, losses: unlimited}
	case !t.ofRecords():
		return allowance{attempts: own, losses: unlimited}
	case k.role == roleStream && k.job.Settings.MaxAttempts == 0: // a stream waits out an outage
		return allowance{attempts: unlimited, losses: lostStreams - 1}
	}
	return allowance{attempts: own, losses: l.cfg.MaxLost} // more losses suggest that the batch kills workers
}

// exhausted reports whether a batch has no attempt left, or a retry would be useless.
func (l *Ledger) exhausted(t *task) bool {
	may, last := l.allowanceOf(t), failures[t.lastErr.class]
	useless := last.certain && !may.insists
	crashesWorkers := last.free && t.lost > may.losses
	return t.spent >= may.attempts || useless || crashesWorkers
}

// overBudget reports whether the job has exceeded its retry budget.
func (j *job) overBudget() bool {
	return j.Settings.Limits.GetRetryBudget() > 0 && uint64(j.Retries-j.EarlierRetries) > j.Settings.Limits.GetRetryBudget()
}
