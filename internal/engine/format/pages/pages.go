// Package pages encodes one flat column of a Parquet row group, straight from Arrow's buffers. It writes the pages and
// computes the statistics. The caller decides the schema and the row groups, and arrow-go writes the footer.
//
// A column chunk is an optional dictionary page, followed by data pages of version 1. A data page has the definition
// levels, unless the column is required, and then the values that are not NULL: plain, or as indices into the
// dictionary. The specification is at https://parquet.apache.org/docs/file-format/data-pages/, and ADR 41 says why
// this code is ours.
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
	// Bytes is the mean size of a data page's values. It is small enough to stay in the processor's cache.
	Bytes = 256 << 10
	// maxPageBytes leaves room for a page that grows when it is compressed: its header has sizes of 31 bits.
	maxPageBytes = 3 << 29
)

// Options says how a column is written.
type Options struct {
	// Codec compresses the pages. It must be the codec that the chunk's metadata names.
	Codec compress.Compression
	// Dictionary says that the values may repeat. They are still written plain if too many of them differ.
	Dictionary bool
}

// Supports reports whether Write can write a column of the given type. Decimals must be stored as integers.
func Supports(t arrow.DataType) bool {
	return isText(t) || gathererOf(t) != nil
}

// Write appends a column's pages to a file, and completes the chunk's metadata. The column must have at least one row,
// and a type that Supports accepts. Write fails if a required column has a NULL, or if a value is too large for a page.
func Write(file *bytes.Buffer, column *arrow.Chunked, chunk *metadata.ColumnChunkMetaDataBuilder, o Options) error {
	required := chunk.Descr().MaxDefinitionLevel() == 0
	if required && column.NullN() > 0 {
		return errors.New("it has a NULL, but is declared as not nullable")
	}
	spare := spareBuffers.Get().(*buffers)
	defer spareBuffers.Put(spare)
	spare.levels = appendLevels(spare.levels[:0], column)
	w := &writer{buffers: spare, Options: o, file: file, chunk: chunk, rows: column.Len(), nulls: column.NullN(), required: required}
	if isText(column.DataType()) {
		w.texts = appendTexts(w.texts[:0], column)
		defer clear(w.texts) // the pool must not keep the column's memory alive
		return write(w, texts{}, w.texts)
	}
	w.numbers = appendNumbers(w.numbers[:0], column)
	return write(w, numbers{physical: chunk.Descr().PhysicalType(), unsigned: column.DataType().ID() == arrow.UINT64}, w.numbers)
}

// kind is the way in which Parquet stores values of the type T.
type kind[T comparable] interface {
	hash(value T) uint64
	// size returns the number of bytes that appendPlain appends.
	size(values []T) int
	appendPlain(page []byte, values []T) []byte
	// bounds returns the least and the greatest of one or more values, as a footer stores them. If the values have no
	// order, it returns false.
	bounds(values []T) (low, high []byte, ordered bool)
}

// buffers is the memory that one column after another reuses.
type buffers struct {
	levels     []uint16 // for each row, 0 if it is NULL and otherwise 1; empty if no row is NULL
	numbers    []int64
	texts      []string
	indices    []uint16
	table      [1 << tableBits]uint16 // see index
	page       []byte
	compressed []byte
}

var spareBuffers = sync.Pool{New: func() any { return new(buffers) }}

// writer writes one column chunk.
type writer struct {
	*buffers
	Options
	file        *bytes.Buffer
	chunk       *metadata.ColumnChunkMetaDataBuilder
	rows, nulls int
	required    bool

	info   metadata.ChunkMetaInfo
	counts metadata.EncodingStats // the number of pages of each encoding
	err    error
}

// write writes a column that has the given value in each row. The values of NULLs are ignored.
func write[T comparable](w *writer, k kind[T], values []T) error {
	if w.nulls > 0 {
		values = dropNulls(values, w.levels)
	}
	var entries []T
	if w.Dictionary && w.chunk.Descr().PhysicalType() != parquet.Types.Boolean {
		entries = index(w.buffers, k, values)
	}
	if len(entries) == 0 {
		setStatistics(w, k, values)
		w.dataPages(parquet.Encodings.Plain, k.size(values), func(page []byte, from, to int) []byte {
			return k.appendPlain(page, values[from:to])
		})
	} else {
		setStatistics(w, k, entries)
		w.page = k.appendPlain(w.page[:0], entries)
		w.dictionaryPage(len(entries))
		width := indexBits(len(entries))
		w.dataPages(parquet.Encodings.RLEDict, len(values)*width/8, func(page []byte, from, to int) []byte {
			return appendHybrid(append(page, byte(width)), w.indices[from:to], width)
		})
	}
	if w.err != nil {
		return w.err
	}
	w.info.NumValues = int64(w.rows)
	w.info.IndexPageOffset = -1 // there is none
	return w.chunk.Finish(w.info, len(entries) > 0, false, w.counts)
}

