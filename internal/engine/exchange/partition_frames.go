package exchange

import (
	"errors"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/processor"
)

// This file is the inner loop of the partition sort (partition.go): given the sorted order as a list of rowRefs, it
// copies the rows into frames, one column at a time. Strings and fixed-width types have specialized copiers, and all
// other types fall back to gatherArrays.

// rowRef identifies a row in a list of batches, each of which has at most duckdbVectorRows rows.
type rowRef uint32

const (
	rowRefBytes = 4
	// duckdbVectorRows is the number of rows that DuckDB processes at a time.
	duckdbVectorRows = 2048
)

func (r rowRef) batchIndex() int { return int(r / duckdbVectorRows) }
func (r rowRef) rowIndex() int   { return int(r % duckdbVectorRows) }

// frameBuilder copies the rows of a partitionSorter into frames. Whereas gatherRows copies ranges of rows, it is made
// for single rows, and it reuses its buffers so that they stay in the CPU's cache.
type frameBuilder struct {
	schema  *arrow.Schema
	copiers []columnCopier
}

// columnCopier copies some rows of one column. The result is valid until the next call.
type columnCopier func([]rowRef) (arrow.ArrayData, error)

// bufferCopier is like columnCopier, but returns only the array's buffers, with nil for the validity bitmap.
type bufferCopier func([]rowRef) ([]*memory.Buffer, error)

func newFrameBuilder(batches []arrow.RecordBatch, partitionEnds []uint32) *frameBuilder {
	b := &frameBuilder{schema: batches[0].Schema()}
	for column := range b.schema.NumFields() - 1 {
		b.copiers = append(b.copiers, newColumnCopier(batches, column))
	}
	b.copiers = append(b.copiers, newKeyCopier(partitionEnds))
	return b
}

// nextFrame copies the next rows of the sorted order. The caller releases the frame before the next call.
func (b *frameBuilder) nextFrame(rows []rowRef) (arrow.RecordBatch, error) {
	columns := make([]arrow.Array, len(b.copiers))
	for i, copyColumn := range b.copiers {
		data, err := copyColumn(rows)
		if err != nil {
			return nil, processor.Fatal("the column %q can't be exchanged: %v", b.schema.Field(i).Name, err)
		}
		columns[i] = array.MakeFromData(data)
		data.Release()
		defer columns[i].Release()
	}
	return array.NewRecordBatch(b.schema, columns, int64(len(rows))), nil
}

// newKeyCopier derives each row's partition number from its position, which saves a cache miss for each row.
func newKeyCopier(partitionEnds []uint32) columnCopier {
	var keys []uint32
	var position, partition uint32
	return func(rows []rowRef) (arrow.ArrayData, error) {
		keys = resizeSlice(keys, len(rows))
		for i := range keys {
			for partitionEnds[partition] == position {
				partition++
			}
			keys[i] = partition
			position++
		}
		return array.NewData(arrow.PrimitiveTypes.Uint32, len(rows), []*memory.Buffer{nil, toArrowBuffer(keys)}, nil, 0, 0), nil
	}
}

// newColumnCopier chooses the fastest copier for a column's type. A value is copied as any type of the same width.
func newColumnCopier(batches []arrow.RecordBatch, column int) columnCopier {
	s := rowSelection{sources: make([]arrow.ArrayData, len(batches))}
	for i, batch := range batches {
		s.sources[i] = batch.Column(column).Data()
	}

	switch t := s.sources[0].DataType().(type) {
	case *arrow.DictionaryType, arrow.ExtensionType: // these may have a fixed width, but need gatherArrays
	case *arrow.StringType, *arrow.BinaryType:
		return withValidity(s, newTextCopier(s))
	case arrow.FixedWidthDataType:
		switch t.BitWidth() {
		case 8:
			return withValidity(s, newFixedWidthCopier[uint8](s))
		case 16:
			return withValidity(s, newFixedWidthCopier[uint16](s))
		case 32:
			return withValidity(s, newFixedWidthCopier[uint32](s))
		case 64:
			return withValidity(s, newFixedWidthCopier[uint64](s))
		case 128:
			return withValidity(s, newFixedWidthCopier[arrow.MonthDayNanoInterval](s))
		}
	}

	var ranges []rowRange
	return func(rows []rowRef) (arrow.ArrayData, error) {
		ranges = resizeSlice(ranges, len(rows))
		for i, r := range rows {
			ranges[i] = rowRange{r.batchIndex(), r.rowIndex(), r.rowIndex() + 1}
		}
		return gatherArrays(s.sources, ranges)
	}
}

