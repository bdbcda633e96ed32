package format

import (
	"hash/maphash"
	"math/rand/v2"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
)

// These limit a column's dictionary in one row group. A column that exceeds them is written without a dictionary.
const (
	// dictionaryBytes limits the dictionaries that Arrow's writer builds.
	dictionaryBytes = 256 << 10
	// textDictionaryBytes limits the dictionaries that withDictionary builds.
	textDictionaryBytes = 1 << 20
	// dictionaryWords limits the number of entries. It is small enough for a row group's indices to fit in one
	// page. That matters because Arrow's writer counts the NULLs of all pages in the first page's statistics.
	dictionaryWords = 1 << 15
)

// sampleStep is the mean distance, in rows, between the values that mayRepeat looks at.
const sampleStep = 64

// mayRepeat reports whether a dictionary is worth trying. It is false if a sample shows that the column's
// values occur less than about three times each.
//
// If each value occurs m times, a random sample of n values has about n(m-1)/(2*sampleStep) repeats.
func mayRepeat(column *arrow.Chunked) bool {
	if column.Len()-column.NullN() < sampleStep*sampleStep {
		return true // too few rows to judge by a sample, so try a dictionary
	}
	steps := rand.NewPCG(1, 1) // a fixed seed, so that the same rows give the same file
	seen := make(map[uint64]bool, column.Len()/sampleStep)
	seed := maphash.MakeSeed()
	sampled := 0
	row := 0
	for _, chunk := range column.Chunks() {
		for ; row < chunk.Len(); row += 1 + int(steps.Uint64()%(2*sampleStep)) {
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
	return (sampled-len(seen))*sampleStep >= sampled
}

// hashValue hashes a text, or a value with a fixed number of bytes. It returns false for other types.
func hashValue(seed maphash.Seed, values arrow.Array, row int) (uint64, bool) {
	if texts, ok := values.(*array.String); ok {
		return maphash.String(seed, texts.Value(row)), true
	}
	typ, ok := values.DataType().(arrow.FixedWidthDataType)
	if !ok || typ.ID() == arrow.BOOL || typ.ID() == arrow.DICTIONARY {
		return 0, false
	}
	data := values.Data()
	size := typ.BitWidth() / 8
	return maphash.Bytes(seed, data.Buffers()[1].Bytes()[(data.Offset()+row)*size:][:size]), true
}

// withDictionary encodes a text column with a dictionary. If the dictionary would be empty or too large, it
// returns the unchanged column and false. Arrow's writer could build the dictionary itself, but it allocates
// memory for each row.
func withDictionary(column *arrow.Chunked) (*arrow.Chunked, bool) {
	known := map[string]int32{}
	words := array.NewStringBuilder(memory.DefaultAllocator)
	indices := array.NewInt32Builder(memory.DefaultAllocator)
	indices.Reserve(column.Len())
	for _, chunk := range column.Chunks() {
		texts := chunk.(*array.String)
		for i := range texts.Len() {
			if texts.IsNull(i) {
				indices.AppendNull()
				continue
			}
			text := texts.Value(i)
			index, ok := known[text]
			if !ok {
				if len(known) == dictionaryWords || words.DataLen()+len(text) > textDictionaryBytes {
					return column, false
				}
				index = int32(len(known))
				known[text] = int32(len(known))
				words.Append(text)
			}
			indices.UnsafeAppend(index)
		}
	}
	return dictionaryOr(column, indices.NewArray(), words.NewArray())
}

// dictionaryOr builds a dictionary-encoded column from indices and values. If values is empty, it returns the
// column plain and false instead.
func dictionaryOr(plain *arrow.Chunked, indices, values arrow.Array) (*arrow.Chunked, bool) {
	if values.Len() == 0 {
		return plain, false
	}
	typ := &arrow.DictionaryType{IndexType: indices.DataType(), ValueType: values.DataType()}
	return arrow.NewChunked(typ, []arrow.Array{array.NewDictionaryArray(typ, indices, values)}), true
}

// listsEmptyText is like hasEmptyText, but also looks inside a dictionary. Arrow's writer ignores a dictionary's
// empty string when it computes the minimum. Unless the minimum is corrected, readers would skip the rows with
// that string.
func listsEmptyText(col arrow.Array) bool {
	if d, ok := col.(*array.Dictionary); ok {
		col = d.Dictionary()
	}
	return hasEmptyText(col)
}
