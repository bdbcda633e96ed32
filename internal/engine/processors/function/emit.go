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

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// emitBytes is how much text is buffered before it is written.
	emitBytes = 128 << 10
	// emitRows limits the number of rows in a record batch. emitData limits the bytes in each of its columns.
	emitRows = 8 << 10
	emitData = 4 << 20
)

// emitter creates an attempt's emit function. It also returns the buffer in which that function collects the
// values.
type emitter[O any] func(ctx context.Context, e *env) (emit func(O), r results)

// results buffers the values that a function has emitted.
type results interface {
	// keep commits the values of the latest call.
	keep() error
	// drop discards the values of a failed call. It returns false if some of them were already written.
	drop() bool
	// finish writes the remaining values.
	finish() error
}

// callRoom is the factor by which the output buffer may exceed its usual limits while a call is running. Beyond
// that, the call's values are written before the call ends.
const callRoom = 64

// room returns the factor by which the output buffer's limits are currently multiplied: callRoom during a call for
// one record, and 1 otherwise.
func (e *env) room() int {
	if e.each {
		return callRoom
	}
	return 1
}

// sent is stored in place of the buffer position at which the current call's values begin. It means that the
// buffer was flushed, so these values can't be dropped any more.
const sent = -1

// emitterOf returns the emitter for values of type O, and the output's columns. The columns are nil if the values
// are written as lines.
func emitterOf[O any]() (emitter[O], []*workpb.Column, error) {
	t := reflect.TypeFor[O]()
	switch {
	case t.Kind() == reflect.String:
		return lineEmitter(func(to []byte, o O) []byte { return append(to, *(*string)(unsafe.Pointer(&o))...) }), nil, nil
	case t == reflect.TypeFor[[]byte]():
		return lineEmitter(func(to []byte, o O) []byte { return append(to, *(*[]byte)(unsafe.Pointer(&o))...) }), nil, nil
	case t.Kind() == reflect.Struct:
		columns, err := columnsOf(t)
		return rowEmitter[O](columns), describe(columns), err
	}
	return nil, nil, fmt.Errorf("an output can be a string, []byte or a struct, not %v", t)
}

// lineEmitter writes a line for each value.
func lineEmitter[O any](add func(to []byte, o O) []byte) emitter[O] {
	return func(ctx context.Context, e *env) (func(O), results) {
		l := &lineResults{ctx: ctx, env: e}
		return func(o O) {
			l.text = append(add(l.text, o), '\n')
			if len(l.text) >= emitBytes*e.room() {
				must(l.finish())
			}
		}, l
	}
}

// lineResults gathers lines.
type lineResults struct {
	ctx  context.Context
	env  *env
	text []byte
	call int // where the current call's text begins
}

func (l *lineResults) keep() (err error) {
	if len(l.text) >= emitBytes {
		err = l.finish()
	}
	l.call = len(l.text)
	return err
}

func (l *lineResults) drop() bool {
	l.text = l.text[:max(l.call, 0)]
	return l.call != sent
}

func (l *lineResults) finish() (err error) {
	if len(l.text) > 0 {
		_, err = l.env.out.Write(l.text)
	}
	l.text = l.text[:0]
	l.call = sent
	return cmp.Or(err, context.Cause(l.ctx))
}

// must panics if err, an error from writing the output, is not nil. The panic unwinds the user's function.
func must(err error) {
	if err != nil {
		panic(stop{err})
	}
}

// rowEmitter writes a row for each value. If there are no values, it writes an empty batch, so that later steps
// learn the columns.
func rowEmitter[O any](columns []column) emitter[O] {
	return func(ctx context.Context, e *env) (func(O), results) {
		b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema(fieldsOf(columns), nil))
		r := &rowResults{ctx: ctx, env: e, builder: b}
		return func(o O) {
			for i := range columns {
				if err := columns[i].append(b.Field(i), unsafe.Add(unsafe.Pointer(&o), columns[i].offset)); err != nil {
					must(fmt.Errorf("column %s: %w", columns[i].name, err))
				}
			}
			r.rows++
			r.full = r.fills(1)
			if r.full && r.fills(e.room()) {
				must(r.finish())
			}
		}, r
	}
}

// rowResults gathers rows.
type rowResults struct {
	ctx           context.Context
	env           *env
	builder       *array.RecordBuilder
	rows          int
	call          int // the current call's first row
	full, written bool
}

// fills reports whether any column has reached the given multiple of a record batch's limits.
func (r *rowResults) fills(times int) bool {
	return r.rows >= emitRows*times || slices.ContainsFunc(r.builder.Fields(), func(b array.Builder) bool {
		text, ok := b.(interface{ DataLen() int })
		return ok && text.DataLen() >= emitData*times
	})
}

func (r *rowResults) keep() (err error) {
	if r.full {
		err = r.finish()
	}
	r.call = r.rows
	return err
}

// drop discards the current call's rows. A builder can't remove rows, so drop writes out only the rows of the
// earlier calls.
func (r *rowResults) drop() bool {
	if r.call != sent && r.call < r.rows {
		r.rows = r.call
		must(r.finish())
		r.call = 0
	}
	return r.call != sent
}

func (r *rowResults) finish() (err error) {
	all := r.builder.NewRecordBatch()
	defer all.Release()
	if r.rows > 0 || !r.written {
		batch := all.NewSlice(0, int64(r.rows))
		defer batch.Release()
		err = r.env.out.WriteRecords(batch)
	}
	r.rows = 0
	r.call = sent
	r.full = false
	r.written = true
	return cmp.Or(err, context.Cause(r.ctx))
}
