package format

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"io"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/compress"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"
	"github.com/apache/arrow-go/v18/parquet/schema"
	"github.com/klauspost/compress/s2"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/reader"
)

// Unless the job sets a size, a row group ends when it has rowGroupRows rows or rowGroupBytes of
// uncompressed data.
const (
	rowGroupRows  = 122_880
	rowGroupBytes = 32 << 20
)

// createdBy names the writer in a file's footer. It must have this form, or else Spark logs a stack trace and
// ignores the statistics of text columns. A test keeps the number equal to the program's version.
const createdBy = "millrace version 0.1.0"

// largestRowGroup is the maximum size of a row group in memory, in bytes. It applies even if the job asks for more
// rows per group.
const largestRowGroup = 1 << 30

// codecs maps a job's compression setting to Arrow's constant for it.
var codecs = map[pb.ParquetCodec]compress.Compression{
	pb.ParquetCodec_PARQUET_CODEC_UNSPECIFIED: compress.Codecs.Snappy,
	pb.ParquetCodec_PARQUET_CODEC_NONE:        compress.Codecs.Uncompressed,
	pb.ParquetCodec_PARQUET_CODEC_SNAPPY:      compress.Codecs.Snappy,
	pb.ParquetCodec_PARQUET_CODEC_ZSTD:        compress.Codecs.Zstd,
	pb.ParquetCodec_PARQUET_CODEC_GZIP:        compress.Codecs.Gzip,
}

// pageBytes is the size of a data page. It is small enough to stay in the processor's cache.
const pageBytes = 256 << 10

// fastSnappy is Arrow's Snappy codec with a faster encoder. Writing a column of log lines takes 55 % of the usual
// time, and writing short keys or numbers takes 90 %. Files are about 5 % larger.
type fastSnappy struct{ compress.Codec }

// EncodeLevel compresses a page. Snappy has no levels.
func (fastSnappy) EncodeLevel(dst, src []byte, _ int) []byte { return s2.EncodeSnappy(dst, src) }

// UseFastSnappy replaces Arrow's Snappy codec for the whole process, because Arrow's writer takes no codec of its
// own. Call it only from an init function.
func UseFastSnappy() {
	usual, _ := compress.GetCodec(compress.Codecs.Snappy) // can't fail: Snappy is built in
	compress.RegisterCodec(compress.Codecs.Snappy, fastSnappy{usual})
}

// parquetMagic begins and ends a Parquet file.
const parquetMagic = "PAR1"

// parquetEncoder writes a Parquet file. The records that it gets have already been converted to the types in which
// they are stored (see storage).
//
// Arrow's writer is single-threaded. To use several threads, each row group is encoded in memory as a separate
// file, and these files are then joined.
type parquetEncoder struct {
	w      io.Writer
	schema *arrow.Schema
	leaves [][]*schema.Column // the Parquet columns of each field
	// arrays holds the input fields that contain fixed-size arrays, by column index. The sizes go into the footer.
	arrays     map[int]arrow.Field
	categories []string // see EncoderOptions
	threads    int
	codec      compress.Compression
	maxRows    int64  // the maximum number of rows in a row group
	maxBytes   uint64 // the maximum size of a row group in memory

	batches  []arrow.RecordBatch // the batches of the next row group
	rows     int64               // the number of rows in batches
	bytes    uint64              // the memory size of batches
	encoding []func() (*rowGroupFile, error)
	footer   *metadata.FileMetaData // nil until the first row group is written
	written  int64                  // the number of bytes written so far
}

func newParquetEncoder(w io.Writer, given, stored *arrow.Schema, o EncoderOptions) (*parquetEncoder, error) {
	if geo, own := geoMetadata(stored), stored.Metadata(); geo != "" && own.FindKey("geo") < 0 {
		stored = arrow.NewSchema(stored.Fields(), new(arrow.NewMetadata(append([]string{"geo"}, own.Keys()...), append([]string{geo}, own.Values()...))))
	}
	e := &parquetEncoder{
		w: w, schema: stored, leaves: make([][]*schema.Column, stored.NumFields()), threads: o.Threads, categories: o.categories,
		codec: codecs[o.Parquet.GetCompression()], maxRows: rowGroupRows, maxBytes: rowGroupBytes, arrays: map[int]arrow.Field{},
	}
	for k, field := range given.Fields() {
		if hasArrays(field) {
			e.arrays[k] = field
		}
	}
	if rows := int64(o.Parquet.GetRowGroupSize()); rows > 0 {
		e.maxRows = rows
		e.maxBytes = largestRowGroup
		// Use fewer threads for large row groups, because each thread holds one row group in memory.
		e.threads = min(e.threads, int(8*rowGroupRows/rows))
	}
	described, err := pqarrow.ToParquet(stored, nil, pqarrow.DefaultWriterProps())
	if err != nil {
		return nil, err
	}
	for i := range described.NumColumns() {
		k := described.Root().FieldIndexByField(described.ColumnRoot(i))
		e.leaves[k] = append(e.leaves[k], described.Column(i))
	}
	return e, nil
}

