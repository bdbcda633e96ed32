package extsort

import (
	"cmp"
	"fmt"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
)

// batchBuilder is a record batch under construction. When it is written, the Arrow batch takes over its memory without
// a copy.
type batchBuilder[V any] struct {
	keyOffsets        []int32 // key i is keyBytes[keyOffsets[i]:keyOffsets[i+1]]
	keyBytes          []byte
	values            []V
	estimateHeapBytes func(V) int
	valueHeapBytes    int // the size in bytes of the memory that the values point to
}

// newBatchBuilder allocates room for count rows whose keys total keyBytes bytes. It allocates no more than one record
// batch can hold.
func newBatchBuilder[V any](o Options[V], count, keyBytes int) *batchBuilder[V] {
	count = min(count, maxBatchRows)
	return &batchBuilder[V]{
		// Allocate 4 KiB extra, because the last key may take the batch beyond maxBatchBytes.
		keyOffsets: make([]int32, 1, count+1), keyBytes: make([]byte, 0, min(keyBytes, maxBatchBytes+4<<10)),
		values: make([]V, 0, count), estimateHeapBytes: o.Codec.EstimateHeapBytes,
	}
}

// isFull reports whether the batch has reached a limit.
func (b *batchBuilder[V]) isFull() bool {
	return len(b.values) >= maxBatchRows || len(b.keyBytes)+b.valueHeapBytes >= maxBatchBytes
}

// finishRow completes a row whose key was appended to keyBytes.
func (b *batchBuilder[V]) finishRow(value V) {
	b.keyOffsets = append(b.keyOffsets, int32(len(b.keyBytes)))
	b.values = append(b.values, value)
	if b.estimateHeapBytes != nil {
		b.valueHeapBytes += b.estimateHeapBytes(value)
	}
}

// newBatchWriter returns a function that converts rows to a record batch, and passes it to out. The batch has the
// columns of o.ResultLayout if that is set.
func (o Options[V]) newBatchWriter(out func(arrow.RecordBatch) error) func(*batchBuilder[V]) error {
	layout := cmp.Or(o.ResultLayout, &ResultLayout[V]{
		KeyField:     arrow.Field{Name: "key", Type: arrow.BinaryTypes.Binary},
		ValueFields:  o.Codec.Fields,
		EncodeValues: o.Codec.Encode,
		EncodeKeys: func(count int, offsets []int32, data []byte) arrow.Array {
			return BinaryColumn(arrow.BinaryTypes.Binary, count, offsets, data)
		},
	})
	schema := arrow.NewSchema(append([]arrow.Field{layout.KeyField}, layout.ValueFields...), nil)

	return func(builder *batchBuilder[V]) error {
		if len(builder.values) == 0 {
			return nil
		}
		columns, err := layout.EncodeValues(builder.values)
		if err != nil {
			return fmt.Errorf("encode values: %w", err)
		}
		columns = append([]arrow.Array{layout.EncodeKeys(len(builder.values), builder.keyOffsets, builder.keyBytes)}, columns...)

		batch := array.NewRecordBatch(schema, columns, int64(len(builder.values)))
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

// FixedWidthColumn makes a fixed-width column that shares the memory of values. V must have that width.
func FixedWidthColumn[V any](t arrow.DataType, values []V) arrow.Array {
	column := array.NewData(t, len(values), []*memory.Buffer{nil, memory.NewBufferBytes(asBytes(values))}, nil, 0, 0)
	defer column.Release()
	return array.MakeFromData(column)
}

// FixedWidthValues is the reverse of FixedWidthColumn, for a column without nulls.
func FixedWidthValues[V any](column arrow.Array) []V {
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
