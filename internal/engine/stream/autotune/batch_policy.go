package autotune

import (
	"cmp"
	"math"
	"time"
)

// BatchPolicy holds the batch size and the delay that the user has specified for a stream, as in `--batch 500 --delay 5s`.
// If either is set, the policy overrides the size and the delay that would be tuned from measurements: a batch ends
// when it is complete, or when its first record has waited long enough. Each bundle is then one batch, unless
// IsSizedByCalls is true. The zero value specifies nothing.
type BatchPolicy struct {
	// RecordsPerBatch is the number of input records in a batch.
	RecordsPerBatch int64
	// RecordsPerCall is the number of records in each call of a function. Without RecordsPerBatch, a batch is complete
	// with one call, and holds more whole calls if their records are already there.
	RecordsPerCall int64
	// Delay is how long a batch waits after its first record.
	Delay time.Duration
}

// IsExplicit reports whether the job specifies a size or a delay.
func (p BatchPolicy) IsExplicit() bool { return p != BatchPolicy{} }

// BatchRecords returns the number of records that the job specifies, or 0.
func (p BatchPolicy) BatchRecords() int64 { return cmp.Or(p.RecordsPerBatch, p.RecordsPerCall) }

// FullBatchRecords returns the number of records that complete a batch.
func (p BatchPolicy) FullBatchRecords() int64 { return cmp.Or(p.BatchRecords(), math.MaxInt64) }

// IsSizedByCalls reports whether a bundle may hold several calls, so that its size still follows the measurements.
func (p BatchPolicy) IsSizedByCalls() bool { return p.RecordsPerBatch == 0 && p.RecordsPerCall > 0 }

// MaxBundleRecords returns how many records the next bundle may have. The argument measured is the number of waiting
// records that a bundle of the measured size would hold.
func (p BatchPolicy) MaxBundleRecords(measured int64) int64 {
	if p.IsSizedByCalls() {
		return max(measured/p.RecordsPerCall, 1) * p.RecordsPerCall
	}
	return p.FullBatchRecords()
}

// CountBatches returns the number of calls in a bundle if the job specifies only the size of calls, and otherwise 1.
func (p BatchPolicy) CountBatches(records int64) int64 {
	if p.IsSizedByCalls() {
		return max((records+p.RecordsPerCall-1)/p.RecordsPerCall, 1)
	}
	return 1
}

// DefaultLatencyTarget returns the latency target of a job that specifies none. It leaves a batch as much time for its
// steps as for its wait.
func (p BatchPolicy) DefaultLatencyTarget(defaultTarget time.Duration) time.Duration {
	return max(defaultTarget, 2*p.Delay)
}

// MaxBatchWait returns how long an incomplete batch waits after its first record. Without a delay, that is the part
// of the latency target which the steps and the commit don't need.
func (p BatchPolicy) MaxBatchWait(sizer *BundleSizer) time.Duration {
	if !p.IsExplicit() || p.Delay > 0 {
		return p.Delay
	}
	return max(time.Duration(nearTargetFraction*float64(sizer.LatencyTarget))-sizer.averageBundleTime(), sizer.MaxFillWait())
}

// BatchDueAt returns when a batch ends, and whether it is still incomplete at that time. The argument completeAt is
// zero if the batch still lacks records.
func (p BatchPolicy) BatchDueAt(firstRecordAt, completeAt time.Time, sizer *BundleSizer) (due time.Time, incomplete bool) {
	due = firstRecordAt.Add(p.MaxBatchWait(sizer))
	if completeAt.IsZero() || completeAt.After(due) {
		return due, true
	}
	return completeAt, false
}
