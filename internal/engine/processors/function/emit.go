package function

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"slices"
	"unicode/utf8"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/engine/format"
)

// This file buffers the values that a function emits, as lines or as Arrow rows. A failed call may be retried, so its
// values must not reach the output. Each buffer therefore remembers where the current call's values begin, and the
// caller either commits or rolls back each call. Buffers are normally flushed only between calls. If a single call
// emits too much to hold, its values are written early, and a failure of that call then fails the whole batch.

const (
	// maxBufferedTextBytes is how much text is buffered before it is written.
	maxBufferedTextBytes = 128 << 10
	// maxBufferedRows limits the number of rows in a record batch. maxBufferedColumnBytes limits the bytes in each of
	// its columns.
	maxBufferedRows        = 8 << 10
	maxBufferedColumnBytes = 4 << 20
)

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

// resultColumns returns the columns for values of type t. They are nil if the values are written as lines.
func resultColumns(t reflect.Type) ([]fieldColumn, error) {
	switch {
	case t.Kind() == reflect.String, t == reflect.TypeFor[[]byte]():
		return nil, nil
	case t.Kind() != reflect.Struct:
		return nil, fmt.Errorf("an output can be a string, []byte or a struct, not %v", t)
	}
	if err := checkResultType(t); err != nil {
		return nil, err
	}
	return structColumns(t)
}

// newEmitter returns an attempt's emitter for values with the given columns, or for lines if there are none.
func newEmitter[O any](ctx context.Context, attempt *attemptState, columns []fieldColumn) *emitter[O] {
	if columns == nil {
		return &emitter[O]{attempt: attempt, buffer: &lineEmitBuffer[O]{ctx: ctx, attempt: attempt}}
	}
	return &emitter[O]{attempt: attempt, buffer: newRowEmitBuffer[O](ctx, attempt, columns)}
}

// lineEmitBuffer is the emitBuffer for strings and byte slices. It writes a line for each value.
type lineEmitBuffer[O any] struct {
	ctx             context.Context
	attempt         *attemptState
	text            []byte
	callStartOffset int // where the current call's text begins
}

func (l *lineEmitBuffer[O]) add(line O) error {
	// The cast also works for a slice, whose header begins with the fields of a string header.
	l.text = append(append(l.text, *(*string)(unsafe.Pointer(&line))...), '\n')
	if len(l.text) >= maxBufferedTextBytes*l.attempt.bufferLimitFactor() {
		return l.flush()
	}
	return nil
}

func (l *lineEmitBuffer[O]) commitCall() (err error) {
	if len(l.text) >= maxBufferedTextBytes {
		err = l.flush()
	}
	l.callStartOffset = len(l.text)
	return err
}

func (l *lineEmitBuffer[O]) rollBackCall() bool {
	l.text = l.text[:max(l.callStartOffset, 0)]
	return l.callStartOffset != callAlreadyFlushed
}

func (l *lineEmitBuffer[O]) flush() (err error) {
	if len(l.text) > 0 {
		_, err = l.attempt.out.Write(l.text)
	}

	l.text = l.text[:0]
	l.callStartOffset = callAlreadyFlushed
	return cmp.Or(err, context.Cause(l.ctx))
}

// rowEmitBuffer is the emitBuffer for structs. It writes a row for each value. If there are no values, it writes an
// empty batch, so that later steps learn the columns.
type rowEmitBuffer[O any] struct {
	ctx     context.Context
	attempt *attemptState
	columns []fieldColumn
	builder *array.RecordBuilder
	// checkedText has the builder of each column whose text must be checked for invalid UTF-8, and nil for the others.
	checkedText []*array.StringBuilder
	// current is the value that is being added. A local variable would be allocated for each value.
	current O

	rowCount                int
	callStartRow            int  // the current call's first row
	hasPartialRow           bool // some columns have one more value, because another column's value has failed
	isFull, hasWrittenBatch bool
}

