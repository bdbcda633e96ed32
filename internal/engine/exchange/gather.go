package exchange

import (
	"errors"
	"fmt"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// To gather rows is to copy ranges of rows from several Arrow arrays into a new one. An array consists of buffers and
// child arrays, and each is gathered separately. Buffer 0 is the validity bitmap, buffer 1 contains the fixed-width
// values or the offsets, and buffer 2 contains the bytes of strings. A range of rows determines a range of bytes or of
// child rows, so nested types are gathered recursively.

// rowRange selects the rows [from, to) of the batch or array that has the index sourceIndex in a list.
type rowRange struct{ sourceIndex, from, to int }

// gatherRows copies row ranges of batches with equal types into one batch. Arrow's Concatenate and Take would copy the
// data twice, and don't support DuckDB's unions. The result shares the first batch's dictionaries until it is
// released.
func gatherRows(batches []arrow.RecordBatch, ranges []rowRange) (arrow.RecordBatch, error) {
	schema := batches[0].Schema()
	columns := make([]arrow.Array, schema.NumFields())
	sources := make([]arrow.ArrayData, len(batches))
	for i := range columns {
		for n, batch := range batches {
			sources[n] = batch.Column(i).Data()
		}
		data, err := gatherArrays(sources, ranges)
		if err != nil {
			return nil, processor.Fatal("the column %q can't be exchanged: %v", schema.Field(i).Name, err)
		}
		columns[i] = array.MakeFromData(data)
		data.Release()
		defer columns[i].Release()
	}
	return array.NewRecordBatch(schema, columns, int64(columns[0].Len())), nil
}

// TakeRows returns some rows of a batch. The caller releases the result.
func TakeRows(batch arrow.RecordBatch, rows []int64) (_ arrow.RecordBatch, err error) {
	columns := make([]arrow.Array, batch.NumCols())
	for i, column := range batch.Columns() {
		columns[i], err = TakeColumnRows(column, rows)
		if err != nil {
			return nil, fmt.Errorf("the column %q: %w", batch.ColumnName(i), err)
		}
		defer columns[i].Release()
	}
	return array.NewRecordBatch(batch.Schema(), columns, int64(len(rows))), nil
}

// TakeColumnRows returns some rows of a column. The caller releases the result.
func TakeColumnRows(column arrow.Array, rows []int64) (arrow.Array, error) {
	var runs []rowRange
	for i, row := range rows {
		if i == 0 || row != rows[i-1]+1 {
			runs = append(runs, rowRange{from: int(row)})
		}
		runs[len(runs)-1].to = int(row) + 1
	}

	switch len(runs) {
	case 0:
		return array.NewSlice(column, 0, 0), nil
	case 1:
		return array.NewSlice(column, rows[0], int64(runs[0].to)), nil
	}
	if data, err := gatherArrays([]arrow.ArrayData{column.Data()}, runs); err == nil {
		defer data.Release()
		return array.MakeFromData(data), nil
	}
	// gatherArrays doesn't support this type, so use Arrow's Concatenate. Queries never write such types.
	parts := make([]arrow.Array, len(runs))
	for i, run := range runs {
		parts[i] = array.NewSlice(column, int64(run.from), int64(run.to))
		defer parts[i].Release()
	}
	return array.Concatenate(parts, memory.DefaultAllocator)
}

// ConcatColumns copies columns of one type into one.
func ConcatColumns(columns ...arrow.Array) (arrow.Array, error) {
	sources := make([]arrow.ArrayData, len(columns))
	all := make([]rowRange, len(columns))
	for i, column := range columns {
		sources[i] = column.Data()
		all[i] = rowRange{i, 0, column.Len()}
	}
	data, err := gatherArrays(sources, all)
	if err != nil {
		return array.Concatenate(columns, memory.DefaultAllocator)
	}
	return array.MakeFromData(data), nil
}

// The limits of a record batch that CoalesceBatches makes.
const maxCoalescedRows, maxCoalescedBytes = 2048, 1 << 20

// CoalesceBatches concatenates small adjacent record batches that have the same schema.
func CoalesceBatches(records processor.Records) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		pending := &groupBuffer{}
		pendingBytes := 0
		defer pending.releaseBatches()

		flush := func() bool {
			defer pending.releaseBatches()
			pendingBytes = 0
			if len(pending.batches) > 1 && pending.batches[0].NumCols() > 0 {
				// If gatherRows doesn't support a column's type, the batches are yielded one by one below.
				if all, err := gatherRows(pending.batches, pending.rowRanges); err == nil {
					defer all.Release()
					return yield(all, nil)
				}
			}
			return !slices.ContainsFunc(pending.batches, func(batch arrow.RecordBatch) bool { return !yield(batch, nil) })
		}

		for batch, err := range records {
			if err != nil {
				yield(nil, err)
				return
			}

			batchBytes := meanRowBytes(batch) * int(batch.NumRows())
			fits := pendingBytes+batchBytes <= maxCoalescedBytes && pending.rowCount+batch.NumRows() <= maxCoalescedRows
			canJoin := fits && len(pending.batches) > 0 && format.SameSchema(pending.batches[0].Schema(), batch.Schema())
			if !canJoin {
				if more := flush(); !more {
					return
				}
			}
			pending.retainRows(batch, 0, int(batch.NumRows()))
			pendingBytes += batchBytes
		}
		flush()
	}
}

