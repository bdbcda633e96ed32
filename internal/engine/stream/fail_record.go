package stream

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// This file finds out for which record a call to a user's program or function has failed, so that the driver can hold
// that record for a retry (fail_outage.go). There are two ways:
//
//   - If the first step reports the record's position, callTracker stops the run there, and keeps the output so far.
//   - Otherwise the run fails with a callFailure, and the caller finds the record by bisecting the input.

// failedRecord identifies a record within a bundle for which every call has failed.
type failedRecord struct {
	offset, length int64 // the record's offset in the bundle and its length, in bytes
	stepIndex      int   // the step that failed; see queue.StepSet
	reason         string
}

// isWithinBundle reports whether the record lies within a bundle.
func (f *failedRecord) isWithinBundle(b *bundle) bool {
	_, rest := splitChunksAt(b.chunks, f.offset)
	return f.length > 0 && f.length <= totalChunkBytes(rest)
}

// callFailure is the failure of a user's program or function. The cause may be an outage rather than a bad record.
type callFailure struct {
	*processor.Failure
	stepIndex int
	// calls is set if the step's whole run has failed, rather than a single call. The step doesn't retry such a
	// run itself, so retryRun does.
	calls *processor.CallTracker
}

// Unwrap returns the failure.
func (f *callFailure) Unwrap() error { return f.Failure }

func (f *callFailure) toFailedRecord(offset, bytes int64) *failedRecord {
	return &failedRecord{offset, bytes, f.stepIndex, protocol.Truncate(f.Error(), protocol.MaxProgressTextBytes)}
}

// callFailurePolicy says what the steps do with a failed call.
type callFailurePolicy struct {
	holdsFailedRecords bool // a failed record is retried later, and dead-lettered only after its last try
	isLastTry          bool // this is the last try
	skipsRetries       bool // failed calls are not retried within the run
}

// failurePolicyForEntry returns the policy for the next run of a queue entry.
func failurePolicyForEntry[T any](q *queue.Queue[T], e *queue.Entry[T], holds bool) callFailurePolicy {
	return callFailurePolicy{holdsFailedRecords: holds, isLastTry: e.RunKind == queue.LastTry, skipsRetries: q.ShouldSkipRetries(e)}
}

// callTracker tracks the calls to users' programs and functions during one run of a chain of steps. The steps receive
// it through their context.
type callTracker struct {
	callFailurePolicy
	// locateRecord returns the offset and the size of a failed record in the chain's input, or a size of 0 if unknown.
	locateRecord func(*userCodeStep, processor.RecordPosition) (offset, size int64)

	lock               sync.Mutex
	succeededSteps     queue.StepSet
	processStartupTime time.Duration // the time spent on starting processes
	failedRecord       *failedRecord // the record at which the run stopped, or which was skipped after its last try
}

type callTrackerKey struct{}

func (t *callTracker) attachToContext(ctx context.Context) context.Context {
	return context.WithValue(ctx, callTrackerKey{}, t)
}

// handleFailedRecord handles a record for which every call has failed. If the record can be located in the input, the
// run stops at that record and keeps the results so far. That way no successful call has to be repeated.
func (t *callTracker) handleFailedRecord(step *userCodeStep, at processor.RecordPosition, failure *processor.Failure) error {
	t.lock.Lock()
	defer t.lock.Unlock()
	f := &callFailure{Failure: failure, stepIndex: step.stepIndex()}
	if t.isLastTry { // let the step dead-letter the record
		t.failedRecord = f.toFailedRecord(0, 0)
		return nil
	}
	offset, size := t.locateRecord(step, at)
	if size == 0 {
		return f
	}
	t.failedRecord = f.toFailedRecord(offset, size)
	return processor.ErrBatchEndedEarly
}

// recordStepRun records that a step has run, whether it succeeded, and how long its process took to start.
func (t *callTracker) recordStepRun(step *userCodeStep, succeeded bool, startupTime time.Duration) {
	t.lock.Lock()
	defer t.lock.Unlock()
	t.processStartupTime += startupTime
	if succeeded {
		t.succeededSteps |= 1 << step.stepIndex()
	}
}

