package sorted

import (
	"cmp"
	"fmt"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
)

// rows is a record batch under construction. When it is written, the Arrow batch takes over its memory without a
// copy.
type rows[V any] struct {
	offsets []int32
	data    []byte
	values  []V
	weigh   func(V) int
	weight  int // the size in bytes of the memory that the values point to
}

// newRows allocates room for count rows whose keys total keyBytes bytes. It allocates no more than one record
// batch can hold.
func newRows[V any](o Options[V], count, keyBytes int) *rows[V] {
	count = min(count, batchRows)
	return &rows[V]{
		// Allocate 4 KiB extra, because the last key may take the batch beyond batchBytes.
		offsets: make([]int32, 1, count+1), data: make([]byte, 0, min(keyBytes, batchBytes+4<<10)),
		values: make([]V, 0, count), weigh: o.Codec.Weigh,
	}
}

// full reports whether the batch has reached a limit.
func (r *rows[V]) full() bool {
	return len(r.values) >= batchRows || len(r.data)+r.weight >= batchBytes
}

// finishRow completes a row whose key was appended to data.
func (r *rows[V]) finishRow(value V) {
	r.offsets = append(r.offsets, int32(len(r.data)))
	r.values = append(r.values, value)
	if r.weigh != nil {
		r.weight += r.weigh(value)
	}
}

// writer returns a function that converts rows to a record batch, and passes it to out. The batch has the columns
// of o.Form if that is set.
func (o Options[V]) writer(out func(arrow.RecordBatch) error) func(*rows[V]) error {
	form := cmp.Or(o.Form, &Form[V]{
		Key: arrow.Field{Name: "key", Type: arrow.BinaryTypes.Binary}, Fields: o.Codec.Fields, Columns: o.Codec.Columns,
		Keys: func(count int, offsets []int32, data []byte) arrow.Array {
			return BinaryColumn(arrow.BinaryTypes.Binary, count, offsets, data)
		},
	})
	schema := arrow.NewSchema(append([]arrow.Field{form.Key}, form.Fields...), nil)
	return func(r *rows[V]) error {
		if len(r.values) == 0 {
			return nil
		}
		columns, err := form.Columns(r.values)
		if err != nil {
			return fmt.Errorf("encode values: %w", err)
		}
		columns = append([]arrow.Array{form.Keys(len(r.values), r.offsets, r.data)}, columns...)
		batch := array.NewRecordBatch(schema, columns, int64(len(r.values)))
		for _, c := range columns {
			c.Release()
		}
		defer batch.Release()
		return out(batch)
	}
}

// BinaryColumn makes a binary or string column that shares the memory of offsets and data.
func BinaryColumn(t arrow.DataType, count int, offsets []int32, data []byte) arrow.Array {
	parts := []*memory.Buffer{nil, memory.NewBufferBytes(asBytes(offsets)), memory.NewBufferBytes(data)}
	column := array.NewData(t, count, parts, nil, 0, 0)
	defer column.Release()
	return array.MakeFromData(column)
}

// FixedColumn makes a fixed-width column that shares the memory of values. V must have that width.
func FixedColumn[V any](t arrow.DataType, values []V) arrow.Array {
	column := array.NewData(t, len(values), []*memory.Buffer{nil, memory.NewBufferBytes(asBytes(values))}, nil, 0, 0)
	defer column.Release()
	return array.MakeFromData(column)
}

// FixedValues is the reverse of FixedColumn, for a column without nulls.
func FixedValues[V any](column arrow.Array) []V {
	data := column.Data()
	if data.Len() == 0 {
		return nil
	}
	first := unsafe.Pointer(unsafe.SliceData(data.Buffers()[1].Bytes()))
	return unsafe.Slice((*V)(first), data.Offset()+data.Len())[data.Offset():]
}

func asBytes[V any](values []V) []byte {
	var v V
	return unsafe.Slice((*byte)(unsafe.Pointer(unsafe.SliceData(values))), len(values)*int(unsafe.Sizeof(v)))
}
