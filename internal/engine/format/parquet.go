package format

import (
	"bytes"
	"encoding/binary"
	"io"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/compress"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/schema"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

const (
	// DefaultRowGroupRows is the maximum number of rows in a row group, unless the job sets a size.
	DefaultRowGroupRows = 122_880
	// DefaultRowGroupBytes is the size in memory at which a default row group ends, even if it has fewer rows.
	DefaultRowGroupBytes = 32 << 20
)

// RowGroupSize is the size of the rows of a row group, or the limit of that size.
type RowGroupSize struct {
	Rows  int64
	Bytes uint64 // in memory
}

// AddRows adds some rows of a non-empty batch to the size. Each row counts with the mean size of the batch's rows.
func (s *RowGroupSize) AddRows(batch arrow.RecordBatch, rows int64) {
	s.Rows += rows
	for _, col := range batch.Columns() {
		// Count at least 1 KiB per array, because a small array takes more memory than its data.
		s.Bytes += uint64(rows) * (max(col.Data().SizeInBytes(), 1<<10)/uint64(col.Len()) + 1)
	}
}

// Reaches reports whether rows of this size are a full row group.
func (s RowGroupSize) Reaches(limit RowGroupSize) bool {
	return s.Rows >= limit.Rows || s.Bytes > limit.Bytes
}

// parquetCreatedBy names the writer in a file's footer. It must have this form, or else Spark logs a stack trace and
// ignores the statistics of text columns. A test keeps the number equal to Millrace's version.
const parquetCreatedBy = "millrace version 0.3.0"

// maxRowGroupBytes is the maximum size of a row group in memory, in bytes. It applies even if the job asks for more
// rows per group.
const maxRowGroupBytes = 1 << 30

// parquetCompressions maps a job's compression setting to Arrow's constant for it.
var parquetCompressions = map[pb.ParquetCodec]compress.Compression{
	pb.ParquetCodec_PARQUET_CODEC_UNSPECIFIED: compress.Codecs.Snappy,
	pb.ParquetCodec_PARQUET_CODEC_NONE:        compress.Codecs.Uncompressed,
	pb.ParquetCodec_PARQUET_CODEC_SNAPPY:      compress.Codecs.Snappy,
	pb.ParquetCodec_PARQUET_CODEC_ZSTD:        compress.Codecs.Zstd,
	pb.ParquetCodec_PARQUET_CODEC_GZIP:        compress.Codecs.Gzip,
}

// MaxEncoderThreads is the largest useful EncoderOptions.Threads. Each thread holds a row group in memory.
const MaxEncoderThreads = 8

// parquetMagic begins and ends a Parquet file.
const parquetMagic = "PAR1"

// parquetEncoder writes a Parquet file. A castingEncoder has already converted its records to their stored types.
//
// Each row group is encoded by itself in memory, so that several threads or workers can encode the groups of one file.
// Rows pass through these states in order:
//
//  1. Write collects them in pendingBatches, until they reach maxGroupSize.
//  2. With mergesFinalShortGroup, a full group waits in lastFullGroupBatches until the next one is full.
//  3. startEncoding encodes the group in the background, and queues its result in encodesInFlight.
//  4. emitRowGroup receives the groups in order. By default, it copies their pages to w and shifts their offsets.
type parquetEncoder struct {
	w            io.Writer
	groupEncoder *rowGroupEncoder
	// fixedArrayFields holds the input fields that contain fixed-size arrays, by column index. The sizes go into the
	// footer.
	fixedArrayFields   map[int]arrow.Field
	categoricalColumns []string // see EncoderOptions
	threads            int
	maxGroupSize       RowGroupSize
	// emitRowGroup receives the encoded row groups in order.
	emitRowGroup func(*encodedRowGroup) error
	// mergesFinalShortGroup adds the last rows to the last full row group, instead of making a short group of them.
	mergesFinalShortGroup bool

	lastFullGroupBatches []arrow.RecordBatch // with mergesFinalShortGroup, the batches of the last full row group
	pendingBatches       []arrow.RecordBatch // the batches of the next row group
	pendingSize          RowGroupSize        // of pendingBatches
	encodesInFlight      []func() (*encodedRowGroup, error)
	footer               *metadata.FileMetaData // describes the row groups that were written
	writtenBytes         int64                  // the number of bytes written so far
}

func newParquetEncoder(w io.Writer, input, stored *arrow.Schema, o EncoderOptions) (e *parquetEncoder, err error) {
	if geo, own := geoParquetMetadata(stored), stored.Metadata(); geo != "" && own.FindKey("geo") < 0 {
		keys := append([]string{"geo"}, own.Keys()...)
		values := append([]string{geo}, own.Values()...)
		stored = arrow.NewSchema(stored.Fields(), new(arrow.NewMetadata(keys, values)))
	}

	e = &parquetEncoder{
		w:                  w,
		threads:            o.Threads,
		categoricalColumns: o.categoricalColumns,
		maxGroupSize:       RowGroupSize{DefaultRowGroupRows, DefaultRowGroupBytes},
		fixedArrayFields:   map[int]arrow.Field{},
	}
	e.emitRowGroup = e.writeRowGroup
	for k, field := range input.Fields() {
		if hasFixedSizeArrays(field) {
			e.fixedArrayFields[k] = field
		}
	}
	if rows := int64(o.Parquet.GetRowGroupSize()); rows > 0 {
		e.maxGroupSize = RowGroupSize{rows, maxRowGroupBytes}
		// Use fewer threads for large row groups, because each thread holds one row group in memory.
		e.threads = min(e.threads, int(MaxEncoderThreads*DefaultRowGroupRows/rows))
	}

	e.groupEncoder, err = newRowGroupEncoder(stored, parquetCompressions[o.Parquet.GetCompression()])
	if err != nil {
		return nil, err
	}
	e.footer, err = e.groupEncoder.newFooter().Finish()
	return e, err
}

// Write adds the rows of batch to the next row group.
func (e *parquetEncoder) Write(batch arrow.RecordBatch) error {
	if batch.NumRows() == 0 {
		return nil
	}
	e.forgetSizesOfNullArrays(batch)

	for from := int64(0); from < batch.NumRows(); {
		rows := min(batch.NumRows()-from, e.maxGroupSize.Rows-e.pendingSize.Rows)
		e.pendingBatches = append(e.pendingBatches, batch.NewSlice(from, from+rows))
		e.pendingSize.AddRows(batch, rows)
		from += rows
		if e.pendingSize.Reaches(e.maxGroupSize) {
			e.endRowGroup()
		}
		if err := e.emitOldestRowGroups(e.threads); err != nil {
			return err
		}
	}
	return nil
}

// endRowGroup ends a full row group.
func (e *parquetEncoder) endRowGroup() {
	full := e.takePendingBatches()
	if e.mergesFinalShortGroup {
		full, e.lastFullGroupBatches = e.lastFullGroupBatches, full
	}
	e.startEncoding(full)
}

func (e *parquetEncoder) takePendingBatches() []arrow.RecordBatch {
	batches := e.pendingBatches
	e.pendingBatches = nil
	e.pendingSize = RowGroupSize{}
	return batches
}

// startEncoding starts to encode batches as a row group, if there are any.
func (e *parquetEncoder) startEncoding(batches []arrow.RecordBatch) {
	if len(batches) == 0 {
		return
	}

	encoded := sync.OnceValues(func() (*encodedRowGroup, error) { return e.groupEncoder.encode(batches) })
	if e.threads > 0 {
		go func() {
			// Ignore a panic here. It is raised again when emitOldestRowGroups requests the result.
			defer func() { _ = recover() }()
			_, _ = encoded()
		}()
	}
	e.encodesInFlight = append(e.encodesInFlight, encoded)
}

// emitOldestRowGroups waits for the oldest row groups and emits them, until at most maxInFlight remain.
func (e *parquetEncoder) emitOldestRowGroups(maxInFlight int) error {
	for ; len(e.encodesInFlight) > maxInFlight; e.encodesInFlight = e.encodesInFlight[1:] {
		group, err := e.encodesInFlight[0]()
		if err != nil {
			return err
		}
		if err := e.emitRowGroup(group); err != nil {
			return err
		}
		group.release()
	}
	return nil
}

// flush emits all rows so far. The next row starts a new row group.
func (e *parquetEncoder) flush() error {
	e.startEncoding(append(e.lastFullGroupBatches, e.takePendingBatches()...))
	e.lastFullGroupBatches = nil
	return e.emitOldestRowGroups(0)
}

func isInterval(f arrow.Field) bool {
	return textreader.FieldTypeTag(f) == "INTERVAL" && arrow.TypeEqual(f.Type, parquetIntervalType)
}

// annotateIntervals marks the interval columns as INTERVAL in the footer, because Arrow's writer can't do that.
func (e *parquetEncoder) annotateIntervals() {
	// For each column of 12-byte values, in schema order, this says whether the values are intervals.
	var isIntervalColumn []bool
	for _, field := range e.groupEncoder.schema.Fields() {
		AnyNestedField(field, func(f arrow.Field) bool {
			if arrow.TypeEqual(f.Type, parquetIntervalType) {
				isIntervalColumn = append(isIntervalColumn, isInterval(f))
			}
			return false
		})
	}

	for _, element := range e.footer.FileMetaData.Schema {
		if element.GetTypeLength() == parquetIntervalBytes && element.LogicalType == nil && len(isIntervalColumn) > 0 {
			if isIntervalColumn[0] {
				setConvertedType(&element.ConvertedType, schema.ConvertedTypes.Interval)
			}
			isIntervalColumn = isIntervalColumn[1:]
		}
	}
}

// setConvertedType sets an enum field of the footer. It is generic because the field's type is internal to Arrow's
// library, and can't be named here.
func setConvertedType[T ~int64](field **T, value schema.ConvertedType) { *field = new(T(value)) }

// writeRowGroup writes the pages of a row group, and adds the group to the footer.
func (e *parquetEncoder) writeRowGroup(group *encodedRowGroup) error {
	data := group.file.Bytes()
	// Each group is encoded as a file of its own. Only the first keeps its magic bytes and its offsets.
	if e.writtenBytes > 0 {
		data = data[len(parquetMagic):]
		shiftRowGroupOffsets(group.footer, e.writtenBytes-int64(len(parquetMagic)))
	}
	if err := e.footer.AppendRowGroups(group.footer); err != nil {
		return err
	}

	n, err := e.w.Write(data)
	e.writtenBytes += int64(n)
	return err
}

// shiftRowGroupOffsets shifts all file offsets in a footer by the given number of bytes.
func shiftRowGroupOffsets(footer *metadata.FileMetaData, distance int64) {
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
	if err := e.flush(); err != nil {
		return err
	}
	if err := e.updateFooterSchema(e.footer); err != nil {
		return err
	}
	e.annotateIntervals()

	var end bytes.Buffer
	if e.writtenBytes == 0 {
		end.WriteString(parquetMagic)
	}
	if err := appendFooter(&end, e.footer); err != nil {
		return err
	}
	_, err := end.WriteTo(e.w)
	return err
}

// A Parquet file ends with the footer's size, and parquetMagic.
const parquetTrailerBytes = 8

// appendFooter completes a file.
func appendFooter(file *bytes.Buffer, footer *metadata.FileMetaData) error {
	size, err := footer.WriteTo(file, nil)
	file.Write(binary.LittleEndian.AppendUint32(nil, uint32(size)))
	file.WriteString(parquetMagic)
	return err
}

// splitParquetFooter divides a file into the bytes before its footer, and the footer. It panics if the file is too
// short.
func splitParquetFooter(file []byte) (start []byte, _ *metadata.FileMetaData, _ error) {
	trailer := len(file) - parquetTrailerBytes
	footerAt := trailer - int(binary.LittleEndian.Uint32(file[trailer:]))
	footer, err := metadata.NewFileMetaData(file[footerAt:trailer], nil)
	return file[:footerAt], footer, err
}

// ParquetFloatColumns returns the lower-case names of a Parquet file's FLOAT and DOUBLE columns. It returns nil if the
// file can't be read.
func ParquetFloatColumns(in parquet.ReaderAtSeeker) (names []string) {
	f, err := file.NewParquetReader(in)
	if err != nil {
		return nil
	}
	for k := range f.MetaData().Schema.NumColumns() {
		c := f.MetaData().Schema.Column(k)
		if t := c.PhysicalType(); len(c.ColumnPath()) == 1 && (t == parquet.Types.Float || t == parquet.Types.Double) {
			names = append(names, sqlname.FoldCase(c.Name()))
		}
	}
	return names
}
