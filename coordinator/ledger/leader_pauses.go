package ledger

import (
	"cmp"
	"slices"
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

// pauseHistory records the leader's recent pauses.
type pauseHistory struct {
	recent     []leaderPause // the oldest first
	total      time.Duration // the length of all pauses in this term
	isWatching bool          // watchForPauses has set a timer
}

type leaderPause struct {
	endedAt     model.Time
	totalBefore time.Duration // the length of all earlier pauses
}

// recordPauseIfLate records a pause if a step at the given time is late. It must be called before l.now advances.
func (l *Ledger) recordPauseIfLate(at model.Time) {
	dueAt := max(l.timers.nextFireTime(), l.now) // a timer may be set in the past
	if l.cfg.LeaderFreezeThreshold == 0 || at.Sub(dueAt) <= l.cfg.LeaderFreezeThreshold {
		return
	}

	h := &l.pauses
	if len(h.recent) == maxRememberedPauses {
		h.recent = h.recent[1:]
	}
	h.recent = append(h.recent, leaderPause{endedAt: at, totalBefore: h.total})
	h.total += at.Sub(l.now)
	if !h.isWatching {
		l.setTimer(at, l.watchForPauses)
	}
}

// watchForPauses requests frequent steps, until the leader has run for one lease duration without a pause.
func (l *Ledger) watchForPauses() {
	h, duration := &l.pauses, l.cfg.Fleet.LeaseDuration
	h.isWatching = l.now.Sub(h.recent[len(h.recent)-1].endedAt) < duration
	if h.isWatching {
		l.setTimer(l.now.Add(max(duration/stepsPerLeaseAfterPause, time.Millisecond)), l.watchForPauses)
	}
}

// pausedSince returns how long the leader has been paused since the step at the given time.
func (l *Ledger) pausedSince(at model.Time) time.Duration {
	h := &l.pauses
	i, _ := slices.BinarySearchFunc(h.recent, at+1, func(p leaderPause, t model.Time) int { return cmp.Compare(p.endedAt, t) })
	if i == len(h.recent) {
		return 0
	}
	return h.total - h.recent[i].totalBefore
}

// unpausedTimeSince returns how long the leader has run since the step at the given time.
func (l *Ledger) unpausedTimeSince(at model.Time) time.Duration {
	return l.now.Sub(at) - l.pausedSince(at)
}
