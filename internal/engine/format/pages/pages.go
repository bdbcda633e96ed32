// Package pages encodes one column of a Parquet row group, straight from Arrow's buffers. The column is flat, or has
// dense lists of numbers (see lists.go). The package writes the pages and computes the statistics. The caller decides the
// schema and the row groups, and arrow-go writes the footer.
//
// A column chunk is an optional dictionary page, followed by data pages of version 1. A data page has the definition
// levels, unless the column is required, and then the values that are not NULL: plain, or as indices into the
// dictionary. The specification is at https://parquet.apache.org/docs/file-format/data-pages/, and
// docs/design.md#millrace-encodes-flat-parquet-columns-itself says why this code is ours.
package pages

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/compress"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/schema"
	"github.com/klauspost/compress/s2"
)

const (
	// TargetPageBytes is the mean size of a data page's values. It is small enough to stay in the processor's cache.
	TargetPageBytes = 256 << 10
	// maxPageBytes leaves room for a page that grows when it is compressed: its header has sizes of 31 bits.
	maxPageBytes = 3 << 29
)

// Options says how a column is written.
type Options struct {
	// Codec compresses the pages. It must be the codec that the chunk's metadata names.
	Codec compress.Compression
	// TryDictionary says that the values may repeat. They are still written plain if too many of them differ.
	TryDictionary bool
}

// SupportsType reports whether WriteColumnChunk can write every column of the given type. Decimals must be stored as
// integers.
func SupportsType(t arrow.DataType) bool {
	return isText(t) || int64CopierFor(t) != nil
}

// SupportsColumn reports whether WriteColumnChunk can write a column. For lists, that depends on the values.
func SupportsColumn(column *arrow.Chunked) bool {
	return SupportsType(column.DataType()) || isDenseList(column)
}

// WriteColumnChunk appends a column's pages to a file, and completes the chunk's metadata. The column must have at
// least one row, and SupportsColumn must accept it. It fails if a required column has a NULL, or if a value is too
// large for a page.
func WriteColumnChunk(file *bytes.Buffer, column *arrow.Chunked, chunk *metadata.ColumnChunkMetaDataBuilder, o Options) error {
	required := chunk.Descr().MaxDefinitionLevel() == 0
	if required && column.NullN() > 0 {
		return errors.New("it has a NULL, but is declared as not nullable")
	}

	scratch := scratchPool.Get().(*scratchBuffers)
	defer scratchPool.Put(scratch)
	scratch.definitionLevels = appendDefinitionLevels(scratch.definitionLevels[:0], column)
	w := &columnChunkWriter{
		scratchBuffers: scratch, Options: o, file: file, chunkMetadata: chunk,
		rowCount: column.Len(), nullCount: column.NullN(), isRequired: required,
	}

	if list, ok := column.DataType().(arrow.ListLikeType); ok {
		if list.Elem().(arrow.FixedWidthDataType).BitWidth() == 32 {
			return writeLists(w, column, &w.narrowNumbers)
		}
		return writeLists(w, column, &w.numbers)
	}
	if isText(column.DataType()) {
		w.texts = appendTexts(w.texts[:0], column)
		defer clear(w.texts) // the pool must not keep the column's memory alive
		return writeValues(w, byteArrayCodec{}, w.texts)
	}
	w.numbers = appendNumbers(w.numbers[:0], column)
	codec := fixedWidthCodec[int64]{physicalType: chunk.Descr().PhysicalType(), isUint64: column.DataType().ID() == arrow.UINT64}
	return writeValues(w, codec, w.numbers)
}

// valueCodec is the way in which Parquet stores values of the type T.
type valueCodec[T comparable] interface {
	hash(value T) uint64
	// plainSizeBytes returns the number of bytes that appendPlain appends.
	plainSizeBytes(values []T) int
	appendPlain(page []byte, values []T) []byte
	// minMax returns the minimum and the maximum of one or more values, as a footer stores them. If the values have no
	// order, it returns false.
	minMax(values []T) (low, high []byte, ordered bool)
}

// scratchBuffers is the memory that one column after another reuses.
type scratchBuffers struct {
	definitionLevels    []uint16 // for each row, 0 if it is NULL and otherwise 1; empty if no row is NULL
	repetitionLevels    []uint16 // for each list element of a page
	numbers             []int64
	narrowNumbers       []int32
	texts               []string
	dictionaryIndices   []uint16
	dictionaryHashTable [1 << hashTableBits]uint16 // see buildDictionary
	page                []byte
	compressedPage      []byte
}

