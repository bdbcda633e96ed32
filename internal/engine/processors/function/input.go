package function

import (
	"context"
	"errors"
	"iter"
)

// errIterationStopped stops the reading of a batch when the function wants no more records.
var errIterationStopped = errors.New("enough")

// Input is the batch that is passed to a function created by Batch.
type Input[R any] struct {
	ctx         context.Context
	attempt     *attemptState
	readRecords recordReader[R]
	readErr     error // why All ended early
}

// All returns the batch's records in source order. They can be read only once. If reading fails, the sequence ends
// early and the batch fails, whatever the function returns.
func (b *Input[R]) All() iter.Seq[R] {
	return func(yield func(R) bool) {
		err := b.readRecords(b.ctx, b.attempt, func(record R) error {
			if !yield(record) {
				return errIterationStopped
			}
			return nil
		})
		if err != nil && !errors.Is(err, errIterationStopped) {
			b.readErr = err
		}
	}
}

// File returns the file of the record that All yielded last, or "" if the record has no file.
func (b *Input[R]) File() string {
	file, _ := b.attempt.currentLocation()
	return file
}

// Offset returns where the record that All yielded last starts in its file, or -1 if that is unknown. The unit is
// bytes, or rows for Parquet and Arrow.
func (b *Input[R]) Offset() int64 {
	_, offset := b.attempt.currentLocation()
	return offset
}

// JobID is the job's identifier.
func (b *Input[R]) JobID() string { return b.attempt.JobID }

// Param returns the value of one of the job's parameters, and whether the job has that parameter.
func (b *Input[R]) Param(name string) (value string, ok bool) {
	value, ok = b.attempt.Params[name]
	return value, ok
}

// Stage is the stage's name.
func (b *Input[R]) Stage() string { return b.attempt.Stage }

// BatchNumber is the batch's number in its job.
func (b *Input[R]) BatchNumber() uint64 { return b.attempt.BatchNumber }

// AttemptNumber returns the number of this attempt at the batch, starting at 1.
func (b *Input[R]) AttemptNumber() int { return int(b.attempt.Attempt.AttemptNumber) }

// PositionRange returns the range [from, to) of source positions that the batch covers.
func (b *Input[R]) PositionRange() (from, to int64) {
	return b.attempt.StartPosition, b.attempt.EndPosition
}

// TempDir returns a private folder for this attempt. The folder is created on the first call, and removed after
// the attempt.
func (b *Input[R]) TempDir() (string, error) { return b.attempt.TempDir() }

// AddToCounter adds to a counter of the job.
func (b *Input[R]) AddToCounter(name string, delta int64) { b.attempt.AddToCounter(name, delta) }

// SetStatus sets a short text that is shown while the job runs.
func (b *Input[R]) SetStatus(text string) { b.attempt.SetStatus(text) }
