// Package queue holds a stream's bundles from the time they are cut until their results are applied. A bundle is a
// range of input records, which an executor runs through the stream's steps. The queue decides which executor runs a
// bundle, which result counts, and in which order results are applied and windows are closed. It also decides whether
// a failed record is bad or waits for an outage to end. Package stream decides when to cut bundles and close windows.
// The package never reads the current time; callers pass it in.
//
// A bundle passes through these calls:
//
//  1. AddBundle appends it to the queue.
//  2. AssignBundles gives it to an executor, and to another if the first is lost or slow (executors.go).
//  3. RecordResult accepts its first result. If a record has failed, HoldFailedRecord splits it (outage.go).
//  4. PopReady returns it after all earlier entries, regardless of the order in which the results arrived.
package queue

import (
	"iter"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// The queue takes no more bundles once it holds MaxQueuedBytes or MaxEntries.
const (
	MaxQueuedBytes = 64 << 20
	MaxEntries     = 4096
)

// EntryID identifies a bundle uniquely across all drivers.
type EntryID struct {
	// DriverID is the driver's random ID.
	DriverID string
	// Sequence is the entry's sequence number within its driver, starting at 1.
	Sequence uint64
}

// Entry is a bundle, or an order to close windows.
type Entry[T any] struct {
	ID EntryID
	// IsWindowClose marks an entry that is not a bundle, but closes the windows that start before WindowBound. In a
	// bundle, rows are late if their window starts before WindowBound.
	IsWindowClose bool
	WindowBound   watermark.UnixMicros
	// Value is the caller's data. The queue doesn't look at it.
	Value T
	// RunKind is the purpose of the entry's latest run.
	RunKind RunKind

	recordFailure
	latestRun         uint64        // the number of the latest run
	hadSuccessfulCall bool          // a call has succeeded in the latest run
	isDone            bool          // the entry has its result, or needs none
	sizeBytes         int64         // the size of the input and the result
	resultBytes       int64         // the size of the result alone
	expectedDuration  time.Duration // the expected duration of one run
	activeRuns        []bundleRun   // the runs that have not returned a result yet
}

// Queue holds entries in the order in which they were added.
type Queue[T any] struct {
	// Speculate enables speculative execution: a bundle gets a second run when it takes twice as long as expected.
	Speculate bool
	// MaxConcurrentBundles, if above 1, limits how many bundles run at once across all executors. It replaces the limit
	// per executor.
	MaxConcurrentBundles int
	// NoPrefetch means that no bundle is queued at an executor, where it could get stuck behind a slow bundle.
	NoPrefetch bool
	// HasMoreInput means that the caller would cut another bundle if there were room.
	HasMoreInput bool
	// MaxResultBytes limits the results that wait to be applied, including those that running bundles are expected to
	// have. Beyond it, a bundle starts only if the queue would otherwise make no progress. Zero means no limit.
	MaxResultBytes int64

	outageDetector
	startedRunCount uint64 // the number of runs started so far
	lastEntryID     EntryID
	maxCloseBound   watermark.UnixMicros
	entries         []*Entry[T]
	queuedBytes     int64
	lastResultBytes int64          // the size of the latest result, which is expected of the next ones too
	executors       []*executor[T] // in the order of joining
	lastExecutorID  ExecutorID
}

// New returns an empty queue for the driver with the given random ID.
func New[T any](driverID string) *Queue[T] {
	return &Queue[T]{lastEntryID: EntryID{DriverID: driverID}, maxCloseBound: watermark.MinTime}
}

// Len returns the number of entries.
func (q *Queue[T]) Len() int { return len(q.entries) }

// All returns the entries, oldest first.
func (q *Queue[T]) All() iter.Seq[*Entry[T]] { return slices.Values(q.entries) }

// UnstartedBytes returns the total size in bytes of the bundles that are waiting to run.
func (q *Queue[T]) UnstartedBytes() (bytes int64) {
	for _, e := range q.entries {
		if !e.isDone && len(e.activeRuns) == 0 {
			bytes += e.sizeBytes
		}
	}
	return bytes
}

// MaxCloseBound returns the highest bound that was passed to AddWindowClose, or watermark.MinTime if there is none.
func (q *Queue[T]) MaxCloseBound() watermark.UnixMicros { return q.maxCloseBound }

// HasCapacity reports whether the queue has room for another bundle, and an executor is free to take it. Call
// AssignBundles first.
func (q *Queue[T]) HasCapacity(now time.Time) bool {
	if q.queuedBytes >= MaxQueuedBytes || q.chooseExecutor(&Entry[T]{}, now) == nil {
		return false
	}

	outage := q.scanOutage()
	if len(q.entries) < MaxEntries && !q.isSuspendedByOutage(outage) {
		return true
	}

	// Otherwise, admit a bundle only if an outage probe is due and needs new input.
	probe, probeAt := q.nextOutageProbe(outage)
	return probe == nil && !probeAt.IsZero() && !probeAt.After(now)
}

// AddBundle adds a bundle with the given size in bytes and expected run time.
func (q *Queue[T]) AddBundle(value T, bytes int64, expected time.Duration) *Entry[T] {
	e := &Entry[T]{Value: value, sizeBytes: bytes, expectedDuration: expected}
	// The queue is full, so this bundle was admitted only as a probe. Without a probe, held records could block the
	// queue forever.
	if len(q.entries) >= MaxEntries {
		e.RunKind = OutageProbe
	}
	return q.appendEntry(e)
}

// AddWindowClose adds an entry that closes the windows that start before bound. The rows of bundles that are already
// queued still count for these windows.
func (q *Queue[T]) AddWindowClose(value T, bound watermark.UnixMicros) {
	q.maxCloseBound = max(q.maxCloseBound, bound)
	q.appendEntry(&Entry[T]{Value: value, IsWindowClose: true, isDone: true})
}

// appendEntry gives an entry its ID and the current window bound, and adds it to the end of the queue.
func (q *Queue[T]) appendEntry(e *Entry[T]) *Entry[T] {
	q.lastEntryID.Sequence++
	e.ID = q.lastEntryID
	e.WindowBound = q.maxCloseBound
	q.entries = append(q.entries, e)
	q.queuedBytes += e.sizeBytes
	return e
}

// RecordResult records an executor's result and its size in bytes. It returns the bundle if this is the bundle's first
// result. Otherwise it returns nil, and the caller drops the result.
func (q *Queue[T]) RecordResult(from ExecutorID, name EntryID, bytes int64) *Entry[T] {
	q.ReleaseBundle(from, name)
	i := slices.IndexFunc(q.entries, func(e *Entry[T]) bool { return e.ID == name })
	if i < 0 || q.entries[i].isDone {
		return nil
	}

	e := q.entries[i]
	e.isDone = true
	e.sizeBytes += bytes
	e.resultBytes = bytes
	q.queuedBytes += bytes
	q.lastResultBytes = bytes
	return e
}

// SplitBundle replaces a bundle that RecordResult has just returned with parts that have yet to run.
func (q *Queue[T]) SplitBundle(e *Entry[T], parts ...BundlePart[T]) {
	added := q.newEntriesForParts(e, parts)
	at := slices.Index(q.entries, e)
	q.entries = slices.Replace(q.entries, at, at+1, added...)
	q.queuedBytes -= e.sizeBytes
}

// newEntriesForParts returns an entry for each part of a bundle, and moves the parts' bytes to them.
func (q *Queue[T]) newEntriesForParts(e *Entry[T], parts []BundlePart[T]) (added []*Entry[T]) {
	for _, p := range parts {
		// Give each part a new ID, so that a late result for the whole bundle is not accepted for a part.
		q.lastEntryID.Sequence++
		added = append(added, &Entry[T]{
			ID: q.lastEntryID, WindowBound: e.WindowBound, Value: p.Value, sizeBytes: p.Bytes, expectedDuration: e.expectedDuration,
		})
		e.sizeBytes -= p.Bytes
	}
	return added
}

// ReadyCount returns how many entries at the front of the queue are finished and can be applied.
func (q *Queue[T]) ReadyCount() (n int) {
	for n < len(q.entries) && q.entries[n].isDone {
		n++
	}
	return n
}

// Clear removes all entries. The results of their runs will be dropped, and queued window closes are forgotten.
func (q *Queue[T]) Clear() {
	q.entries = nil
	q.queuedBytes = 0
	q.maxCloseBound = watermark.MinTime
}

// PopReady removes the oldest entry, for the caller to apply. It returns nil if that entry has no result yet.
func (q *Queue[T]) PopReady() *Entry[T] {
	if len(q.entries) == 0 || !q.entries[0].isDone {
		return nil
	}

	e := q.entries[0]
	q.entries[0] = nil
	if e.hadSuccessfulCall {
		q.badRecordStreak = 0
	} else if e.awaitsLastTry {
		q.badRecordStreak = min(q.badRecordStreak+1, maxBadRecordStreak)
	}
	q.entries = q.entries[1:]
	q.queuedBytes -= e.sizeBytes
	return e
}
