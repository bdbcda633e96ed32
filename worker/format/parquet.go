package format

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/compress"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"
	"github.com/klauspost/compress/s2"

	"github.com/millrace/millrace/worker/reader"
)

// A row group ends when it has rowGroupRows rows or rowGroupBytes of uncompressed data.
const (
	rowGroupRows  = 122_880
	rowGroupBytes = 32 << 20
)

// dictionaryBytes limits a column's dictionary in a row group. Hashing pays only where few values
// repeat: with 64 KiB, mixed columns are written twice as fast as with the usual 1 MiB.
const dictionaryBytes = 64 << 10

// pageBytes is the size of a page from Arrow's writer. It is small enough to stay in the processor's cache.
const pageBytes = 256 << 10

// fastSnappy is Arrow's Snappy codec with a faster encoder. A column of log lines is written in 55 %
// of the time, and short keys and numbers in 90 %. Files are about 5 % larger.
type fastSnappy struct{ compress.Codec }

// EncodeLevel compresses a page. Snappy has no levels.
func (fastSnappy) EncodeLevel(dst, src []byte, _ int) []byte { return s2.EncodeSnappy(dst, src) }

func init() {
	usual, _ := compress.GetCodec(compress.Codecs.Snappy) // it is built in
	compress.RegisterCodec(compress.Codecs.Snappy, fastSnappy{usual})
}

// parquetMagic begins and ends a Parquet file.
const parquetMagic = "PAR1"

// parquetEncoder writes a Parquet file. Types that Parquet lacks, such as intervals, become text.
//
// To use several threads, row groups are encoded apart in memory, and then joined.
type parquetEncoder struct {
	w       io.Writer
	schema  *arrow.Schema
	asText  []bool
	threads int

	batches  []arrow.RecordBatch // of the next row group
	rows     int64               // in batches
	bytes    uint64              // of memory in batches
	encoding []func() (*rowGroups, error)
	footer   *metadata.FileMetaData
	written  int64 // bytes
}

// rowGroups are a part of a file. Their offsets count as if they were its first.
type rowGroups struct {
	*columnWriter
	footer *metadata.FileMetaData
}

var parquetProperties = parquet.NewWriterProperties(
	parquet.WithCompression(compress.Codecs.Snappy), parquet.WithDictionaryPageSizeLimit(dictionaryBytes),
	parquet.WithDataPageSize(pageBytes), parquet.WithCreatedBy("millrace"),
)

func newParquetEncoder(w io.Writer, schema *arrow.Schema, threads int) (_ Encoder, err error) {
	e := &parquetEncoder{w: w, asText: make([]bool, schema.NumFields()), threads: threads}
	fields := schema.Fields()
	for k, name := range Distinct(schema) {
		fields[k].Name = name
		if e.asText[k] = !parquetHas(fields[k].Type); e.asText[k] {
			fields[k].Type = arrow.BinaryTypes.String
		}
		fields[k].Type = withLists(fields[k].Type)
	}
	e.schema = arrow.NewSchema(fields, nil)
	e.footer, err = writeByArrow(io.Discard, e.schema, nil)
	return e, err
}

// Write adds the rows of batch to the next row group.
func (e *parquetEncoder) Write(batch arrow.RecordBatch) (err error) {
	if batch.NumRows() == 0 {
		return nil
	}
	columns := make([]arrow.Array, batch.NumCols())
	for k, col := range batch.Columns() {
		if e.asText[k] {
			columns[k] = textColumn(col)
		} else if columns[k], err = Cast(context.Background(), col, e.schema.Field(k).Type); err != nil {
			return err
		}
		defer columns[k].Release()
	}
	if e.rows > 0 && (e.rows+batch.NumRows() > rowGroupRows || e.bytes > rowGroupBytes) {
		e.startRowGroup()
	}
	e.batches = append(e.batches, array.NewRecordBatch(e.schema, columns, batch.NumRows()))
	e.rows += batch.NumRows()
	for _, col := range columns {
		e.bytes += max(col.Data().SizeInBytes(), 1<<10) // small arrays cost more than their data
	}
	return e.drain(e.threads)
}