var scratchPool = sync.Pool{New: func() any { return new(scratchBuffers) }}

// columnChunkWriter writes one column chunk.
type columnChunkWriter struct {
	*scratchBuffers
	Options
	file                *bytes.Buffer
	chunkMetadata       *metadata.ColumnChunkMetaDataBuilder
	rowCount, nullCount int
	isRequired          bool
	listOffsets         []int // where each row's list begins among the values, and where the last one ends; nil for a flat column

	chunkInfo     metadata.ChunkMetaInfo
	encodingStats metadata.EncodingStats // the number of pages of each encoding
	err           error                  // a failure to write a page, which writeValues checks at the end
}

// writeValues writes a column that has the given value in each row. The values of NULLs are ignored.
func writeValues[T comparable](w *columnChunkWriter, codec valueCodec[T], values []T) error {
	if w.nullCount > 0 {
		values = dropNulls(values, w.definitionLevels)
	}

	var entries []T
	if w.TryDictionary && w.chunkMetadata.Descr().PhysicalType() != parquet.Types.Boolean {
		entries = buildDictionary(w.scratchBuffers, codec, values)
	}
	if len(entries) == 0 {
		setStatistics(w, codec, values)
		w.writeDataPages(parquet.Encodings.Plain, codec.plainSizeBytes(values), func(page []byte, from, to int) []byte {
			return codec.appendPlain(page, values[from:to])
		})
	} else {
		setStatistics(w, codec, entries)
		w.page = codec.appendPlain(w.page[:0], entries)
		w.writeDictionaryPage(len(entries))
		width := indexBitWidth(len(entries))
		w.writeDataPages(parquet.Encodings.RLEDict, len(values)*width/8, func(page []byte, from, to int) []byte {
			return appendRLEHybrid(append(page, byte(width)), w.dictionaryIndices[from:to], width)
		})
	}

	if w.err != nil {
		return w.err
	}
	w.chunkInfo.NumValues = int64(len(values) + w.nullCount)
	w.chunkInfo.IndexPageOffset = -1 // there is none
	return w.chunkMetadata.Finish(w.chunkInfo, len(entries) > 0, false, w.encodingStats)
}

// setStatistics gives the chunk the bounds of the values, and its number of NULLs. A column with a NaN gets no
// statistics: the bounds omit NaN, so readers would skip those rows.
func setStatistics[T comparable](w *columnChunkWriter, codec valueCodec[T], values []T) {
	stats := metadata.EncodedStatistics{Signed: w.chunkMetadata.Descr().SortOrder() == schema.SortSIGNED}
	if len(values) > 0 {
		low, high, ordered := codec.minMax(values)
		if !ordered {
			return
		}

		// If either bound is too long, omit both. Some readers, such as pyarrow 17, take a missing bound for an empty
		// text, and then skip rows that match their filter.
		if max(len(low), len(high)) <= int(parquet.DefaultMaxStatsSize) {
			stats.SetMin(low).SetMax(high)
		}
	}
	stats.SetNullCount(int64(w.nullCount))
	w.chunkMetadata.SetStats(stats)
}

// writeDictionaryPage writes w.page, which has the given number of plain values.
func (w *columnChunkWriter) writeDictionaryPage(entries int) {
	w.chunkInfo.DictPageOffset = int64(w.file.Len())
	w.encodingStats.DictEncodingStats = map[parquet.Encoding]int32{parquet.Encodings.Plain: 1}
	w.writePage(dictionaryPageHeader, entries, int(parquet.Encodings.Plain))
}

// writeDataPages divides the rows evenly among pages, and writes these. The argument size estimates the bytes of all
// encoded values. The function appendValues encodes a range of the values that are not NULL.
func (w *columnChunkWriter) writeDataPages(encoding parquet.Encoding, size int, appendValues func(page []byte, from, to int) []byte) {
	w.chunkInfo.DataPageOffset = int64(w.file.Len())
	w.encodingStats.DataEncodingStats = map[parquet.Encoding]int32{}

	// A row that is NULL has no value, so rows and values are counted separately.
	pageRows := w.rowCount/(size/TargetPageBytes+1) + 1
	firstValue := 0
	for row := 0; row < w.rowCount; row += pageRows {
		rows := min(pageRows, w.rowCount-row)
		valueCount, levelCount := w.startDataPage(row, rows)
		w.page = appendValues(w.page, firstValue, firstValue+valueCount)
		w.writePage(dataPageHeader, levelCount, int(encoding), int(parquet.Encodings.RLE), int(parquet.Encodings.RLE))
		w.encodingStats.DataEncodingStats[encoding]++
		firstValue += valueCount
	}
}