// mayBeOutage reports whether a failure may be temporary, so that the same records could succeed later.
func mayBeOutage(f *processor.Failure) bool {
	return f.Class == pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE || f.Class == pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL
}

// retryRun retries a run that has failed as a whole, in the same way that other steps retry a single call. It
// returns the last error. The pauses are always short, because the stream holds the records if the retries fail.
func retryRun(ctx context.Context, err error, run func() error) error {
	first, is := errors.AsType[*callFailure](err)
	if !is || first.calls == nil { // not a failure of the whole run
		return err
	}
	for retry := 1; retry <= first.calls.Policy().MaxRetries && errors.As(err, new(*callFailure)); retry++ {
		if err := sleep.For(ctx, first.calls.StartRetryBackoff(retry, false)); err != nil {
			return err
		}
		err = run()
	}
	first.calls.RecordRetryOutcome(1, err == nil)
	return err
}

// locateRecord finds the record at a position that the first step has reported, and returns its offset within the
// chunks and its size, in bytes. Both are 0 if the record can't be identified with certainty.
func (r *bundleRun) locateRecord(chunks []sources.Chunk, at processor.RecordPosition) (offset, size int64) {
	containsRecord := chunkContainsOffset(at.File, at.Offset)
	i := slices.IndexFunc(chunks, containsRecord)
	isTranscoded := r.job.GetSpec().GetSource().GetEncoding() != "" // the step's offsets then refer to other bytes
	if i < 0 || slices.ContainsFunc(chunks[i+1:], containsRecord) || isTranscoded {
		return 0, 0
	}

	// A position is a message's offset in a topic, or a byte offset in a file. Only one of the loops applies.
	chunk := chunks[i]
	before := totalChunkBytes(chunks[:i])
	for _, end := range chunk.MessageEnds {
		if end.Position-1 == at.Offset {
			return before, int64(end.Bytes)
		}
		before += int64(end.Bytes)
	}
	for n := 0; chunk.MessageEnds == nil && n < len(chunk.Text); {
		length := r.dialect.FirstRecordEnd(chunk.Text[n:], true)
		if chunk.From+int64(n) == at.Offset {
			return before + int64(n), int64(length)
		}
		n += length
	}
	return 0, 0
}

// dropBadRecordsAfter drops the reports of bad records that lie beyond the first n bytes of chunks. The parser runs
// ahead of the calls, so it may have reported records past the stop. The next run reports them again.
func (r *bundleRun) dropBadRecordsAfter(chunks []sources.Chunk, n int64) {
	_, rest := splitChunksAt(chunks, n)
	found := len(r.badRecords)
	isBeyond := func(bad *processor.BadRecord) bool {
		return slices.ContainsFunc(rest, chunkContainsOffset(bad.File, bad.Offset))
	}
	r.badRecords = slices.DeleteFunc(r.badRecords, isBeyond)
	r.lateRecords = slices.DeleteFunc(r.lateRecords, isBeyond)
	r.recordCount = max(r.recordCount-int64(found-len(r.badRecords)), 0)
	r.inputBytes = n
}

func chunkContainsOffset(file string, offset int64) func(sources.Chunk) bool {
	return func(chunk sources.Chunk) bool {
		return chunk.DisplayName == file && chunk.From <= offset && offset < chunk.To
	}
}

func totalChunkBytes(chunks []sources.Chunk) (n int64) {
	for _, chunk := range chunks {
		n += int64(len(chunk.Text))
	}
	return n
}

// splitChunksAt cuts chunks in two after n bytes, which must be the end of a record. A side without any text is nil.
func splitChunksAt(chunks []sources.Chunk, n int64) (head, tail []sources.Chunk) {
	if n == 0 {
		return nil, chunks
	}
	for i, chunk := range chunks {
		switch size := int64(len(chunk.Text)); {
		case n >= size:
			n -= size
		case n == 0:
			return chunks[:i:i], chunks[i:]
		default:
			first, second := chunk.SplitAtByte(int(n))
			return append(chunks[:i:i], first), append([]sources.Chunk{second}, chunks[i+1:]...)
		}
	}
	return chunks, nil
}