// startRowGroup starts to encode the collected batches.
func (e *parquetEncoder) startRowGroup() {
	batches := e.batches
	encoded := sync.OnceValues(func() (*rowGroups, error) { return e.encode(batches) })
	if e.threads > 0 {
		go func() {
			defer func() { _ = recover() }() // drain gets the same panic
			_, _ = encoded()
		}()
	}
	e.encoding, e.batches, e.rows, e.bytes = append(e.encoding, encoded), nil, 0, 0
}

// drain writes the oldest row groups until only keep are being encoded.
func (e *parquetEncoder) drain(keep int) error {
	for ; len(e.encoding) > keep; e.encoding = e.encoding[1:] {
		groups, err := e.encoding[0]()
		if err != nil {
			return err
		}
		if err := e.appendRowGroups(groups); err != nil {
			return err
		}
		columnWriters.Put(groups.columnWriter)
	}
	return nil
}

var columnWriters = sync.Pool{New: func() any { return new(columnWriter) }}

// encode returns the row groups for some batches, and releases the batches.
func (e *parquetEncoder) encode(batches []arrow.RecordBatch) (_ *rowGroups, err error) {
	table := array.NewTableFromRecords(e.schema, batches)
	defer table.Release()
	for _, batch := range batches {
		batch.Release()
	}
	w, footer := columnWriters.Get().(*columnWriter), metadata.NewFileMetadataBuilder(e.footer.Schema, parquetProperties, nil)
	w.Reset()
	w.WriteString(parquetMagic)
	for from := int64(0); from < table.NumRows() && err == nil; from += rowGroupRows {
		group, to := footer.AppendRowGroup(), min(from+rowGroupRows, table.NumRows())
		group.SetNumRows(int(to - from))
		for k := 0; k < e.schema.NumFields() && err == nil; k++ {
			column := array.NewChunkedSlice(table.Column(k).Data(), from, to)
			err = w.writeColumn(group, e.schema.Field(k), column)
			column.Release()
		}
		err = cmp.Or(err, group.Finish(0, 0))
	}
	finished, failed := footer.Finish()
	return &rowGroups{w, finished}, cmp.Or(err, failed)
}

// writeColumn writes a row group's next column. If writePlain can't, Arrow writes a file with only
// this column, and its pages are copied.
func (w *columnWriter) writeColumn(group *metadata.RowGroupMetaDataBuilder, field arrow.Field, column *arrow.Chunked) error {
	width, plain := plainWidth(field.Type)
	if plain && (field.Nullable || column.NullN() == 0) && textBytes(column) <= maxPageBytes {
		return w.writePlain(group.NextColumnChunk(), column, width)
	}
	defer w.scratch.Reset()
	footer, err := writeByArrow(&w.scratch, arrow.NewSchema([]arrow.Field{field}, nil), column)
	if err != nil {
		return err
	}
	moveRowGroups(footer, w.Tell()-int64(len(parquetMagic)))
	for _, leaf := range footer.RowGroups[0].Columns {
		*group.NextColumnChunk().Contents() = *leaf
	}
	alone := w.scratch.Bytes()
	end := len(alone) - 4 - len(parquetMagic) // of the footer; its size and the magic follow
	_, err = w.Write(alone[len(parquetMagic) : end-int(binary.LittleEndian.Uint32(alone[end:]))])
	return err
}

// writeByArrow writes a file with one column, or without rows if that is nil. It returns the footer.
func writeByArrow(to io.Writer, schema *arrow.Schema, column *arrow.Chunked) (*metadata.FileMetaData, error) {
	w, err := pqarrow.NewFileWriter(schema, to, parquetProperties, pqarrow.NewArrowWriterProperties(pqarrow.WithStoreSchema()))
	if err == nil && column != nil {
		if err = w.NewRowGroupChecked(); err == nil {
			err = w.WriteColumnChunked(column, 0, int64(column.Len()))
		}
	}
	if err == nil {
		err = w.Close()
	}
	if err != nil {
		return nil, err
	}
	return w.FileMetadata()
}