// startDataPage begins a data page with the levels of a range of rows. It returns the number of their values, without
// and with NULLs.
func (w *columnChunkWriter) startDataPage(first, rows int) (values, withNulls int) {
	w.page = w.page[:0]
	switch {
	case w.listOffsets != nil:
		elements := w.startListPage(first, rows)
		return elements, elements
	case w.isRequired:
		return rows, rows
	case w.nullCount == 0:
		w.page = appendLevels(w.page, func(page []byte) []byte { return appendRLERun(page, 1, rows, 1) })
		return rows, rows
	}

	levels := w.definitionLevels[first : first+rows]
	for _, level := range levels {
		values += int(level)
	}
	w.page = appendLevels(w.page, func(page []byte) []byte { return appendRLEHybrid(page, levels, 1) })
	return values, rows
}

// appendLevels appends the size of some encoded levels, and then those levels.
func appendLevels(page []byte, appendEncoded func(page []byte) []byte) []byte {
	const sizeBytes = 4
	start := len(page)
	page = appendEncoded(append(page, make([]byte, sizeBytes)...))
	binary.LittleEndian.PutUint32(page[start:], uint32(len(page)-start-sizeBytes))
	return page
}

// pageHeaderKind describes one case of the struct PageHeader in parquet.thrift.
type pageHeaderKind struct {
	pageType      int
	thriftFieldID byte // the ID of the field that has the struct for this type of page
}

var (
	dataPageHeader       = pageHeaderKind{pageType: 0, thriftFieldID: 5}
	dictionaryPageHeader = pageHeaderKind{pageType: 2, thriftFieldID: 7}
)

// In Thrift's compact protocol, a field begins with one byte. Its upper half is the distance from the previous
// field's ID, and its lower half is the type.
const thriftStop, thriftInt32, thriftStruct = 0, 5, 12

// appendThriftIntFields appends integer fields whose IDs follow each other.
func appendThriftIntFields(to []byte, values ...int) []byte {
	for _, value := range values {
		to = append(to, 1<<4|thriftInt32)
		to = binary.AppendVarint(to, int64(value))
	}
	return to
}

// writePage compresses w.page, and writes it after its header. The fields are those of the header's inner struct.
func (w *columnChunkWriter) writePage(h pageHeaderKind, fields ...int) {
	if len(w.page) > maxPageBytes {
		w.err = fmt.Errorf("its values are too large: one Parquet page would exceed %d bytes", maxPageBytes)
		return
	}
	w.compressPage()

	const sizesField = 3 // the ID of the last field before the inner struct
	head := appendThriftIntFields(make([]byte, 0, 64), h.pageType, len(w.page), len(w.compressedPage))
	head = append(head, (h.thriftFieldID-sizesField)<<4|thriftStruct)
	head = appendThriftIntFields(head, fields...)
	head = append(head, thriftStop, thriftStop)

	w.file.Write(head)
	w.file.Write(w.compressedPage)
	w.chunkInfo.UncompressedSize += int64(len(head) + len(w.page))
	w.chunkInfo.CompressedSize += int64(len(head) + len(w.compressedPage))
}

// compressPage sets w.compressedPage to the compressed w.page.
func (w *columnChunkWriter) compressPage() {
	if w.Codec == compress.Codecs.Snappy { // Arrow's own encoder is slower
		w.compressedPage = slices.Grow(w.compressedPage[:0], s2.MaxEncodedLen(len(w.page)))
		w.compressedPage = s2.EncodeSnappy(w.compressedPage, w.page)
		return
	}
	codec, err := compress.GetCodec(w.Codec)
	if err != nil {
		w.err = err
		return
	}
	w.compressedPage = codec.EncodeLevel(w.compressedPage[:0], w.page, compress.DefaultCompressionLevel)
}
