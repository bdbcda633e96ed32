package ledger

import (
	"container/heap"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// timer calls a function at a given time. Timers can't be cancelled, so the function checks whether it is still
// needed.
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

// nextFireTime returns the time of the earliest timer.
func (t *timerHeap) nextFireTime() model.Time {
	if len(t.items) == 0 {
		return model.Never
	}
	return t.items[0].firesAt
}

func (t *timerHeap) add(x timer) {
	if x.firesAt != model.Never {
		t.lastSeq++
		x.seq = t.lastSeq
		heap.Push(t, x)
	}
}

// fireTimers runs the timers that are due.
func (l *Ledger) fireTimers() {
	for l.timers.nextFireTime() <= l.now {
		if x := heap.Pop(&l.timers).(timer); !l.isTimerOrphaned(x) {
			x.callback()
		}
	}
}

// isTimerOrphaned reports whether a timer's job has ended.
func (l *Ledger) isTimerOrphaned(x timer) bool { return x.job != 0 && l.liveJobs[x.job] == nil }

// setTimer sets a timer. The callback runs in the first step at or after the given time, before that step's event
// is handled.
func (l *Ledger) setTimer(when model.Time, callback func()) {
	l.timers.add(timer{firesAt: when, callback: callback})
}

// setJobTimer is like schedule, but the callback gets the job, and is skipped if the job has ended by then. The
// timer holds only the job's ID, so it doesn't keep the job in memory.
func (l *Ledger) setJobTimer(job *job, when model.Time, callback func(*job)) {
	id := job.ID
	l.timers.add(timer{firesAt: when, job: id, callback: func() { callback(l.liveJobs[id]) }})
}

// scheduleTick requests a step at the given time.
func (l *Ledger) scheduleTick(when model.Time) { l.setTimer(when, func() {}) }

// maybeSweepOrphanedTimers is called when a job ends. Occasionally it removes all timers of ended jobs, because such timers may
// not be due for years.
func (l *Ledger) maybeSweepOrphanedTimers() {
	// A sweep visits every timer, so wait until its cost is at most this many timers per ended job.
	const timersPerJob = 8
	t := &l.timers
	t.jobsEndedSinceSweep++
	if t.jobsEndedSinceSweep*timersPerJob < len(t.items) {
		return
	}
	t.jobsEndedSinceSweep = 0
	t.items = slices.DeleteFunc(t.items, l.isTimerOrphaned)
	heap.Init(t)
}