// appendRowGroups writes row groups, and adds them to the footer.
func (e *parquetEncoder) appendRowGroups(groups *rowGroups) error {
	data := groups.Bytes()
	if e.written > 0 {
		data = data[len(parquetMagic):]
	}
	moveRowGroups(groups.footer, max(e.written-int64(len(parquetMagic)), 0))
	e.footer.RowGroups = append(e.footer.RowGroups, groups.footer.RowGroups...)
	e.footer.NumRows += groups.footer.NumRows
	n, err := e.w.Write(data)
	e.written += int64(n)
	return err
}

// moveRowGroups adds a distance in bytes to all file offsets of a footer.
func moveRowGroups(footer *metadata.FileMetaData, distance int64) {
	for _, group := range footer.RowGroups {
		for _, column := range group.Columns {
			column.FileOffset += distance
			column.MetaData.DataPageOffset += distance
			if offset := column.MetaData.DictionaryPageOffset; offset != nil {
				*offset += distance
			}
		}
		group.FileOffset, group.Ordinal = &group.Columns[0].FileOffset, nil // only encrypted files need an ordinal
	}
}

// Close writes the remaining row groups and the footer.
func (e *parquetEncoder) Close() error {
	e.startRowGroup()
	if err := e.drain(0); err != nil {
		return err
	}
	var footer bytes.Buffer
	size, err := e.footer.WriteTo(&footer, nil)
	_, failed := e.w.Write(append(binary.LittleEndian.AppendUint32(footer.Bytes(), uint32(size)), parquetMagic...))
	return errors.Join(err, failed)
}

// ParquetFloats returns the names, in lower case, of a Parquet file's FLOAT and DOUBLE columns; none
// if the file can't be read.
func ParquetFloats(in parquet.ReaderAtSeeker) (names []string) {
	f, err := file.NewParquetReader(in)
	if err != nil {
		return nil
	}
	schema := f.MetaData().Schema
	for k := range schema.NumColumns() {
		c := schema.Column(k)
		if t := c.PhysicalType(); len(c.ColumnPath()) == 1 && (t == parquet.Types.Float || t == parquet.Types.Double) {
			names = append(names, reader.Lower(c.Name()))
		}
	}
	return names
}

// parquetHas reports whether a type can be written to Parquet.
func parquetHas(t arrow.DataType) bool {
	switch t := t.(type) {
	case *arrow.MonthIntervalType, *arrow.DayTimeIntervalType, *arrow.MonthDayNanoIntervalType, *arrow.DurationType,
		*arrow.Decimal256Type, *arrow.RunEndEncodedType, arrow.UnionType, *arrow.NullType, *arrow.StringViewType, *arrow.BinaryViewType:
		return false
	case arrow.NestedType:
		for _, f := range t.Fields() {
			if !parquetHas(f.Type) {
				return false
			}
		}
		return t.NumFields() > 0
	case *arrow.DictionaryType:
		return parquetHas(t.ValueType)
	}
	return true
}

// withLists replaces the fixed-size arrays in a type with lists. The writer can't write a NULL array.
func withLists(t arrow.DataType) arrow.DataType {
	switch t := t.(type) {
	case *arrow.FixedSizeListType:
		return arrow.ListOf(withLists(t.Elem()))
	case *arrow.ListType:
		field := t.ElemField()
		field.Type = withLists(field.Type)
		return arrow.ListOfField(field)
	case *arrow.StructType:
		fields := t.Fields()
		for i := range fields {
			fields[i].Type = withLists(fields[i].Type)
		}
		return arrow.StructOf(fields...)
	}
	return t
}

// textColumn converts a column to text.
func textColumn(col arrow.Array) arrow.Array {
	b := array.NewStringBuilder(memory.DefaultAllocator)
	defer b.Release()
	value := text(col, plain)
	var buf []byte
	for i := range col.Len() {
		if isNull(col, i) {
			b.AppendNull()
			continue
		}
		buf = value(buf[:0], i)
		b.BinaryBuilder.Append(buf)
	}
	return b.NewArray()
}
