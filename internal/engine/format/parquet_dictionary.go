package format

import (
	"hash/maphash"
	"math/rand/v2"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format/pages"
)

// meanSampleStrideRows is the mean distance, in rows, between the values that shouldTryDictionary looks at.
const meanSampleStrideRows = 64

// shouldTryDictionary reports whether a dictionary is worth trying. It is false if a sample shows that the column's
// values occur less than about three times each.
//
// If each value occurs m times, a random sample of n values has about n(m-1)/(2*meanSampleStrideRows) repeats. For m =
// 3, that is one repeat per meanSampleStrideRows sampled values, which is the threshold used here.
func shouldTryDictionary(column *arrow.Chunked) bool {
	if column.Len()-column.NullN() < meanSampleStrideRows*meanSampleStrideRows {
		return true // too few rows to judge by a sample, so try a dictionary
	}

	strides := rand.NewPCG(1, 1) // a fixed seed, so that the same rows give the same file
	seen := make(map[uint64]bool, column.Len()/meanSampleStrideRows)
	seed := maphash.MakeSeed()
	sampled := 0
	row := 0
	for _, chunk := range column.Chunks() {
		for ; row < chunk.Len(); row += 1 + int(strides.Uint64()%(2*meanSampleStrideRows)) {
			if chunk.IsNull(row) {
				continue
			}
			hash, ok := hashValue(seed, chunk, row)
			if !ok {
				return true
			}
			seen[hash] = true
			sampled++
		}
		row -= chunk.Len()
	}

	repeats := sampled - len(seen)
	return repeats*meanSampleStrideRows >= sampled
}

// hashValue hashes a text, bytes, or a value with a fixed number of bytes. It returns false for other types.
func hashValue(seed maphash.Seed, values arrow.Array, row int) (uint64, bool) {
	if text := pages.StringGetter(values); text != nil {
		return maphash.String(seed, text(row)), true
	}
	typ, ok := values.DataType().(arrow.FixedWidthDataType)
	if !ok || typ.ID() == arrow.BOOL || typ.ID() == arrow.DICTIONARY {
		return 0, false
	}
	data := values.Data()
	size := typ.BitWidth() / 8
	return maphash.Bytes(seed, data.Buffers()[1].Bytes()[(data.Offset()+row)*size:][:size]), true
}

// hasEmptyTextOrEntry is like hasEmptyText, but also looks inside a dictionary. Arrow's writer ignores a dictionary's
// empty string when it computes the minimum. Unless the minimum is corrected, readers would skip the rows with
// that string.
func hasEmptyTextOrEntry(col arrow.Array) bool {
	if d, ok := col.(*array.Dictionary); ok {
		col = d.Dictionary()
	}
	return hasEmptyText(col)
}