// rowSelection is a list of row ranges of several arrays. No range is empty. Row numbers count from the
// start of an array's buffers, so they include the array's offset.
type rowSelection struct {
	sources  []arrow.ArrayData
	ranges   []rowRange
	rowCount int
}

func selectRows(sources []arrow.ArrayData, ranges []rowRange) rowSelection {
	s := rowSelection{sources: sources, ranges: make([]rowRange, 0, len(ranges))}
	for _, r := range ranges {
		if offset := sources[r.sourceIndex].Offset(); r.from < r.to {
			s.ranges = append(s.ranges, rowRange{r.sourceIndex, r.from + offset, r.to + offset})
			s.rowCount = s.rowCount + r.to - r.from
		}
	}
	return s
}

// gatherArrays is like gatherRows, but for a single column.
func gatherArrays(sources []arrow.ArrayData, ranges []rowRange) (_ arrow.ArrayData, err error) {
	s := selectRows(sources, ranges)
	dataType := sources[0].DataType()
	layout := dataType
	if extension, ok := dataType.(arrow.ExtensionType); ok {
		layout = extension.StorageType()
	}

	valid, nulls := s.gatherValidity()
	// For a nested type, childRanges selects the rows of the child arrays. For text, it selects the bytes.
	buffers := []*memory.Buffer{valid, nil}
	childRanges := s.ranges
	switch t := layout.(type) {
	case *arrow.NullType:
		return array.NewNull(s.rowCount).Data(), nil
	case *arrow.BooleanType:
		buffers[1] = s.gatherBitmap(1)
	case *arrow.DictionaryType:
		buffers[1] = s.gatherValues(1, t.BitWidth()/8, s.ranges)
		dictionary := sources[0].Dictionary().(*array.Data)
		return array.NewDataWithDictionary(dataType, s.rowCount, buffers, nulls, 0, dictionary), s.checkSameDictionary()
	case arrow.FixedWidthDataType:
		buffers[1] = s.gatherValues(1, t.BitWidth()/8, s.ranges)
	case *arrow.StringType, *arrow.BinaryType, *arrow.ListType, *arrow.MapType:
		buffers[1], childRanges, err = gatherOffsets[int32](s, math.MaxInt32)
	case *arrow.LargeStringType, *arrow.LargeBinaryType, *arrow.LargeListType:
		buffers[1], childRanges, err = gatherOffsets[int64](s, math.MaxInt64)
	case *arrow.FixedSizeListType:
		buffers = buffers[:1]
		for i, r := range childRanges {
			childRanges[i] = rowRange{r.sourceIndex, r.from * int(t.Len()), r.to * int(t.Len())}
		}
	case *arrow.StructType:
		buffers = buffers[:1]
	case *arrow.SparseUnionType:
		buffers[1] = s.gatherValues(1, 1, s.ranges)
	default:
		return nil, errors.New("it has the Arrow type " + dataType.String())
	}
	if err != nil {
		return nil, err
	}

	if arrow.IsBaseBinary(layout.ID()) {
		buffers = append(buffers, s.gatherValues(2, 1, childRanges))
	}
	children, err := s.gatherChildren(childRanges)
	for _, child := range children {
		defer child.Release()
	}
	if err != nil {
		return nil, err
	}
	return array.NewData(dataType, s.rowCount, buffers, children, nulls, 0), nil
}

// sourceBuffer returns buffer n of a source array, or nil if that buffer is absent.
func (s rowSelection) sourceBuffer(source, n int) []byte {
	if all := s.sources[source].Buffers(); n < len(all) && all[n] != nil {
		return all[n].Bytes()
	}
	return nil
}

