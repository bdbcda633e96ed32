package ledger

import (
	"math"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

const (
	// usualEnd is how long after its submission a job should be done that does not say.
	usualEnd = 10 * time.Minute
	// leastEnd is how soon jobs are to be done that are late: workers need time to come.
	leastEnd = time.Minute
	// leastAsked is how soon, where somebody said when.
	leastAsked = 10 * time.Second
	// inReserve is which part of the time is left for what goes wrong, and for the last
	// batches: a tenth.
	inReserve = 10
)

// Wanted returns how many slots the fleet should have, so that every job is done when it is
// to be: what is left of it by the rate of one slot that is busy, over the time that is left.
// (Rates of useful time alone lead there in few steps, without swinging: V. Kalavri et al.,
// Three steps is all you need, OSDI 2018.)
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

// wants returns how many slots a job should have: none, where more workers like those that are
// here would not help.
func (l *Ledger) wants(j *job, at plan.Time) float64 {
	if j.Uploading || j.Paused || at < j.Submitted.Add(j.Settings.Delay) || !j.work.pool.hadMember && l.fleet.Attached() > 0 {
		return 0
	}
	least := leastEnd
	if j.Settings.FinishBy > 0 {
		least = leastAsked
	}
	slots := j.work.wants(j.finishBy().Sub(at), least)
	if most := j.Settings.MaxConcurrency; most > 0 {
		slots = min(slots, float64(most))
	}
	return slots
}

// wants returns how many slots a stage should have that is to be done in a time, or in the
// least one if that is over: one at least, and while nobody knows how fast it is.
func (k *work) wants(within, least time.Duration) float64 {
	rate, g := k.pace.mean, k.durable // positions that a slot does in a second
	if g.Elapsed > 0 {
		rate = float64(g.Done.Size) / g.Elapsed.Seconds()
	}
	if k.stage != 1 || k.isSerial() || rate == 0 {
		return 1
	}
	left := float64(g.Width-g.Done.Size) / rate
	if within < least { // more would come too late, and what it has is still needed
		return max(left/least.Seconds(), min(left, float64(k.job.leases)), 1)
	}
	return max(left/within.Seconds(), 1)
}

// finishBy is when a job should be done, some of its time before it is to be.
func (j *job) finishBy() plan.Time {
	has := usualEnd
	if by := j.Settings.FinishBy; by > 0 {
		has = by.Sub(j.Began())
	}
	return j.Began().Add(has - has/inReserve)
}
