package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// The leader's process can be paused, for example by a throttled container or a migrating virtual machine. It reads no
// messages meanwhile, so every deadline for a worker's message is extended by the pauses since the wait began. A long
// freeze therefore costs a healthy worker no lease, while a leader that stutters still expires a silent worker's leases.
//
// The ledger notices a pause only as a step that is late for its timer, and can't tell when the pause began. It counts
// the whole time since the previous step, because the lateness alone may be too little: if the timer was a lease's
// expiry, the lease would still expire before the waiting heartbeats are read. However, the time since the previous
// step may also include seconds in which the leader was merely idle. So that this error can't add up, the ledger asks
// for frequent steps after a pause, and measures the following pauses precisely.

const (
	// stepsPerLeaseAfterPause is how many steps the ledger requests during the lease duration that follows a pause.
	stepsPerLeaseAfterPause = 50
	// maxRememberedPauses limits how many pauses can extend one deadline.
	maxRememberedPauses = 256
)

type leaderPause struct {
	endedAt model.Time
	length  time.Duration
}

// recordPauseIfLate records a pause if a step at the given time is late. It must be called before l.now advances.
func (l *Ledger) recordPauseIfLate(at model.Time) {
	dueAt := max(l.timers.nextFireTime(), l.now) // a timer may be set in the past
	if l.cfg.LeaderFreezeThreshold == 0 || at.Sub(dueAt) <= l.cfg.LeaderFreezeThreshold {
		return
	}

	kept := l.pauses[max(len(l.pauses)+1-maxRememberedPauses, 0):]
	l.pauses = append(kept, leaderPause{endedAt: at, length: at.Sub(l.now)})
	l.setTimer(at, func() { l.watchForPauses(at) })
	l.recordLeaderFreeze(at.Sub(l.now))
}

// watchForPauses requests frequent steps for one lease duration after a pause, or until the next pause takes over.
func (l *Ledger) watchForPauses(resumedAt model.Time) {
	duration := l.cfg.Fleet.LeaseDuration
	if resumedAt == l.pauses[len(l.pauses)-1].endedAt && l.now.Sub(resumedAt) < duration {
		l.setTimer(l.now.Add(max(duration/stepsPerLeaseAfterPause, time.Millisecond)), func() { l.watchForPauses(resumedAt) })
	}
}

// pausedSince returns how long the leader has been paused since the step at the given time.
func (l *Ledger) pausedSince(at model.Time) (total time.Duration) {
	for i := len(l.pauses) - 1; i >= 0 && l.pauses[i].endedAt > at; i-- {
		total += l.pauses[i].length
	}
	return total
}

// unpausedTimeSince returns how long the leader has run since the step at the given time.
func (l *Ledger) unpausedTimeSince(at model.Time) time.Duration {
	return l.now.Sub(at) - l.pausedSince(at)
}
