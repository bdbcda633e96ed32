package queue

import (
	"slices"
	"time"
)

// MaxOpen is how many bundles may be assigned to a remote executor at once: one bundle runs while the next is in
// transit. The driver's own executor gets only one bundle at a time. Queue.Lanes overrides both limits.
const MaxOpen = 2

// ExecutorID identifies an executor in one queue. It is never 0.
type ExecutorID uint64

type executor[T any] struct {
	id   ExecutorID
	own  bool // the executor runs on the driver's slot
	left bool // Leave was called, so the executor gets no more bundles
	// open lists the bundles that this executor has not answered yet, including bundles that another executor has
	// finished first.
	open []*Entry[T]
}

// run is one execution of a bundle on one executor.
type run struct {
	by  ExecutorID
	own bool
	due time.Time // when the run starts to count as a straggler
}

// Join adds an executor. Set own if the executor runs on the driver's slot.
func (q *Queue[T]) Join(own bool) ExecutorID {
	q.joined++
	q.executors = append(q.executors, &executor[T]{id: q.joined, own: own})
	return q.joined
}

// Slots returns the number of slots that take bundles, including the driver's.
func (q *Queue[T]) Slots() int {
	n := 1
	for _, x := range q.executors {
		if !x.own && !x.left {
			n++
		}
	}
	return n
}

// Drained reports whether the queue is empty, and nothing runs on the driver's slot.
func (q *Queue[T]) Drained() bool {
	return len(q.entries) == 0 && !slices.ContainsFunc(q.executors, func(x *executor[T]) bool { return x.own && len(x.open) > 0 })
}

// Leave stops assigning bundles to an executor. The caller must still call Answer or Return for each bundle that the
// executor has.
func (q *Queue[T]) Leave(id ExecutorID) {
	q.update(id, func(x *executor[T]) { x.left = true })
}

// Return takes a bundle back from an executor. The bundle runs again unless it already has an answer.
func (q *Queue[T]) Return(id ExecutorID, name Name) {
	q.update(id, func(x *executor[T]) {
		if i := slices.IndexFunc(x.open, func(e *Entry[T]) bool { return e.Name == name }); i >= 0 {
			x.open[i].runs = slices.DeleteFunc(x.open[i].runs, func(r run) bool { return r.by == id })
			x.open = slices.Delete(x.open, i, i+1)
		}
	})
}

// update applies a change to an executor. It then removes the executor if it has left and has no unanswered
// bundles.
func (q *Queue[T]) update(id ExecutorID, change func(*executor[T])) {
	i := slices.IndexFunc(q.executors, func(x *executor[T]) bool { return x.id == id })
	if i < 0 {
		return
	}
	x := q.executors[i]
	change(x)
	if x.left && len(x.open) == 0 {
		q.executors = slices.Delete(q.executors, i, i+1)
	}
}

// Assignment orders an executor to run a bundle.
type Assignment[T any] struct {
	To     ExecutorID
	Bundle *Entry[T]
}

// Assign assigns the bundles that need to run to executors, oldest bundle first.
func (q *Queue[T]) Assign(now time.Time) (orders []Assignment[T]) {
	q.judge()
	s := q.survey()
	probe, at := q.nextProbe(s)
	if noBundleCame := probe == nil && !at.IsZero() && now.Sub(at) > longestPause; noBundleCame {
		probe = s.stalest
	}
	for _, e := range q.entries {
		if e.done || slices.ContainsFunc(e.runs, func(r run) bool { return !q.straggles(r, now) }) {
			continue
		}
		try := Usual
		switch {
		case e.due:
			try = Last
		case e == probe && !at.After(now):
			try = Probe
		case e.held, q.onlyProbes(s):
			continue
		}
		x := q.choose(e, now)
		if x == nil {
			continue
		}
		// Only a fresh run gets a new run number and Try. A speculative copy of a straggler shares both with the
		// original run.
		if len(e.runs) == 0 {
			q.runs++
			e.Try = try
			e.run = q.runs
		}
		x.open = append(x.open, e)
		due := now
		inTurn := x.open
		if q.Lanes > 1 {
			inTurn = []*Entry[T]{e}
		}
		for _, open := range inTurn {
			due = due.Add(2 * open.expected)
		}
		e.runs = append(e.runs, run{by: x.id, own: x.own, due: due})
		orders = append(orders, Assignment[T]{To: x.id, Bundle: e})
	}
	return orders
}

func (q *Queue[T]) straggles(r run, now time.Time) bool { return q.Speculate && !now.Before(r.due) }

// choose returns the least loaded executor that is allowed to run e, or nil if there is none.
func (q *Queue[T]) choose(e *Entry[T], now time.Time) (best *executor[T]) {
	open := 0
	for _, x := range q.executors {
		open += len(x.open)
		better := best == nil || len(x.open) < len(best.open)
		if better && q.accepts(x, now) && x.mayRepeat(e) {
			best = x
		}
	}
	if q.Lanes > 1 && open >= q.Lanes {
		return nil
	}
	return best
}

// accepts reports whether an executor has room for another bundle and is not stuck on a straggler.
func (q *Queue[T]) accepts(x *executor[T], now time.Time) bool {
	switch {
	case x.left:
		return false
	case len(x.open) == 0, q.Lanes > 1:
		return true
	case len(x.open) >= MaxOpen, q.NoPrefetch:
		return false
	}
	return !x.own && !slices.ContainsFunc(x.open[0].runs, func(r run) bool { return r.by == x.id && q.straggles(r, now) })
}

// mayRepeat reports whether x may start another run of e. A bundle normally has at most two runs at once. Both may
// be on a frozen worker, so the driver's own executor may add a third.
func (x *executor[T]) mayRepeat(e *Entry[T]) bool {
	// A remote executor must not run the same bundle twice, because its two replies would be indistinguishable.
	if !x.own && slices.ContainsFunc(e.runs, func(r run) bool { return r.by == x.id }) {
		return false
	}
	return len(e.runs) < 2 || x.own && !slices.ContainsFunc(e.runs, func(r run) bool { return r.own })
}

// Due returns the next time at which a probe is due or a bundle becomes a straggler. It returns the zero time if
// neither lies in the future.
func (q *Queue[T]) Due(now time.Time) (next time.Time) {
	if _, at := q.nextProbe(q.survey()); at.After(now) {
		next = at
	}
	if !q.Speculate {
		return next
	}
	for _, e := range q.entries {
		for _, r := range e.runs {
			if r.due.After(now) && (next.IsZero() || r.due.Before(next)) {
				next = r.due
			}
		}
	}
	return next
}
