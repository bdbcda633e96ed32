package pages

import (
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
)

// The functions in this file copy the chunks of a column into one slice, with one element for each row.

// gatherer fills a slice with the values of a chunk that has the same length. An integer keeps its value, and a
// floating-point number keeps its bits.
type gatherer func(to []int64, chunk arrow.Array)

// maxIntegerDigits is the precision of the widest decimal that fits into an int64.
const maxIntegerDigits = 18

// gathererOf returns nil for a type that isn't written as numbers.
func gathererOf(t arrow.DataType) gatherer {
	switch t.ID() {
	case arrow.BOOL:
		return gatherBooleans
	case arrow.INT8:
		return gather[int8]
	case arrow.INT16:
		return gather[int16]
	case arrow.UINT8:
		return gather[uint8]
	case arrow.UINT16:
		return gather[uint16]
	case arrow.INT32, arrow.DATE32:
		return gather[int32]
	case arrow.UINT32, arrow.FLOAT32:
		return gather[uint32]
	case arrow.INT64, arrow.UINT64, arrow.FLOAT64, arrow.TIME64:
		return gather[int64]
	case arrow.TIMESTAMP:
		if t.(*arrow.TimestampType).Unit != arrow.Second { // Parquet lacks this unit
			return gather[int64]
		}
	case arrow.DECIMAL128:
		if t.(*arrow.Decimal128Type).Precision <= maxIntegerDigits {
			return gatherDecimals
		}
	}
	return nil
}

func gather[T arrow.IntType | arrow.UintType](to []int64, chunk arrow.Array) {
	for i, value := range arrow.GetValues[T](chunk.Data(), 1)[:len(to)] {
		to[i] = int64(value)
	}
}

func gatherDecimals(to []int64, chunk arrow.Array) {
	for i, value := range chunk.(*array.Decimal128).Values() {
		to[i] = int64(value.LowBits())
	}
}

func gatherBooleans(to []int64, chunk arrow.Array) {
	unpack(to, chunk.Data().Buffers()[1].Bytes(), chunk.Data().Offset())
}

// unpack fills a slice with the bits of a bitmap, starting at the given bit.
func unpack[T int64 | uint16](to []T, bitmap []byte, first int) {
	for i := range to {
		bit := uint(first + i)
		to[i] = T(bitmap[bit/8] >> (bit % 8) & 1)
	}
}

// extend lengthens a slice by n elements, whose values are undefined. It returns the whole slice, and those elements.
func extend[T any](s []T, n int) (whole, added []T) {
	whole = slices.Grow(s, n)[:len(s)+n]
	return whole, whole[len(s):]
}

func appendNumbers(to []int64, column *arrow.Chunked) []int64 {
	fill := gathererOf(column.DataType())
	for _, chunk := range column.Chunks() {
		var added []int64
		to, added = extend(to, chunk.Len())
		if chunk.NullN() < chunk.Len() { // otherwise the chunk may lack its buffer
			fill(added, chunk)
		}
	}
	return to
}

func isText(t arrow.DataType) bool { return arrow.IsBaseBinary(t.ID()) }

// TextsOf returns a function that reads a row of texts or of bytes without copying it. It returns nil for other types.
func TextsOf(values arrow.Array) func(row int) string {
	switch c := values.(type) {
	case *array.String:
		return c.Value
	case *array.LargeString:
		return c.Value
	case *array.Binary:
		return c.ValueString
	case *array.LargeBinary:
		return c.ValueString
	}
	return nil
}

// appendTexts appends strings that point into the column's memory.
func appendTexts(to []string, column *arrow.Chunked) []string {
	for _, chunk := range column.Chunks() {
		var added []string
		to, added = extend(to, chunk.Len())
		text := TextsOf(chunk)
		for i := range added {
			added[i] = text(i)
		}
	}
	return to
}

// appendLevels appends the definition level of each row, unless no row is NULL.
func appendLevels(to []uint16, column *arrow.Chunked) []uint16 {
	if column.NullN() == 0 {
		return to
	}
	for _, chunk := range column.Chunks() {
		var added []uint16
		to, added = extend(to, chunk.Len())
		if chunk.NullN() > 0 {
			unpack(added, chunk.NullBitmapBytes(), chunk.Data().Offset())
			continue
		}
		for i := range added {
			added[i] = 1
		}
	}
	return to
}

// dropNulls removes the values whose level is 0, in place.
func dropNulls[T any](values []T, levels []uint16) []T {
	kept := 0
	for i, level := range levels {
		values[kept] = values[i]
		kept += int(level)
	}
	return values[:kept]
}
