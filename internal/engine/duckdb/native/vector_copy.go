//go:build cgo

package native

import (
	"encoding/binary"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	bindings "github.com/duckdb/duckdb-go-bindings"
)

// tryCopyToVector copies a range of an Arrow array directly into a vector, which takes half as long as using Arrow's C
// interface. It supports only the most common types, and no NULLs. For other arrays, it returns false.
func tryCopyToVector(out bindings.Vector, values arrow.Array, from, to int) bool {
	// Read the stored null count, which is negative if it is unknown. The method values.NullN would compute and
	// store the count, which is a data race because other threads share the array.
	if values.Data().NullN() != 0 {
		return false
	}

	switch values := values.(type) {
	case *array.Int64:
		copy(vectorData[int64](out), values.Int64Values()[from:to])
	case *array.Float64:
		copy(vectorData[float64](out), values.Float64Values()[from:to])
	case *array.Date32:
		copy(vectorData[arrow.Date32](out), values.Date32Values()[from:to])
	case *array.String:
		ends := values.ValueOffsets()[from : to+1]
		text := values.Data().Buffers()[2]
		return text != nil && tryInlineStrings(vectorData[inlineString](out), ends, text.Bytes())
	default:
		return false
	}
	return true
}

func vectorData[T any](v bindings.Vector) []T {
	return unsafe.Slice((*T)(bindings.VectorGetData(v)), rowsPerVector)
}

// inlineString mirrors duckdb_string_t for a short string, on a little-endian processor. The first word holds the
// length in its low half and text bytes 0 to 3 in its high half, and the second word holds text bytes 4 to 11. Unused
// bytes must be zero, because DuckDB compares whole words.
type inlineString [2]uint64

const maxInlineStringBytes = 12

// inlineStringMasks holds a bit mask for each length n. The mask selects the first n text bytes of an inlineString.
var inlineStringMasks = func() (masks [maxInlineStringBytes + 1]inlineString) {
	for n := range masks {
		masks[n] = inlineString{(1<<(8*min(n, 4)) - 1) << 32, 1<<(8*max(n-4, 0)) - 1}
	}
	return masks
}()

// tryInlineStrings converts Arrow strings to inline strings. It returns false if a string is too long to be inlined.
func tryInlineStrings(out []inlineString, ends []int32, text []byte) bool {
	for i, end := range ends[1:] {
		size := uint(end - ends[i])
		rest := text[ends[i]:]
		if size > maxInlineStringBytes {
			return false
		}
		// Always load 12 bytes and mask off the excess, which is faster than copying. Near the buffer's end, pad it
		// first.
		if len(rest) < maxInlineStringBytes {
			rest = append(make([]byte, 0, maxInlineStringBytes), rest...)[:maxInlineStringBytes]
		}
		mask := inlineStringMasks[size]
		out[i] = inlineString{
			uint64(size) | uint64(binary.LittleEndian.Uint32(rest))<<32&mask[0],
			binary.LittleEndian.Uint64(rest[4:]) & mask[1],
		}
	}
	return true
}
