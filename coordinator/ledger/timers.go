package ledger

import (
	"container/heap"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// timer is an event that is due at a time. Its handler checks whether it still applies.
type timer struct {
	at    plan.Time
	seq   uint64 // orders timers with the same time
	event Event
}

func (a timer) before(b timer) bool { return a.at < b.at || a.at == b.at && a.seq < b.seq }

// timers is a heap of timers, the earliest first.
type timers struct {
	heapOf[timer]
	seq   uint64
	ended int // jobs that have ended since the last sweep
}

// next returns the time of the earliest timer.
func (t *timers) next() plan.Time {
	if len(t.list) == 0 {
		return plan.Never
	}
	return t.list[0].at
}

// due removes and returns the first due event, or nil.
func (t *timers) due(now plan.Time) Event {
	if t.next() > now {
		return nil
	}
	return heap.Pop(t).(timer).event
}

// schedule sets a timer for an event.
func (l *Ledger) schedule(when plan.Time, e Event) {
	if when != plan.Never {
		l.timers.seq++
		heap.Push(&l.timers, timer{when, l.timers.seq, e})
	}
}

// sweepTimers is called when a job ends. Now and then it removes the timers of ended jobs,
// whose deadlines may be years ahead.
func (l *Ledger) sweepTimers() {
	const timersPerJob = 8 // a sweep costs at most this many timers per ended job
	t := &l.timers
	if t.ended++; t.ended*timersPerJob < len(t.list) {
		return
	}
	t.ended, t.list = 0, slices.DeleteFunc(t.list, func(x timer) bool {
		switch e := x.event.(type) {
		case jobDue:
			return l.jobs[e.job] == nil
		case runnableDue:
			return l.jobs[e.job] == nil
		}
		return false
	})
	heap.Init(t)
}
