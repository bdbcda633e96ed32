package function

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"slices"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
)

// This file buffers the values that a function emits, as lines or as Arrow rows. A failed call may be retried, so its
// values must not reach the output. Each buffer therefore remembers where the current call's values begin, and the
// caller either commits or rolls back each call. Buffers are normally flushed only between calls. If a single call
// emits too much to hold, its values are written early, and a failure of that call then fails the whole batch.
//
// The emit function has no error result, so it reports a write error by panicking (see unwindOnError).

const (
	// maxBufferedTextBytes is how much text is buffered before it is written.
	maxBufferedTextBytes = 128 << 10
	// maxBufferedRows limits the number of rows in a record batch. maxBufferedColumnBytes limits the bytes in each of
	// its columns.
	maxBufferedRows        = 8 << 10
	maxBufferedColumnBytes = 4 << 20
)

// emitterFactory creates an attempt's emit function. It also returns the buffer in which that function collects the
// values.
type emitterFactory[O any] func(ctx context.Context, attempt *attemptState) (emit func(O), r emitBuffer)

// emitBuffer buffers the values that a function has emitted.
type emitBuffer interface {
	// commitCall commits the values of the latest call.
	commitCall() error
	// rollBackCall discards the values of a failed call. It returns false if some of them were already written.
	rollBackCall() bool
	// flush writes the remaining values.
	flush() error
}

// inCallBufferLimitFactor is the factor by which the output buffer may exceed its normal limits while a call is
// running. Beyond that, the call's values are written before the call ends.
const inCallBufferLimitFactor = 64

// bufferLimitFactor returns the factor by which the output buffer's limits are currently multiplied:
// inCallBufferLimitFactor during a call for one record, and 1 otherwise.
func (s *attemptState) bufferLimitFactor() int {
	if s.isInRecordCall {
		return inCallBufferLimitFactor
	}
	return 1
}

// callAlreadyFlushed is stored in place of the buffer position at which the current call's values begin. It means that
// the buffer was flushed, so these values can't be dropped any more.
const callAlreadyFlushed = -1

// newEmitterFactory returns the emitter for values of type O, and the output's columns. The columns are nil if the
// values are written as lines.
func newEmitterFactory[O any]() (emitterFactory[O], []fieldColumn, error) {
	t := reflect.TypeFor[O]()
	switch {
	case t.Kind() == reflect.String:
		return lineEmitter(func(to []byte, o O) []byte { return append(to, *(*string)(unsafe.Pointer(&o))...) }), nil, nil
	case t == reflect.TypeFor[[]byte]():
		return lineEmitter(func(to []byte, o O) []byte { return append(to, *(*[]byte)(unsafe.Pointer(&o))...) }), nil, nil
	case t.Kind() == reflect.Struct:
		columns, err := structColumns(t)
		return rowEmitter[O](columns), columns, err
	}
	return nil, nil, fmt.Errorf("an output can be a string, []byte or a struct, not %v", t)
}

// lineEmitter writes a line for each value.
func lineEmitter[O any](add func(to []byte, o O) []byte) emitterFactory[O] {
	return func(ctx context.Context, attempt *attemptState) (func(O), emitBuffer) {
		l := &lineEmitBuffer{ctx: ctx, attempt: attempt}
		return func(o O) {
			l.text = append(add(l.text, o), '\n')
			if len(l.text) >= maxBufferedTextBytes*attempt.bufferLimitFactor() {
				unwindOnError(l.flush())
			}
		}, l
	}
}

// lineEmitBuffer is the emitBuffer for strings and byte slices.
type lineEmitBuffer struct {
	ctx             context.Context
	attempt         *attemptState
	text            []byte
	callStartOffset int // where the current call's text begins
}

func (l *lineEmitBuffer) commitCall() (err error) {
	if len(l.text) >= maxBufferedTextBytes {
		err = l.flush()
	}
	l.callStartOffset = len(l.text)
	return err
}

func (l *lineEmitBuffer) rollBackCall() bool {
	l.text = l.text[:max(l.callStartOffset, 0)]
	return l.callStartOffset != callAlreadyFlushed
}

func (l *lineEmitBuffer) flush() (err error) {
	if len(l.text) > 0 {
		_, err = l.attempt.out.Write(l.text)
	}

	l.text = l.text[:0]
	l.callStartOffset = callAlreadyFlushed
	return cmp.Or(err, context.Cause(l.ctx))
}

// unwindOnError panics if err, an error from writing the output, is not nil. The panic unwinds the user's function.
func unwindOnError(err error) {
	if err != nil {
		panic(unwindPanic{err})
	}
}

// rowEmitter writes a row for each value. If there are no values, it writes an empty batch, so that later steps
// learn the columns.
func rowEmitter[O any](columns []fieldColumn) emitterFactory[O] {
	return func(ctx context.Context, attempt *attemptState) (func(O), emitBuffer) {
		b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema(toArrowFields(columns), nil))
		r := &rowEmitBuffer{ctx: ctx, attempt: attempt, builder: b}
		return func(o O) {
			for i := range columns {
				if err := columns[i].appendValue(b.Field(i), unsafe.Add(unsafe.Pointer(&o), columns[i].structOffset)); err != nil {
					unwindOnError(fmt.Errorf("column %s: %w", columns[i].name, err))
				}
			}
			r.rowCount++
			r.isFull = r.reachesLimitTimes(1)
			if r.isFull && r.reachesLimitTimes(attempt.bufferLimitFactor()) {
				unwindOnError(r.flush())
			}
		}, r
	}
}

// rowEmitBuffer is the emitBuffer for structs.
type rowEmitBuffer struct {
	ctx                     context.Context
	attempt                 *attemptState
	builder                 *array.RecordBuilder
	rowCount                int
	callStartRow            int // the current call's first row
	isFull, hasWrittenBatch bool
}

// reachesLimitTimes reports whether any column has reached the given multiple of a record batch's limits.
func (r *rowEmitBuffer) reachesLimitTimes(times int) bool {
	return r.rowCount >= maxBufferedRows*times || slices.ContainsFunc(r.builder.Fields(), func(b array.Builder) bool {
		text, ok := b.(interface{ DataLen() int })
		return ok && text.DataLen() >= maxBufferedColumnBytes*times
	})
}

func (r *rowEmitBuffer) commitCall() (err error) {
	if r.isFull {
		err = r.flush()
	}
	r.callStartRow = r.rowCount
	return err
}

// rollBackCall discards the current call's rows. A builder can't remove rows, so it writes out only the rows of the
// earlier calls.
func (r *rowEmitBuffer) rollBackCall() bool {
	if r.callStartRow != callAlreadyFlushed && r.callStartRow < r.rowCount {
		r.rowCount = r.callStartRow
		unwindOnError(r.flush())
		r.callStartRow = 0
	}
	return r.callStartRow != callAlreadyFlushed
}

func (r *rowEmitBuffer) flush() (err error) {
	all := r.builder.NewRecordBatch()
	defer all.Release()
	if r.rowCount > 0 || !r.hasWrittenBatch {
		batch := all.NewSlice(0, int64(r.rowCount))
		defer batch.Release()
		err = r.attempt.out.WriteRecords(batch)
	}
	r.rowCount = 0
	r.callStartRow = callAlreadyFlushed
	r.isFull = false
	r.hasWrittenBatch = true
	return cmp.Or(err, context.Cause(r.ctx))
}
