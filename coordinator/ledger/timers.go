package ledger

import (
	"container/heap"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// The ledger has no clock, so its timers are only entries in a heap. Each Step first runs the timers that are due, and
// finally returns the time of the earliest remaining timer, by which the shell must call Step again.

// timer calls a function at a given time. Timers can't be cancelled, so the function checks whether it is still needed.
type timer struct {
	firesAt  model.Time
	seq      uint64      // orders timers with the same time
	job      model.JobID // if not 0, the timer fires only while this job is live
	callback func()
}

func (a timer) firesBefore(b timer) bool {
	return a.firesAt < b.firesAt || a.firesAt == b.firesAt && a.seq < b.seq
}

// timerHeap is a heap of timers, the earliest first.
type timerHeap struct {
	sliceHeap[timer]
	lastSeq             uint64
	jobsEndedSinceSweep int // the number of jobs that have ended since the last sweep
}

func (h *timerHeap) nextFireTime() model.Time {
	if len(h.items) == 0 {
		return model.Never
	}
	return h.items[0].firesAt
}

// add inserts a timer, unless it would never fire.
func (h *timerHeap) add(t timer) {
	if t.firesAt != model.Never {
		h.lastSeq++
		t.seq = h.lastSeq
		heap.Push(h, t)
	}
}

// fireTimers runs the timers that are due.
func (l *Ledger) fireTimers() {
	for l.timers.nextFireTime() <= l.now {
		due := heap.Pop(&l.timers).(timer)
		if !l.isTimerOrphaned(due) {
			due.callback()
		}
	}
}

// isTimerOrphaned reports whether a timer's job has ended.
func (l *Ledger) isTimerOrphaned(t timer) bool { return t.job != 0 && l.liveJobs[t.job] == nil }

// setTimer sets a timer. The callback runs in the first step at or after the given time, before that step's event
// is handled.
func (l *Ledger) setTimer(when model.Time, callback func()) {
	l.timers.add(timer{firesAt: when, callback: callback})
}

// setJobTimer is like setTimer, but the callback gets the job, and is skipped if the job has ended by then. The
// timer holds only the job's ID, so it doesn't keep the job in memory.
func (l *Ledger) setJobTimer(job *job, when model.Time, callback func(*job)) {
	id := job.ID
	l.timers.add(timer{firesAt: when, job: id, callback: func() { callback(l.liveJobs[id]) }})
}

// scheduleTick requests a step at the given time.
func (l *Ledger) scheduleTick(when model.Time) { l.setTimer(when, func() {}) }

// maybeSweepOrphanedTimers is called when a job ends. Occasionally it removes all timers of ended jobs, because such
// timers may not be due for years.
func (l *Ledger) maybeSweepOrphanedTimers() {
	// A sweep visits every timer, so wait until its cost is at most this many timers per ended job.
	const timersPerJob = 8
	h := &l.timers
	h.jobsEndedSinceSweep++
	if h.jobsEndedSinceSweep*timersPerJob < len(h.items) {
		return
	}
	h.jobsEndedSinceSweep = 0
	h.items = slices.DeleteFunc(h.items, l.isTimerOrphaned)
	heap.Init(h)
}
