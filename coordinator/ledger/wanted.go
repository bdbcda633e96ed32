package ledger

import (
	"math"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

const (
	// defaultFinish is the target duration of a job without FinishBy.
	defaultFinish = 10 * time.Minute
	// minFinish is the shortest time that is planned for, because new workers need time to start.
	minFinish = time.Minute
	// minRequestedFinish replaces minFinish for a job with FinishBy.
	minRequestedFinish = 10 * time.Second
	// reserveDivisor keeps a tenth of the time for failures and the last batches.
	reserveDivisor = 10
)

// Wanted returns how many slots the cluster needs to finish every job in time. A job needs its
// remaining work, at the rate of one busy slot, divided by its remaining time. Rates that exclude
// idle time converge in few steps (V. Kalavri et al., Three steps is all you need, OSDI 2018).
func (l *Ledger) Wanted(at plan.Time) int {
	sum, users := 0.0, make(map[*user]float64)
	for _, sj := range l.state.Jobs {
		j := l.jobs[sj.ID]
		if j == nil {
			continue
		}
		wants := l.wants(j, max(at, l.now))
		if most := j.user.quota; most > 0 {
			wants = min(wants, float64(most)-users[j.user])
		}
		users[j.user] += wants
		sum += wants
	}
	return int(math.Ceil(sum - 1e-9))
}

// wants returns how many slots a job needs. It is 0 if more workers of the present kinds would not
// help.
func (l *Ledger) wants(j *job, at plan.Time) float64 {
	heldBack := j.Uploading || j.Paused || at < j.Submitted.Add(j.Settings.Delay.AsDuration())
	needsOtherKind := !j.work.group.hadMember && l.fleet.Attached() > 0
	if heldBack || needsOtherKind {
		return 0
	}
	least := minFinish
	if j.Settings.FinishBy > 0 {
		least = minRequestedFinish
	}
	slots := j.work.wants(l.finishBy(j).Sub(at), least)
	if most := j.work.mostSlots(); most > 0 {
		slots = min(slots, float64(most))
	}
	return slots
}

// secondsLeft estimates the slot time that the job still needs, or 0 while it is unknown.
func (k *work) secondsLeft() float64 {
	done, total := k.job.Progress()
	var spent time.Duration
	for n, g := range k.job.Stages {
		if s := k.job.StagePlan(n); plan.HasRecords(s) || plan.Partitioned(s) {
			spent += g.Elapsed
		}
	}
	switch g := k.durable; {
	case spent > 0 && done > 0:
		return float64(total-done) / (float64(done) / spent.Seconds())
	case k.pace.mean > 0:
		return float64(g.Width-g.Done.Size) / k.pace.mean
	}
	return 0
}

// wants returns how many slots a job needs to finish within a time, or within least if that is
// longer. It is at least 1, and exactly 1 while the pace is unknown.
func (k *work) wants(within, least time.Duration) float64 {
	if k.plan == nil || k.isSerial() {
		return 1
	}
	left := k.secondsLeft()
	if within < least { // new workers would come too late, and the present ones are still needed
		return max(left/least.Seconds(), min(left, float64(k.job.leases)), 1)
	}
	return max(left/within.Seconds(), 1)
}

// finishBy is the job's target time, less the reserve.
func (l *Ledger) finishBy(j *job) plan.Time {
	has := defaultFinish
	if by := plan.Time(j.Settings.FinishBy); by > 0 {
		has = by.Sub(j.Began().Add(l.state.Skew))
	}
	return j.Began().Add(has - has/reserveDivisor)
}
