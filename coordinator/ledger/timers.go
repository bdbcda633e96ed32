package ledger

import (
	"container/heap"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// timer calls a function at a given time. Timers can't be cancelled, so the function checks whether it is still
// needed.
type timer struct {
	at  model.Time
	seq uint64      // orders timers with the same time
	job model.JobID // if not 0, the timer fires only while this job is live
	do  func()
}

func (a timer) before(b timer) bool { return a.at < b.at || a.at == b.at && a.seq < b.seq }

// timers is a heap of timers, the earliest first.
type timers struct {
	heapOf[timer]
	seq   uint64
	ended int // the number of jobs that have ended since the last sweep
}

// next returns the time of the earliest timer.
func (t *timers) next() model.Time {
	if len(t.list) == 0 {
		return model.Never
	}
	return t.list[0].at
}

func (t *timers) add(x timer) {
	if x.at != model.Never {
		t.seq++
		x.seq = t.seq
		heap.Push(t, x)
	}
}

// fireTimers runs the timers that are due.
func (l *Ledger) fireTimers() {
	for l.timers.next() <= l.now {
		if x := heap.Pop(&l.timers).(timer); !l.orphaned(x) {
			x.do()
		}
	}
}

// orphaned reports whether a timer's job has ended.
func (l *Ledger) orphaned(x timer) bool { return x.job != 0 && l.jobs[x.job] == nil }

// schedule sets a timer. The callback runs in the first step at or after the given time, before that step's event
// is handled.
func (l *Ledger) schedule(when model.Time, do func()) { l.timers.add(timer{at: when, do: do}) }

// scheduleJob is like schedule, but the callback gets the job, and is skipped if the job has ended by then. The
// timer holds only the job's ID, so it doesn't keep the job in memory.
func (l *Ledger) scheduleJob(job *job, when model.Time, do func(*job)) {
	id := job.ID
	l.timers.add(timer{at: when, job: id, do: func() { do(l.jobs[id]) }})
}

// tickAt requests a step at the given time.
func (l *Ledger) tickAt(when model.Time) { l.schedule(when, func() {}) }

// sweepTimers is called when a job ends. Occasionally it removes all timers of ended jobs, because such timers may
// not be due for years.
func (l *Ledger) sweepTimers() {
	// A sweep visits every timer, so wait until its cost is at most this many timers per ended job.
	const timersPerJob = 8
	t := &l.timers
	t.ended++
	if t.ended*timersPerJob < len(t.list) {
		return
	}
	t.ended = 0
	t.list = slices.DeleteFunc(t.list, l.orphaned)
	heap.Init(t)
}
