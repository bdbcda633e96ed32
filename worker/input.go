package worker

import (
	"iter"

	"github.com/millrace/millrace/internal/engine/processors/function"
)

// Input is one batch of records. A function created by [Batch] reads it.
//
// A batch of calls belongs to no job. It has no parameters, tables, files or positions, and Count and Status do nothing.
type Input[R any] struct{ input *function.Input[R] }

// All returns the batch's records, in the order of the input. They can be read once. If reading
// fails, the sequence ends early and the batch fails, whatever the function returns.
func (in *Input[R]) All() iter.Seq[R] { return in.input.All() }

// File returns the name of the file that contains the current record, which is the last record that All has
// yielded. It is empty if the input is not a file.
func (in *Input[R]) File() string { return in.input.File() }

// Offset returns where the current record starts in its file. The current record is the last record that All has
// yielded. The offset counts bytes, or rows for Parquet and Arrow. It is -1 if it is unknown.
func (in *Input[R]) Offset() int64 { return in.input.Offset() }

// Job returns the job's ID.
func (in *Input[R]) Job() string { return in.input.JobID() }

// Param returns the value of one of the job's parameters (--param), and whether the job has that parameter.
func (in *Input[R]) Param(name string) (value string, ok bool) { return in.input.Param(name) }

// Stage returns the stage's name.
func (in *Input[R]) Stage() string { return in.input.Stage() }

// Number returns the batch's number in its job.
func (in *Input[R]) Number() uint64 { return in.input.BatchNumber() }

// Attempt returns the number of this attempt at the batch, starting at 1.
func (in *Input[R]) Attempt() int { return in.input.AttemptNumber() }

// Positions returns the range of the input that the batch covers. The end is exclusive.
func (in *Input[R]) Positions() (from, to int64) { return in.input.PositionRange() }

// TempDir returns this attempt's temporary folder. The first call creates it, and the worker
// removes it when the attempt ends.
func (in *Input[R]) TempDir() (string, error) { return in.input.TempDir() }

// Count adds delta to one of the job's counters.
func (in *Input[R]) Count(name string, delta int64) { in.input.AddToCounter(name, delta) }

// Status sets a short text that is shown while the job runs.
func (in *Input[R]) Status(text string) { in.input.SetStatus(text) }
