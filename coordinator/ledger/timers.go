package ledger

import (
	"container/heap"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// timer is an event that is due at a time. Its handler checks whether it still applies.
type timer struct {
	at    plan.Time
	seq   uint64 // of two at the same time, what was set first comes first
	event Event
}

func (a timer) before(b timer) bool { return a.at < b.at || a.at == b.at && a.seq < b.seq }

// timers is a heap of timers, the earliest first.
type timers struct {
	heapOf[timer]
	seq   uint64
	ended int // jobs that have ended since the last sweep
}

// next returns when the next one is due.
func (t *timers) next() plan.Time {
	if len(t.list) == 0 {
		return plan.Never
	}
	return t.list[0].at
}

// due takes out the first event that is due, nil when there is none.
func (t *timers) due(now plan.Time) Event {
	if t.next() > now {
		return nil
	}
	return heap.Pop(t).(timer).event
}

// at has an event taken at a time.
func (l *Ledger) at(when plan.Time, e Event) {
	if when != plan.Never {
		l.timers.seq++
		heap.Push(&l.timers, timer{when, l.timers.seq, e})
	}
}

// sweepTimers is called when a job ends. Now and then it removes the timers of ended jobs,
// whose deadlines may be years ahead.
func (l *Ledger) sweepTimers() {
	const timersPerJob = 8 // that a sweep may look at
	t := &l.timers
	if t.ended++; t.ended*timersPerJob < len(t.list) {
		return
	}
	t.ended, t.list = 0, slices.DeleteFunc(t.list, func(x timer) bool {
		switch e := x.event.(type) {
		case jobDue:
			return l.jobs[e.job] == nil
		case hopeDue:
			return l.jobs[e.job] == nil
		}
		return false
	})
	heap.Init(t)
}