// withValidity returns a copier that adds the validity bitmap to the other buffers.
func withValidity(s rowSelection, copyBuffers bufferCopier) columnCopier {
	bitmaps := make([][]byte, len(s.sources)) // nil for a source without NULLs
	offsets := make([]int, len(s.sources))
	hasNulls := false
	for i, source := range s.sources {
		if source.NullN() != 0 && len(s.sourceBuffer(i, 0)) > 0 {
			bitmaps[i] = s.sourceBuffer(i, 0)
			offsets[i] = source.Offset()
			hasNulls = true
		}
	}

	return func(rows []rowRef) (arrow.ArrayData, error) {
		buffers, err := copyBuffers(rows)
		if err != nil {
			return nil, err
		}
		nulls := 0
		if hasNulls {
			valid := make([]byte, bitutil.BytesForBits(int64(len(rows))))
			for i, r := range rows {
				if from := bitmaps[r.batchIndex()]; from == nil || bitutil.BitIsSet(from, offsets[r.batchIndex()]+r.rowIndex()) {
					bitutil.SetBit(valid, i)
				} else {
					nulls++
				}
			}
			buffers[0] = toArrowBuffer(valid)
		}
		return array.NewData(s.sources[0].DataType(), len(rows), buffers, nil, nulls, 0), nil
	}
}

func newFixedWidthCopier[T arrow.FixedWidthType](s rowSelection) bufferCopier {
	from := valueBuffers[T](s)
	var buffer []T
	return func(rows []rowRef) ([]*memory.Buffer, error) {
		to := resizeSlice(buffer, len(rows))
		for i, r := range rows {
			to[i] = from[r/duckdbVectorRows][r%duckdbVectorRows]
		}
		buffer = to
		return []*memory.Buffer{nil, toArrowBuffer(to)}, nil
	}
}

// newTextCopier copies strings in two passes. The first computes their offsets and total size, and the second copies
// their bytes.
func newTextCopier(s rowSelection) bufferCopier {
	sourceOffsets := valueBuffers[int32](s)
	sourceTexts := make([][]byte, len(s.sources))
	for i := range sourceTexts {
		sourceTexts[i] = s.sourceBuffer(i, 2)
	}

	var sourceStarts, offsets []int32
	var text []byte
	return func(rows []rowRef) ([]*memory.Buffer, error) {
		sourceStarts = resizeSlice(sourceStarts, len(rows))
		offsets = resizeSlice(offsets, len(rows)+1)
		size := 0
		for i, r := range rows {
			bounds := sourceOffsets[r.batchIndex()][r.rowIndex():]
			size += int(bounds[1] - bounds[0])
			sourceStarts[i] = bounds[0]
			offsets[i+1] = int32(size)
		}
		if size > math.MaxInt32 {
			return nil, errors.New("its values are too large")
		}

		text = resizeSlice(text, size)
		for i, r := range rows {
			copy(text[offsets[i]:offsets[i+1]], sourceTexts[r.batchIndex()][sourceStarts[i]:])
		}
		return []*memory.Buffer{nil, toArrowBuffer(offsets), toArrowBuffer(text)}, nil
	}
}

// valueBuffers returns the values of each source, or the offsets if the sources contain text.
func valueBuffers[T arrow.FixedWidthType](s rowSelection) [][]T {
	all := make([][]T, len(s.sources))
	for i, source := range s.sources {
		all[i] = arrow.GetData[T](s.sourceBuffer(i, 1))[source.Offset():]
	}
	return all
}

// resizeSlice returns a slice of n elements, which reuses the memory of s if that is large enough.
func resizeSlice[T any](s []T, n int) []T { return slices.Grow(s[:0], n)[:n] }

func toArrowBuffer[T arrow.FixedWidthType](values []T) *memory.Buffer {
	return memory.NewBufferBytes(arrow.GetBytes(values))
}
