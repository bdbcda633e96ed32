package pace

import (
	"cmp"
	"math"
	"time"
)

// Wanted is the batch size and the interval that a job names. If it names any, each bundle is one batch, and this
// rule replaces the measured size and interval: a batch ends when it is complete, or when its first record has
// waited long enough. The zero value names nothing.
type Wanted struct {
	// Records is the number of input records in a batch.
	Records int64
	// Call is the number of records in each call of a function. Without Records, a batch is complete with one
	// call, and holds more whole calls if their records are already there.
	Call int64
	// Interval is how long a batch waits after its first record.
	Interval time.Duration
}

// Named reports whether the job names a size or an interval.
func (w Wanted) Named() bool { return w != Wanted{} }

// Size returns the number of records that the job names, or 0.
func (w Wanted) Size() int64 { return cmp.Or(w.Records, w.Call) }

// Complete returns the number of records that complete a batch.
func (w Wanted) Complete() int64 { return cmp.Or(w.Size(), math.MaxInt64) }

// ByCalls reports whether a bundle may hold several calls, so that its size still follows the measurements.
func (w Wanted) ByCalls() bool { return w.Records == 0 && w.Call > 0 }

// Most returns how many records the next bundle may have. The argument is the number of waiting records that a
// bundle of the measured size would hold.
func (w Wanted) Most(measured int64) int64 {
	if w.ByCalls() {
		return max(measured/w.Call, 1) * w.Call
	}
	return w.Complete()
}

// Batches returns the number of calls in a bundle if the job names only the size of calls, and otherwise 1.
func (w Wanted) Batches(records int64) int64 {
	if w.ByCalls() {
		return max((records+w.Call-1)/w.Call, 1)
	}
	return 1
}

// Latency returns the latency target of a job that gives none. It leaves a batch as much time for its steps as
// for its wait.
func (w Wanted) Latency(usual time.Duration) time.Duration { return max(usual, 2*w.Interval) }

// Wait returns how long an incomplete batch waits after its first record. Without an interval, that is the part of
// the latency target which the steps and the commit don't need.
func (w Wanted) Wait(s *Bundles) time.Duration {
	if !w.Named() || w.Interval > 0 {
		return w.Interval
	}
	return max(time.Duration(near*float64(s.Target))-s.usualTime(), s.LongestWait())
}

// Due returns when a batch ends, and whether it is incomplete then. The arguments say when the batch got its first
// record, and when it is complete. The second time is zero if the batch still lacks records.
func (w Wanted) Due(first, complete time.Time, s *Bundles) (due time.Time, incomplete bool) {
	due = first.Add(w.Wait(s))
	if complete.IsZero() || complete.After(due) {
		return due, true
	}
	return complete, false
}
