package format

import (
	"bytes"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/compress"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	"github.com/millrace/millrace/internal/engine/format/pages"
	"github.com/millrace/millrace/internal/engine/processor"
)

// maxDictionaryPageBytes limits a dictionary that Arrow's writer builds. The column's remaining values are written
// plain.
const maxDictionaryPageBytes = 256 << 10

// encodedRowGroup is an encoded row group.
type encodedRowGroup struct {
	file   *bytes.Buffer          // a Parquet file of this group alone, without its footer
	footer *metadata.FileMetaData // that file's footer
}

var fileBufferPool = sync.Pool{New: func() any { return new(bytes.Buffer) }}

func (g *encodedRowGroup) release() {
	g.file.Reset()
	fileBufferPool.Put(g.file)
}

// rowGroupEncoder encodes the row groups of one schema. It is safe for concurrent use. Package pages writes each
// column that it supports, and Arrow's writer the others.
type rowGroupEncoder struct {
	schema          *arrow.Schema
	codec           compress.Compression
	emptyFileFooter *metadata.FileMetaData // the footer of a file without rows
}

func newRowGroupEncoder(schema *arrow.Schema, codec compress.Compression) (*rowGroupEncoder, error) {
	e := &rowGroupEncoder{schema: schema, codec: codec}
	var file bytes.Buffer
	w, err := pqarrow.NewFileWriter(schema, &file, e.writerProperties(), pqarrow.NewArrowWriterProperties(pqarrow.WithStoreSchema()))
	if err != nil {
		return nil, err
	}
	if err := w.Close(); err != nil {
		return nil, err
	}

	_, e.emptyFileFooter, err = splitParquetFooter(file.Bytes())
	return e, err
}

func (e *rowGroupEncoder) writerProperties(more ...parquet.WriterProperty) *parquet.WriterProperties {
	return parquet.NewWriterProperties(append(more,
		parquet.WithCompression(e.codec), parquet.WithDictionaryPageSizeLimit(maxDictionaryPageBytes),
		parquet.WithDataPageSize(pages.TargetPageBytes), parquet.WithCreatedBy(parquetCreatedBy),
		// Store decimals as integers, as DuckDB and Spark do. Storing them as bytes takes four times as long.
		parquet.WithStoreDecimalAsInteger(true),
	)...)
}

// newFooter starts a footer. It has its own copy of the metadata, which updateFooterSchema may change.
func (e *rowGroupEncoder) newFooter() *metadata.FileMetaDataBuilder {
	own := metadata.NewKeyValueMetadata()
	for _, entry := range e.emptyFileFooter.KeyValueMetadata() {
		copied := *entry
		copied.Value = new(entry.GetValue())
		own = append(own, &copied)
	}
	return metadata.NewFileMetadataBuilder(e.emptyFileFooter.Schema, e.writerProperties(), own)
}

// encode encodes batches that have at least one row. It releases them.
func (e *rowGroupEncoder) encode(batches []arrow.RecordBatch) (*encodedRowGroup, error) {
	table := array.NewTableFromRecords(e.schema, batches)
	defer table.Release()
	for _, batch := range batches {
		batch.Release()
	}

	file := fileBufferPool.Get().(*bytes.Buffer)
	file.WriteString(parquetMagic)
	builder := e.newFooter()
	group := builder.AppendRowGroup()
	group.SetNumRows(int(table.NumRows()))

	for k, field := range e.schema.Fields() {
		var err error
		if column := table.Column(k).Data(); pages.SupportsColumn(column) {
			options := pages.Options{Codec: e.codec, TryDictionary: shouldTryDictionary(column)}
			err = pages.WriteColumnChunk(file, column, group.NextColumnChunk(), options)
		} else {
			err = e.writeWithArrow(file, field, column, group)
		}
		if err != nil {
			return nil, processor.Fatal("the column %q can't be written: %v", field.Name, err)
		}
	}

	if err := group.Finish(0, 0); err != nil {
		return nil, err
	}
	footer, err := builder.Finish()
	if err != nil {
		return nil, err
	}

	footer.RowGroups[0].FileOffset = new(int64(len(parquetMagic)))
	// Drop the row group's ordinal. Only encrypted files need ordinals, and Rust's reader refuses a file in which only
	// some row groups have one.
	footer.RowGroups[0].Ordinal = nil
	return &encodedRowGroup{file, footer}, nil
}

// writeWithArrow appends the pages of a field to a file, and their chunks to the row group. Arrow's writer makes a file
// of that field alone, whose footer is then cut off.
func (e *rowGroupEncoder) writeWithArrow(
	file *bytes.Buffer, field arrow.Field, column *arrow.Chunked, group *metadata.RowGroupMetaDataBuilder,
) error {
	properties := e.writerProperties(
		parquet.WithDictionaryDefault(shouldTryDictionary(column)),
		parquet.WithStats(allowsMinMaxStats(field, column)),
	)
	scratch := &encodedRowGroup{file: fileBufferPool.Get().(*bytes.Buffer)}
	defer scratch.release()
	w, err := pqarrow.NewFileWriter(arrow.NewSchema([]arrow.Field{field}, nil), scratch.file, properties, pqarrow.DefaultWriterProps())
	if err != nil {
		return err
	}
	if err := w.NewRowGroupChecked(); err != nil {
		return err
	}
	if err := w.WriteColumnChunked(column, 0, int64(column.Len())); err != nil {
		return err
	}
	if err := w.Close(); err != nil {
		return err
	}

	// Copy the pages into the row group's file.
	beforeFooter, footer, err := splitParquetFooter(scratch.file.Bytes())
	if err != nil {
		return err
	}
	shiftRowGroupOffsets(footer, int64(file.Len()-len(parquetMagic)))
	file.Write(beforeFooter[len(parquetMagic):])

	// Copy the metadata of the column chunks, and correct their statistics.
	hasEmpty := slices.ContainsFunc(column.Chunks(), func(chunk arrow.Array) bool { return anyNestedColumn(chunk, hasEmptyTextOrEntry) })
	for _, chunk := range footer.RowGroups[0].Columns {
		stats := chunk.MetaData.Statistics
		// Arrow's writer omits only the bound that is too long, but some readers skip matching rows unless a chunk has
		// both bounds or neither.
		if stats != nil && stats.IsSetMinValue() != stats.IsSetMaxValue() {
			stats.MinValue, stats.MaxValue = nil, nil
			stats.Min, stats.Max = nil, nil
		}
		hasTextMinimum := parquet.Type(chunk.MetaData.Type) == parquet.Types.ByteArray && stats != nil && stats.IsSetMinValue()
		if hasEmpty && hasTextMinimum { // see hasEmptyTextOrEntry
			stats.MinValue = []byte{}
		}
		*group.NextColumnChunk().Contents() = *chunk
	}
	return nil
}

// allowsMinMaxStats reports whether min/max statistics are safe to write for a column. They are unsafe if the column
// has a NaN, because the statistics omit NaN, so readers would skip those rows. They are also unsafe for intervals,
// which have no order in Parquet.
func allowsMinMaxStats(field arrow.Field, column *arrow.Chunked) bool {
	return !AnyNestedField(field, isInterval) &&
		!slices.ContainsFunc(column.Chunks(), func(chunk arrow.Array) bool { return anyNestedColumn(chunk, hasNaN) })
}
