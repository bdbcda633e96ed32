package pages

import (
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
)

// The functions in this file copy the chunks of an Arrow column into one slice, with one element for each row. Every
// fixed-width type becomes int64 and every text type becomes string, so the encoder needs only two code paths.

// int64Copier fills a slice with the values of a chunk that has the same length. An integer keeps its value, and a
// floating-point number keeps its bits.
type int64Copier func(to []int64, chunk arrow.Array)

// maxInt64DecimalDigits is the precision of the widest decimal that fits into an int64.
const maxInt64DecimalDigits = 18

// int64CopierFor returns nil for a type that isn't written as numbers.
func int64CopierFor(t arrow.DataType) int64Copier {
	switch t.ID() {
	case arrow.BOOL:
		return copyBooleans
	case arrow.INT8:
		return copyIntegers[int8]
	case arrow.INT16:
		return copyIntegers[int16]
	case arrow.UINT8:
		return copyIntegers[uint8]
	case arrow.UINT16:
		return copyIntegers[uint16]
	case arrow.INT32, arrow.DATE32:
		return copyIntegers[int32]
	case arrow.UINT32, arrow.FLOAT32:
		return copyIntegers[uint32]
	case arrow.INT64, arrow.UINT64, arrow.FLOAT64, arrow.TIME64:
		return copyIntegers[int64]
	case arrow.TIMESTAMP:
		if t.(*arrow.TimestampType).Unit != arrow.Second { // Parquet lacks this unit
			return copyIntegers[int64]
		}
	case arrow.DECIMAL128:
		if t.(*arrow.Decimal128Type).Precision <= maxInt64DecimalDigits {
			return copyDecimals
		}
	}
	return nil
}

func copyIntegers[T arrow.IntType | arrow.UintType](to []int64, chunk arrow.Array) {
	for i, value := range arrow.GetValues[T](chunk.Data(), 1)[:len(to)] {
		to[i] = int64(value)
	}
}

func copyDecimals(to []int64, chunk arrow.Array) {
	for i, value := range chunk.(*array.Decimal128).Values() {
		to[i] = int64(value.LowBits())
	}
}

func copyBooleans(to []int64, chunk arrow.Array) {
	unpackBitmap(to, chunk.Data().Buffers()[1].Bytes(), chunk.Data().Offset())
}

// unpackBitmap fills a slice with the bits of a bitmap, starting at the given bit.
func unpackBitmap[T int64 | uint16](to []T, bitmap []byte, first int) {
	for i := range to {
		bit := uint(first + i)
		to[i] = T(bitmap[bit/8] >> (bit % 8) & 1)
	}
}

// extendSlice lengthens a slice by n elements, whose values are undefined. It returns the whole slice, and those
// elements.
func extendSlice[T any](s []T, n int) (whole, added []T) {
	whole = slices.Grow(s, n)[:len(s)+n]
	return whole, whole[len(s):]
}

func appendNumbers(to []int64, column *arrow.Chunked) []int64 {
	fill := int64CopierFor(column.DataType())
	for _, chunk := range column.Chunks() {
		var added []int64
		to, added = extendSlice(to, chunk.Len())
		if chunk.NullN() < chunk.Len() { // otherwise the chunk may lack its buffer
			fill(added, chunk)
		}
	}
	return to
}

func isText(t arrow.DataType) bool { return arrow.IsBaseBinary(t.ID()) }

// StringGetter returns a function that reads a row of texts or of bytes without copying it. It returns nil for other
// types.
func StringGetter(values arrow.Array) func(row int) string {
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
		to, added = extendSlice(to, chunk.Len())
		text := StringGetter(chunk)
		for i := range added {
			added[i] = text(i)
		}
	}
	return to
}

// appendDefinitionLevels appends the definition level of each row, which is 0 for NULL and otherwise 1. It appends
// nothing if no row is NULL.
func appendDefinitionLevels(to []uint16, column *arrow.Chunked) []uint16 {
	if column.NullN() == 0 {
		return to
	}
	for _, chunk := range column.Chunks() {
		var added []uint16
		to, added = extendSlice(to, chunk.Len())
		if chunk.NullN() > 0 {
			unpackBitmap(added, chunk.NullBitmapBytes(), chunk.Data().Offset())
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
	// Copy every value, but advance only past those that are not NULL. This avoids an unpredictable branch.
	for i, level := range levels {
		values[kept] = values[i]
		kept += int(level)
	}
	return values[:kept]
}