// Write adds the rows of batch to the next row group.
func (e *parquetEncoder) Write(batch arrow.RecordBatch) (err error) {
	if batch.NumRows() == 0 {
		return nil
	}
	e.noteNullArrays(batch)
	rowBytes := uint64(0)
	for _, col := range batch.Columns() {
		// Count at least 1 KiB per array, because a small array takes more memory than its data.
		rowBytes += max(col.Data().SizeInBytes(), 1<<10)/uint64(col.Len()) + 1
	}
	for from := int64(0); from < batch.NumRows() && err == nil; {
		if e.rows == e.maxRows || e.bytes > e.maxBytes {
			e.startRowGroup()
		}
		rows := min(batch.NumRows()-from, e.maxRows-e.rows)
		e.batches = append(e.batches, batch.NewSlice(from, from+rows))
		e.rows += rows
		e.bytes = e.bytes + uint64(rows)*rowBytes
		from += rows
		err = e.drain(e.threads)
	}
	return err
}

// startRowGroup starts to encode the collected batches.
func (e *parquetEncoder) startRowGroup() {
	batches := e.batches
	encoded := sync.OnceValues(func() (*rowGroupFile, error) { return e.encodeRowGroup(batches) })
	if e.threads > 0 {
		go func() {
			// Ignore a panic here. It is raised again when drain asks for the result.
			defer func() { _ = recover() }()
			_, _ = encoded()
		}()
	}
	e.encoding = append(e.encoding, encoded)
	e.batches = nil
	e.rows = 0
	e.bytes = 0
}

// drain writes the oldest row groups, until at most keep row groups are pending.
func (e *parquetEncoder) drain(keep int) error {
	for ; len(e.encoding) > keep; e.encoding = e.encoding[1:] {
		file, err := e.encoding[0]()
		if err != nil {
			return err
		}
		if err := e.appendFile(file); err != nil {
			return err
		}
		file.Reset()
		spareFiles.Put(file.Buffer)
	}
	return nil
}

// rowGroupFile is a Parquet file of at most one row group.
type rowGroupFile struct {
	*bytes.Buffer
	// statistics holds the statistics that are missing from the file's footer, by Parquet column.
	statistics map[int]*metadata.EncodedStatistics
	withEmpty  []int // the Parquet columns that may contain an empty string
}

var spareFiles = sync.Pool{New: func() any { return new(bytes.Buffer) }}

// encodeRowGroup encodes the batches as a complete Parquet file in memory. It releases the batches.
func (e *parquetEncoder) encodeRowGroup(batches []arrow.RecordBatch) (*rowGroupFile, error) {
	table := array.NewTableFromRecords(e.schema, batches)
	defer table.Release()
	for _, batch := range batches {
		batch.Release()
	}
	properties := []parquet.WriterProperty{
		parquet.WithCompression(e.codec), parquet.WithDictionaryPageSizeLimit(dictionaryBytes),
		parquet.WithDataPageSize(pageBytes), parquet.WithCreatedBy(createdBy),
		// Store decimals as integers, as DuckDB and Spark do. Storing them as bytes takes four times as long.
		parquet.WithStoreDecimalAsInteger(true),
	}
	out := &rowGroupFile{Buffer: spareFiles.Get().(*bytes.Buffer), statistics: map[int]*metadata.EncodedStatistics{}}
	columns := make([]*arrow.Chunked, e.schema.NumFields())
	leaves := 0
	for k, field := range e.schema.Fields() {
		columns[k] = table.Column(k).Data()
		useDictionary := mayRepeat(columns[k])
		isDouble := field.Type.ID() == arrow.FLOAT64
		if isDouble {
			out.statistics[leaves] = doubleStatistics(columns[k])
		}
		if useDictionary && isDouble {
			columns[k], useDictionary = doubleDictionary(columns[k])
		} else if useDictionary && field.Type.ID() == arrow.STRING {
			columns[k], useDictionary = withDictionary(columns[k])
		}
		hasEmpty := slices.ContainsFunc(columns[k].Chunks(), func(chunk arrow.Array) bool { return anyValues(chunk, listsEmptyText) })
		for _, leaf := range e.leaves[k] {
			if hasEmpty && leaf.PhysicalType() == parquet.Types.ByteArray {
				out.withEmpty = append(out.withEmpty, leaves)
			}
			leaves++
		}
		properties = append(properties, parquet.WithDictionaryFor(field.Name, useDictionary))
		if isDouble || !hasOrder(field, columns[k]) {
			for _, leaf := range e.leaves[k] {
				properties = append(properties, parquet.WithStatsFor(leaf.Path(), false))
			}
		}
	}
	w, err := pqarrow.NewFileWriter(
		e.schema,
		out,
		parquet.NewWriterProperties(properties...),
		pqarrow.NewArrowWriterProperties(pqarrow.WithStoreSchema()),
	)
	if err == nil && table.NumRows() > 0 {
		err = w.NewRowGroupChecked()
		for k := 0; k < len(columns) && err == nil; k++ {
			err = w.WriteColumnChunked(columns[k], 0, table.NumRows())
		}
	}
	if err != nil {
		return nil, err
	}
	return out, w.Close()
}

