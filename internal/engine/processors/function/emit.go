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

	pb "github.com/millrace/millrace/api/millracev1"
)

const (
	// emitBytes is how much text gathers before it goes out.
	emitBytes = 128 << 10
	// emitRows and emitData bound a record batch: its rows, and the bytes of
	// any of its columns.
	emitRows = 8 << 10
	emitData = 4 << 20
)

// emitter makes an attempt's function emit, and what to call at the end.
type emitter[O any] func(ctx context.Context, e *env) (emit func(O), finish func() error)

// emitterOf finds how values of type O are written; columns is nil for lines.
func emitterOf[O any]() (emitter[O], []*pb.Column, error) {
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
	return func(ctx context.Context, e *env) (func(O), func() error) {
		var buffer []byte
		flush := func() error {
			if len(buffer) == 0 {
				return context.Cause(ctx)
			}
			_, err := e.out.Write(buffer)
			buffer = buffer[:0]
			return cmp.Or(err, context.Cause(ctx))
		}
		emit := func(o O) {
			buffer = append(add(buffer, o), '\n')
			if len(buffer) >= emitBytes {
				must(flush())
			}
		}
		return emit, flush
	}
}

// must leaves the user's function when its output can't be written.
func must(err error) {
	if err != nil {
		panic(stop{err})
	}
}

// rowEmitter writes a row for each value. Without a value it writes an empty batch, for the columns.
func rowEmitter[O any](columns []column) emitter[O] {
	return func(ctx context.Context, e *env) (func(O), func() error) {
		b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema(fieldsOf(columns), nil))
		written := false
		flush := func() error {
			batch := b.NewRecordBatch()
			defer batch.Release()
			if written && batch.NumRows() == 0 {
				return context.Cause(ctx)
			}
			written = true
			return cmp.Or(e.out.WriteRecords(batch), context.Cause(ctx))
		}
		emit := func(o O) {
			for i := range columns {
				if err := columns[i].append(b.Field(i), unsafe.Add(unsafe.Pointer(&o), columns[i].offset)); err != nil {
					must(fmt.Errorf("column %s: %w", columns[i].name, err))
				}
			}
			if slices.ContainsFunc(b.Fields(), isFull) {
				must(flush())
			}
		}
		return emit, flush
	}
}

// isFull reports whether a column has reached the limit of a record batch.
func isFull(b array.Builder) bool {
	text, ok := b.(interface{ DataLen() int })
	return b.Len() >= emitRows || ok && text.DataLen() >= emitData
}