func newRowEmitBuffer[O any](ctx context.Context, attempt *attemptState, columns []fieldColumn) *rowEmitBuffer[O] {
	if attempt.step.GetJsonRows() != nil {
		var routing []fieldColumn
		for _, i := range attempt.routingColumnIndexes(columns) {
			routing = append(routing, columns[i])
		}
		columns = append(routing, newJSONRowColumn(reflect.TypeFor[O](), attempt))
	}

	r := &rowEmitBuffer[O]{ctx: ctx, attempt: attempt, columns: columns, checkedText: make([]*array.StringBuilder, len(columns))}
	r.builder = array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema(toArrowFields(columns), nil))
	for i, c := range columns {
		checksItself := c.jsonShape != "" || c.name == format.JSONRowColumn
		if attempt.step.GetChecksUtf8() && !checksItself {
			r.checkedText[i], _ = r.builder.Field(i).(*array.StringBuilder)
		}
	}
	return r
}

func (r *rowEmitBuffer[O]) add(value O) error {
	if r.hasPartialRow {
		if err := r.flush(); err != nil {
			return err
		}
	}

	r.current = value
	r.hasPartialRow = true
	for i := range r.columns {
		c := &r.columns[i]
		if err := c.appendValue(r.builder.Field(i), unsafe.Add(unsafe.Pointer(&r.current), c.structOffset)); err != nil {
			return newBadValueError(c.name, err)
		}
		if text := r.checkedText[i]; text != nil && !utf8.Valid(text.BinaryBuilder.Value(r.rowCount)) {
			return newBadValueError(c.name, strictjson.ErrInvalidUTF8)
		}
	}
	r.hasPartialRow = false
	r.rowCount++

	r.isFull = r.reachesLimitTimes(1)
	if r.isFull && r.reachesLimitTimes(r.attempt.bufferLimitFactor()) {
		return r.flush()
	}
	return nil
}

// reachesLimitTimes reports whether any column has reached the given multiple of a record batch's limits.
func (r *rowEmitBuffer[O]) reachesLimitTimes(times int) bool {
	return r.rowCount >= maxBufferedRows*times || slices.ContainsFunc(r.builder.Fields(), func(b array.Builder) bool {
		text, ok := b.(interface{ DataLen() int })
		return ok && text.DataLen() >= maxBufferedColumnBytes*times
	})
}

func (r *rowEmitBuffer[O]) commitCall() (err error) {
	if r.isFull || r.hasPartialRow {
		err = r.flush()
	}
	r.callStartRow = r.rowCount
	return err
}

// rollBackCall discards the current call's rows. A builder can't remove rows, so it writes out only the rows of the
// earlier calls.
func (r *rowEmitBuffer[O]) rollBackCall() bool {
	if r.callStartRow != callAlreadyFlushed && (r.callStartRow < r.rowCount || r.hasPartialRow) {
		r.rowCount = r.callStartRow
		unwindOnError(r.flush())
		r.callStartRow = 0
	}
	return r.callStartRow != callAlreadyFlushed
}

func (r *rowEmitBuffer[O]) flush() (err error) {
	columns := make([]arrow.Array, len(r.columns))
	for i, b := range r.builder.Fields() {
		all := b.NewArray()
		defer all.Release()
		if r.isFull {
			reserveForNextBatch(b, all)
		}
		columns[i] = array.NewSlice(all, 0, int64(r.rowCount))
		defer columns[i].Release()
	}
	if r.rowCount > 0 || !r.hasWrittenBatch {
		batch := array.NewRecordBatch(r.builder.Schema(), columns, int64(r.rowCount))
		defer batch.Release()
		err = r.attempt.out.WriteRecords(batch)
	}
	r.rowCount = 0
	r.callStartRow = callAlreadyFlushed
	r.isFull = false
	r.hasPartialRow = false
	r.hasWrittenBatch = true
	return cmp.Or(err, context.Cause(r.ctx))
}

// reserveForNextBatch gives an empty builder the capacity for values like those of the previous record batch. Otherwise
// the builder would grow from nothing for each record batch, and copy its values at each step.
func reserveForNextBatch(b array.Builder, previous arrow.Array) {
	b.Reserve(min(previous.Len(), maxBufferedRows))
	if text, ok := previous.(array.BinaryLike); ok {
		size := bitutil.NextPowerOf2(len(text.ValueBytes())) // the capacity that the builder had reached
		b.(interface{ ReserveData(int) }).ReserveData(min(size, maxBufferedColumnBytes))
	}
}
