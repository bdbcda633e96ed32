// Package queue holds a stream's bundles from the time they are cut until their answers are applied. It decides
// which executor runs a bundle, which answer counts, and in which order answers are applied and windows are closed.
// It also decides whether a failed record is bad or waits for an outage to end. Package stream decides when to cut
// bundles and close windows. The package never reads the current time; callers pass it in.
package queue

import (
	"iter"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/engine/stream/clock"
)

// The queue takes no more bundles once it holds MaxBytes or MaxEntries.
const (
	MaxBytes   = 64 << 20
	MaxEntries = 4096
)

// Name identifies a bundle uniquely across all drivers.
type Name struct {
	// Driver is the driver's random ID.
	Driver string
	// Number is the entry's sequence number within its driver, starting at 1.
	Number uint64
}

// Entry is a bundle, or an order to close windows.
type Entry[T any] struct {
	Name Name
	// Close marks an entry that is not a bundle, but closes the windows that start before Bound. In a bundle, rows
	// are late if their window starts before Bound.
	Close bool
	Bound clock.Micros
	// Value is the caller's data. The queue doesn't look at it.
	Value T
	// Try is the purpose of the entry's latest run.
	Try Try

	failure
	run      uint64        // the number of the latest run
	passed   bool          // a call has succeeded in the latest run
	done     bool          // the entry has its answer, or needs none
	bytes    int64         // the size of the input and the answer
	expected time.Duration // the expected duration of one run
	runs     []run         // the runs that have not returned an answer yet
}

// Queue holds entries in the order in which they were added.
type Queue[T any] struct {
	// Speculate enables speculative execution: a bundle gets a second run when it takes twice as long as expected.
	Speculate bool
	// Lanes, if above 1, limits how many bundles run at once across all executors. It replaces the limit per
	// executor.
	Lanes int
	// NoPrefetch means that no bundle is queued at an executor, where it could get stuck behind a slow bundle.
	NoPrefetch bool
	// More means that the caller would cut another bundle if there were room.
	More bool

	probing
	runs      uint64 // the number of runs started so far
	last      Name
	bound     clock.Micros
	entries   []*Entry[T]
	bytes     int64
	executors []*executor[T] // in the order of joining
	joined    ExecutorID
}

// New returns an empty queue for the driver with the given random ID.
func New[T any](driver string) *Queue[T] {
	return &Queue[T]{last: Name{Driver: driver}, bound: clock.Never}
}

// Len returns the number of entries.
func (q *Queue[T]) Len() int { return len(q.entries) }

// All returns the entries, oldest first.
func (q *Queue[T]) All() iter.Seq[*Entry[T]] { return slices.Values(q.entries) }

// Unstarted returns the total size in bytes of the bundles that are waiting to run.
func (q *Queue[T]) Unstarted() (bytes int64) {
	for _, e := range q.entries {
		if !e.done && len(e.runs) == 0 {
			bytes += e.bytes
		}
	}
	return bytes
}

// Bound returns the highest bound that was passed to Close, or clock.Never if Close was never called.
func (q *Queue[T]) Bound() clock.Micros { return q.bound }

// Room reports whether the queue has room for another bundle, and an executor is free to take it. Call Assign
// first.
func (q *Queue[T]) Room(now time.Time) bool {
	if q.bytes >= MaxBytes || q.choose(&Entry[T]{}, now) == nil {
		return false
	}
	s := q.survey()
	if len(q.entries) < MaxEntries && !q.onlyProbes(s) {
		return true
	}
	probe, at := q.nextProbe(s)
	return probe == nil && !at.IsZero() && !at.After(now)
}

// Cut adds a bundle with the given size in bytes and expected run time.
func (q *Queue[T]) Cut(value T, bytes int64, expected time.Duration) *Entry[T] {
	e := &Entry[T]{Value: value, bytes: bytes, expected: expected}
	// The queue is full, so this bundle was admitted only as a probe. Without a probe, held records could block the
	// queue forever.
	if len(q.entries) >= MaxEntries {
		e.Try = Probe
	}
	return q.add(e)
}

// Close adds an entry that closes the windows that start before bound. The rows of bundles that are already queued
// still count for these windows.
func (q *Queue[T]) Close(value T, bound clock.Micros) {
	q.bound = max(q.bound, bound)
	q.add(&Entry[T]{Value: value, Close: true, done: true})
}

func (q *Queue[T]) add(e *Entry[T]) *Entry[T] {
	q.last.Number++
	e.Name = q.last
	e.Bound = q.bound
	q.entries = append(q.entries, e)
	q.bytes += e.bytes
	return e
}

// Answer records an executor's answer and its size in bytes. It returns the bundle if this is the bundle's first
// answer. Otherwise it returns nil, and the caller drops the answer.
func (q *Queue[T]) Answer(from ExecutorID, name Name, bytes int64) *Entry[T] {
	q.Return(from, name)
	i := slices.IndexFunc(q.entries, func(e *Entry[T]) bool { return e.Name == name })
	if i < 0 || q.entries[i].done {
		return nil
	}
	e := q.entries[i]
	e.done = true
	e.bytes += bytes
	q.bytes += bytes
	return e
}

// Ready returns how many entries at the front of the queue are finished and can be applied.
func (q *Queue[T]) Ready() (n int) {
	for n < len(q.entries) && q.entries[n].done {
		n++
	}
	return n
}

// Pop removes the oldest entry, for the caller to apply. It returns nil if that entry has no answer yet.
func (q *Queue[T]) Pop() *Entry[T] {
	if len(q.entries) == 0 || !q.entries[0].done {
		return nil
	}
	e := q.entries[0]
	q.entries[0] = nil
	if e.passed {
		q.streak = 0
	} else if e.due {
		q.streak = min(q.streak+1, mostStreak)
	}
	q.entries = q.entries[1:]
	q.bytes -= e.bytes
	return e
}
