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

	workpb "github.com/millrace/millrace/internal/workv1"
)

const (
	// emitBytes is how much text gathers before it goes out.
	emitBytes = 128 << 10
	// emitRows and emitData bound a record batch: its rows, and the bytes of
	// any of its columns.
	emitRows = 8 << 10
	emitData = 4 << 20
)

// emitter makes an attempt's function emit, and the results that it adds to.
type emitter[O any] func(ctx context.Context, e *env) (emit func(O), r results)

// results has the values that a function has emitted.
type results interface {
	// keep follows a call whose values count.
	keep() error
	// drop discards the values of a failed call. It reports false if some have already gone out.
	drop() bool
	// finish writes the remaining values.
	finish() error
}

// callRoom is how many times the usual limits one call may fill before its values go out.
const callRoom = 64

// room returns the multiple of the usual limits at which values go out during a call.
func (e *env) room() int {
	if e.each {
		return callRoom
	}
	return 1
}

// sent is the place of a call's first value once that has gone out.
const sent = -1

// emitterOf finds how values of type O are written; columns is nil for lines.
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
			if l.text = append(add(l.text, o), '\n'); len(l.text) >= emitBytes*e.room() {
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
	l.text, l.call = l.text[:0], sent
	return cmp.Or(err, context.Cause(l.ctx))
}

// must leaves the user's function when its output can't be written.
func must(err error) {
	if err != nil {
		panic(stop{err})
	}
}

// rowEmitter writes a row for each value. Without a value it writes an empty batch, for the columns.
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
			if r.full = r.fills(1); r.full && r.fills(e.room()) {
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

// fills reports whether a column has reached a multiple of the limits of a record batch.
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

// drop writes the rows of the earlier calls, because a builder can't take rows back.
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
	r.rows, r.call, r.full, r.written = 0, sent, false, true
	return cmp.Or(err, context.Cause(r.ctx))
}