// hasOrder reports whether min/max statistics are safe to write for a column. They are unsafe if the column has a
// NaN, because the statistics omit NaN, so readers would skip those rows. They are also unsafe for intervals,
// which have no order in Parquet.
func hasOrder(field arrow.Field, column *arrow.Chunked) bool {
	return !AnyField(field, isInterval) &&
		!slices.ContainsFunc(column.Chunks(), func(chunk arrow.Array) bool { return anyValues(chunk, hasNaN) })
}

func isInterval(f arrow.Field) bool {
	return reader.MarkOf(f) == "INTERVAL" && arrow.TypeEqual(f.Type, intervalBin)
}

// annotateIntervals marks the interval columns as INTERVAL in the footer, because Arrow's writer can't do that.
func (e *parquetEncoder) annotateIntervals() {
	// For each column of 12-byte values, in schema order, this says whether the values are intervals.
	var intervals []bool
	for _, field := range e.schema.Fields() {
		AnyField(field, func(f arrow.Field) bool {
			if arrow.TypeEqual(f.Type, intervalBin) {
				intervals = append(intervals, isInterval(f))
			}
			return false
		})
	}
	for _, element := range e.footer.FileMetaData.Schema {
		if element.GetTypeLength() == parquetInterval && element.LogicalType == nil && len(intervals) > 0 {
			if intervals[0] {
				setEnum(&element.ConvertedType, schema.ConvertedTypes.Interval)
			}
			intervals = intervals[1:]
		}
	}
}

// setEnum sets an enum field of the footer. It is generic because the field's type is internal to Arrow's library,
// and can't be named here.
func setEnum[T ~int64](field **T, value schema.ConvertedType) { *field = new(T(value)) }

// appendFile writes the row groups of a Parquet file, and adds them to the footer.
func (e *parquetEncoder) appendFile(from *rowGroupFile) error {
	file := from.Bytes()
	end := len(file) - 4 - len(parquetMagic) // the end of the footer; its size and the magic follow
	start := end - int(binary.LittleEndian.Uint32(file[end:]))
	footer, err := metadata.NewFileMetaData(file[start:end], nil)
	if err != nil {
		return err
	}
	for k, stats := range from.statistics {
		if stats != nil && len(footer.RowGroups) > 0 {
			footer.RowGroups[0].Columns[k].MetaData.Statistics = stats.ToThrift()
		}
	}
	for _, group := range footer.RowGroups {
		for _, k := range from.withEmpty {
			if stats := group.Columns[k].MetaData.Statistics; stats != nil && stats.IsSetMinValue() {
				stats.MinValue = []byte{}
			}
		}
		// Drop the row group's ordinal. Only encrypted files need ordinals, and Rust's reader refuses a file in
		// which only some row groups have one.
		group.Ordinal = nil
	}
	data := file[:start]
	if e.footer == nil {
		e.footer = footer
	} else {
		data = data[len(parquetMagic):]
		moveRowGroups(footer, e.written-int64(len(parquetMagic)))
		err = e.footer.AppendRowGroups(footer)
	}
	n, failed := e.w.Write(data)
	e.written += int64(n)
	return cmp.Or(err, failed)
}

// moveRowGroups shifts all file offsets in a footer by the given number of bytes.
func moveRowGroups(footer *metadata.FileMetaData, distance int64) {
	move := func(offset *int64) {
		if offset != nil && *offset != 0 {
			*offset += distance
		}
	}
	for _, group := range footer.RowGroups {
		move(group.FileOffset)
		for _, column := range group.Columns {
			move(&column.FileOffset)
			move(&column.MetaData.DataPageOffset)
			move(column.MetaData.DictionaryPageOffset)
		}
	}
}

// Close writes the remaining row groups and the footer.
func (e *parquetEncoder) Close() error {
	e.startRowGroup()
	if err := e.drain(0); err != nil {
		return err
	}
	if err := e.recordTypes(); err != nil {
		return err
	}
	e.annotateIntervals()
	var footer bytes.Buffer
	size, err := e.footer.WriteTo(&footer, nil)
	_, failed := e.w.Write(append(binary.LittleEndian.AppendUint32(footer.Bytes(), uint32(size)), parquetMagic...))
	return errors.Join(err, failed)
}

// ParquetFloats returns the lower-case names of a Parquet file's FLOAT and DOUBLE columns. It returns nil if the
// file can't be read.
func ParquetFloats(in parquet.ReaderAtSeeker) (names []string) {
	f, err := file.NewParquetReader(in)
	if err != nil {
		return nil
	}
	for k := range f.MetaData().Schema.NumColumns() {
		c := f.MetaData().Schema.Column(k)
		if t := c.PhysicalType(); len(c.ColumnPath()) == 1 && (t == parquet.Types.Float || t == parquet.Types.Double) {
			names = append(names, sqlname.Fold(c.Name()))
		}
	}
	return names
}
