package pages

import (
	"math/bits"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
)

// This file writes dense lists of numbers, such as embeddings. A column is dense if no list is NULL or empty, and no
// element is NULL. Every element then has the maximum definition level, and its repetition level is 0 if it begins a
// row and 1 otherwise.

// listElementTypes are the types whose values have the same bytes in Arrow and in Parquet.
var listElementTypes = []arrow.Type{arrow.INT32, arrow.INT64, arrow.FLOAT32, arrow.FLOAT64}

// isDenseList reports whether a column consists of dense lists of numbers.
func isDenseList(column *arrow.Chunked) bool {
	if id := column.DataType().ID(); id != arrow.LIST && id != arrow.FIXED_SIZE_LIST {
		return false
	}
	if column.NullN() > 0 || !slices.Contains(listElementTypes, column.DataType().(arrow.ListLikeType).Elem().ID()) {
		return false
	}

	for _, chunk := range column.Chunks() {
		lists := chunk.(array.ListLike)
		if lists.ListValues().NullN() > 0 {
			return false
		}
		for row := range lists.Len() {
			if from, to := lists.ValueOffsets(row); from == to {
				return false
			}
		}
	}
	return true
}

// writeLists writes a column of dense lists, whose elements have the size of T. It copies the elements to scratch.
func writeLists[T int32 | int64](w *columnChunkWriter, column *arrow.Chunked, scratch *[]T) error {
	w.listOffsets = make([]int, 1, column.Len()+1)
	var parts [][]T
	for _, chunk := range column.Chunks() {
		lists := chunk.(array.ListLike)
		if lists.Len() == 0 {
			continue
		}
		first, _ := lists.ValueOffsets(0)
		before := w.listOffsets[len(w.listOffsets)-1]
		var end int64
		for row := range lists.Len() {
			_, end = lists.ValueOffsets(row)
			w.listOffsets = append(w.listOffsets, before+int(end-first))
		}
		parts = append(parts, arrow.GetValues[T](lists.ListValues().Data(), 1)[first:end])
	}

	*scratch = slices.Grow((*scratch)[:0], w.listOffsets[column.Len()])
	for _, part := range parts {
		*scratch = append(*scratch, part...)
	}
	return writeValues(w, fixedWidthCodec[T]{physicalType: w.chunkMetadata.Descr().PhysicalType()}, *scratch)
}

// startListPage begins a data page with the levels of a range of rows. It returns the number of their elements.
func (w *columnChunkWriter) startListPage(first, rows int) (elements int) {
	offsets := w.listOffsets[first : first+rows+1]
	elements = offsets[rows] - offsets[0]
	w.repetitionLevels, _ = extendSlice(w.repetitionLevels[:0], elements)
	for i := range w.repetitionLevels {
		w.repetitionLevels[i] = 1
	}
	for _, offset := range offsets[:rows] {
		w.repetitionLevels[offset-offsets[0]] = 0
	}

	defined := uint16(w.chunkMetadata.Descr().MaxDefinitionLevel())
	w.page = appendLevels(w.page, func(page []byte) []byte { return appendRLEHybrid(page, w.repetitionLevels, 1) })
	w.page = appendLevels(w.page, func(page []byte) []byte { return appendRLERun(page, defined, elements, bits.Len16(defined)) })
	return elements
}