// gatherValidity returns the validity bitmap of the selected values, and the number of NULLs.
func (s rowSelection) gatherValidity() (*memory.Buffer, int) {
	for i, source := range s.sources {
		if source.NullN() != 0 && len(s.sourceBuffer(i, 0)) > 0 {
			valid := s.gatherBitmap(0)
			return valid, s.rowCount - bitutil.CountSetBits(valid.Bytes(), 0, s.rowCount)
		}
	}
	return nil, 0
}

// gatherBitmap copies the selected rows of a bitmap buffer into a new bitmap. A missing source bitmap counts as all
// ones.
func (s rowSelection) gatherBitmap(buffer int) *memory.Buffer {
	all := make([]byte, bitutil.BytesForBits(int64(s.rowCount)))
	at := 0
	for _, r := range s.ranges {
		from := s.sourceBuffer(r.sourceIndex, buffer)
		for i := r.from; i < r.to; i, at = i+1, at+1 {
			bitutil.SetBitTo(all, at, len(from) == 0 || bitutil.BitIsSet(from, i))
		}
	}
	return memory.NewBufferBytes(all)
}

// gatherValues copies the ranges of a buffer into a new buffer. The argument width is the size of one value in bytes.
func (s rowSelection) gatherValues(buffer, width int, ranges []rowRange) *memory.Buffer {
	count := 0
	for _, r := range ranges {
		count += r.to - r.from
	}
	all := make([]byte, 0, count*width)
	for _, r := range ranges {
		all = append(all, s.sourceBuffer(r.sourceIndex, buffer)[r.from*width:r.to*width]...)
	}
	return memory.NewBufferBytes(all)
}

// gatherOffsets returns the offsets buffer for the selected strings or lists. It also returns the ranges of bytes
// or list elements that hold their contents.
func gatherOffsets[T int32 | int64](s rowSelection, maxOffset T) (*memory.Buffer, []rowRange, error) {
	all := make([]T, 1, s.rowCount+1)
	contentRanges := make([]rowRange, len(s.ranges))
	for i, r := range s.ranges {
		offsets := arrow.GetData[T](s.sourceBuffer(r.sourceIndex, 1))
		end := all[len(all)-1]
		first := offsets[r.from]
		last := offsets[r.to]
		if last-first > maxOffset-end {
			return nil, nil, errors.New("its values are too large")
		}
		for _, at := range offsets[r.from+1 : r.to+1] {
			all = append(all, at-first+end)
		}
		contentRanges[i] = rowRange{r.sourceIndex, int(first), int(last)}
	}
	return memory.NewBufferBytes(arrow.GetBytes(all)), contentRanges, nil
}

// gatherChildren gathers the ranges of each child array.
func (s rowSelection) gatherChildren(ranges []rowRange) (children []arrow.ArrayData, _ error) {
	for i := range s.sources[0].Children() {
		sources := make([]arrow.ArrayData, len(s.sources))
		for n, source := range s.sources {
			sources[n] = source.Children()[i]
		}
		child, err := gatherArrays(sources, ranges)
		if err != nil {
			return nil, err
		}
		children = append(children, child)
	}
	return children, nil
}

// checkSameDictionary fails unless all sources have the same dictionary.
func (s rowSelection) checkSameDictionary() error {
	for _, other := range s.sources[1:] {
		if other.Dictionary() == s.sources[0].Dictionary() {
			continue
		}
		want, got := array.MakeFromData(s.sources[0].Dictionary()), array.MakeFromData(other.Dictionary())
		isEqual := array.Equal(want, got)
		want.Release()
		got.Release()
		if !isEqual {
			return errors.New("its dictionary changes; cast the column to VARCHAR")
		}
	}
	return nil
}

// meanRowBytes returns the mean size of a batch's rows, and at least 1. It overestimates the size for a slice of a
// larger batch.
func meanRowBytes(batch arrow.RecordBatch) int {
	size := 0
	for _, column := range batch.Columns() {
		size += arrayBytes(column.Data())
	}
	return size/max(int(batch.NumRows()), 1) + 1
}

// arrayBytes returns the size of an array without its dictionary.
func arrayBytes(data arrow.ArrayData) (size int) {
	for _, b := range data.Buffers() {
		if b != nil {
			size += b.Len()
		}
	}
	for _, child := range data.Children() {
		size += arrayBytes(child)
	}
	return size
}