// setStatistics gives the chunk the bounds of the values, and its number of NULLs. A column with a NaN gets no
// statistics: the bounds omit NaN, so readers would skip those rows.
func setStatistics[T comparable](w *writer, k kind[T], values []T) {
	stats := metadata.EncodedStatistics{Signed: w.chunk.Descr().SortOrder() == schema.SortSIGNED}
	if len(values) > 0 {
		low, high, ordered := k.bounds(values)
		if !ordered {
			return
		}
		// If either bound is too long, omit both. Some readers, such as pyarrow 17, take a missing bound for an empty
		// text, and then skip rows that match their filter.
		if max(len(low), len(high)) <= int(parquet.DefaultMaxStatsSize) {
			stats.SetMin(low).SetMax(high)
		}
	}
	stats.SetNullCount(int64(w.nulls))
	w.chunk.SetStats(stats)
}

// dictionaryPage writes w.page, which has the given number of plain values.
func (w *writer) dictionaryPage(entries int) {
	w.info.DictPageOffset = int64(w.file.Len())
	w.counts.DictEncodingStats = map[parquet.Encoding]int32{parquet.Encodings.Plain: 1}
	w.writePage(dictionaryHeader, entries, int(parquet.Encodings.Plain))
}

// dataPages divides the rows evenly among pages, and writes these. The argument size estimates the bytes of all
// encoded values. The function appendValues encodes a range of the values that are not NULL.
func (w *writer) dataPages(encoding parquet.Encoding, size int, appendValues func(page []byte, from, to int) []byte) {
	w.info.DataPageOffset = int64(w.file.Len())
	w.counts.DataEncodingStats = map[parquet.Encoding]int32{}
	pageRows := w.rows/(size/Bytes+1) + 1
	value := 0
	for row := 0; row < w.rows; row += pageRows {
		rows := min(pageRows, w.rows-row)
		values := w.startPage(row, rows)
		w.page = appendValues(w.page, value, value+values)
		w.writePage(dataHeader, rows, int(encoding), int(parquet.Encodings.RLE), int(parquet.Encodings.RLE))
		w.counts.DataEncodingStats[encoding]++
		value += values
	}
}

// startPage begins a data page with the definition levels of a range of rows. It returns the number of these rows that
// are not NULL.
func (w *writer) startPage(first, rows int) (values int) {
	w.page = w.page[:0]
	if w.required {
		return rows
	}
	const sizeBytes = 4
	w.page = append(w.page, make([]byte, sizeBytes)...)
	if w.nulls == 0 {
		values = rows
		w.page = appendRun(w.page, 1, rows, 1)
	} else {
		levels := w.levels[first : first+rows]
		for _, level := range levels {
			values += int(level)
		}
		w.page = appendHybrid(w.page, levels, 1)
	}
	binary.LittleEndian.PutUint32(w.page, uint32(len(w.page)-sizeBytes))
	return values
}

// header describes one case of the struct PageHeader in parquet.thrift.
type header struct {
	pageType int
	field    byte // the ID of the field that has the struct for this type of page
}

var (
	dataHeader       = header{pageType: 0, field: 5}
	dictionaryHeader = header{pageType: 2, field: 7}
)

// In Thrift's compact protocol, a field begins with one byte. Its upper half is the distance from the previous
// field's ID, and its lower half is the type.
const thriftStop, thriftInt32, thriftStruct = 0, 5, 12

// appendFields appends integer fields whose IDs follow each other.
func appendFields(to []byte, values ...int) []byte {
	for _, value := range values {
		to = append(to, 1<<4|thriftInt32)
		to = binary.AppendVarint(to, int64(value))
	}
	return to
}

// writePage compresses w.page, and writes it after its header. The fields are those of the header's inner struct.
func (w *writer) writePage(h header, fields ...int) {
	if len(w.page) > maxPageBytes {
		w.err = fmt.Errorf("a few of its values have more than %d bytes together", maxPageBytes)
		return
	}
	w.compress()
	const sizesField = 3 // the ID of the last field before the inner struct
	head := appendFields(make([]byte, 0, 64), h.pageType, len(w.page), len(w.compressed))
	head = append(head, (h.field-sizesField)<<4|thriftStruct)
	head = appendFields(head, fields...)
	head = append(head, thriftStop, thriftStop)
	w.file.Write(head)
	w.file.Write(w.compressed)
	w.info.UncompressedSize += int64(len(head) + len(w.page))
	w.info.CompressedSize += int64(len(head) + len(w.compressed))
}

// compress sets w.compressed to the compressed w.page.
func (w *writer) compress() {
	if w.Codec == compress.Codecs.Snappy { // Arrow's own encoder is slower
		w.compressed = slices.Grow(w.compressed[:0], s2.MaxEncodedLen(len(w.page)))
		w.compressed = s2.EncodeSnappy(w.compressed, w.page)
		return
	}
	codec, err := compress.GetCodec(w.Codec)
	if err != nil {
		w.err = err
		return
	}
	w.compressed = codec.EncodeLevel(w.compressed[:0], w.page, compress.DefaultCompressionLevel)
}
