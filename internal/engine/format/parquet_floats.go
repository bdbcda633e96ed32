package format

import (
	"math"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/metadata"
)

// For a DOUBLE column, Arrow's writer spends most of its time on the statistics and the dictionary. The functions
// in this file compute both faster.

// doubleStatistics returns the statistics of a DOUBLE column, or nil if the column has a NaN. See hasOrder for the
// reason.
func doubleStatistics(column *arrow.Chunked) *metadata.EncodedStatistics {
	low := math.Inf(1)
	high := math.Inf(-1)
	for _, chunk := range column.Chunks() {
		for i, v := range chunk.(*array.Float64).Values() {
			if within := low <= v && v <= high; !within && chunk.IsValid(i) {
				// min and max propagate a NaN
				low = min(low, v)
				high = max(high, v)
			}
		}
	}
	if math.IsNaN(low) {
		return nil
	}
	if low == 0 { // Parquet requires bounds that include both -0 and +0
		low = math.Copysign(0, -1)
	}
	if high == 0 {
		high = 0
	}
	stats := &metadata.EncodedStatistics{Signed: true}
	if low <= high {
		stats.SetMin(arrow.GetBytes([]float64{low})).SetMax(arrow.GetBytes([]float64{high}))
	}
	return stats.SetNullCount(int64(column.NullN()))
}

// doubleDictionary is like withDictionary, but for a DOUBLE column.
func doubleDictionary(column *arrow.Chunked) (*arrow.Chunked, bool) {
	known := map[uint64]int32{}
	values := array.NewFloat64Builder(memory.DefaultAllocator)
	indices := make([]int32, 0, column.Len())
	valid := make([]bool, 0, column.Len())
	for _, chunk := range column.Chunks() {
		noNulls := chunk.NullN() == 0
		for i, v := range chunk.(*array.Float64).Values() {
			isValid := noNulls || chunk.IsValid(i)
			index, ok := known[math.Float64bits(v)]
			if !ok && isValid {
				index = int32(len(known))
				if (index+1)*8 >= dictionaryBytes {
					return column, false
				}
				known[math.Float64bits(v)] = index
				values.Append(v)
			}
			indices = append(indices, index)
			valid = append(valid, isValid)
		}
	}
	built := array.NewInt32Builder(memory.DefaultAllocator)
	built.AppendValues(indices, valid)
	return dictionaryOr(column, built.NewArray(), values.NewArray())
}
