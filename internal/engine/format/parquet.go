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
	"github.com/millrace/millrace/internal/engine/reader"
)

const (
	// RowGroupRows is the most rows in a row group, unless the job sets a size.
	RowGroupRows = 122_880
	// RowGroupBytes of memory end such a row group earlier.
	RowGroupBytes = 32 << 20
)

// GroupSize is the size of the rows of a row group, or the limit of that size.
type GroupSize struct {
	Rows  int64
	Bytes uint64 // in memory
}

// Add counts rows of a batch. The batch must have a row. Each row counts with the mean size of the batch's rows.
func (s *GroupSize) Add(batch arrow.RecordBatch, rows int64) {
	s.Rows += rows
	for _, col := range batch.Columns() {
		// Count at least 1 KiB per array, because a small array takes more memory than its data.
		s.Bytes += uint64(rows) * (max(col.Data().SizeInBytes(), 1<<10)/uint64(col.Len()) + 1)
	}
}

// Fills reports whether rows of this size are a full row group.
func (s GroupSize) Fills(limit GroupSize) bool { return s.Rows >= limit.Rows || s.Bytes > limit.Bytes }

// createdBy names the writer in a file's footer. It must have this form, or else Spark logs a stack trace and
// ignores the statistics of text columns. A test keeps the number equal to Millrace's version.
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

// MaxThreads is the largest useful EncoderOptions.Threads. Each thread holds a row group in memory.
const MaxThreads = 8

// parquetMagic begins and ends a Parquet file.
const parquetMagic = "PAR1"

// parquetEncoder writes a Parquet file. The records that it gets have already been converted to the types in which
// they are stored (see storage).
//
// Each row group is encoded by itself in memory, so that several threads or workers can encode the groups of one
// file. The groups are then joined: their pages are copied, and their offsets are moved.
type parquetEncoder struct {
	w      io.Writer
	groups *rowGroupEncoder
	// arrays holds the input fields that contain fixed-size arrays, by column index. The sizes go into the footer.
	arrays     map[int]arrow.Field
	categories []string // see EncoderOptions
	threads    int
	limit      GroupSize
	// take receives the encoded row groups in order.
	take func(*rowGroup) error
	// joinsRest adds the last rows to the last full row group, instead of making a short group of them.
	joinsRest bool

	lastFull []arrow.RecordBatch // with joinsRest, the batches of the last full row group
	batches  []arrow.RecordBatch // the batches of the next row group
	size     GroupSize           // of batches
	encoding []func() (*rowGroup, error)
	footer   *metadata.FileMetaData // describes the row groups that were written
	written  int64                  // the number of bytes written so far
}

func newParquetEncoder(w io.Writer, given, stored *arrow.Schema, o EncoderOptions) (e *parquetEncoder, err error) {
	if geo, own := geoMetadata(stored), stored.Metadata(); geo != "" && own.FindKey("geo") < 0 {
		stored = arrow.NewSchema(stored.Fields(), new(arrow.NewMetadata(append([]string{"geo"}, own.Keys()...), append([]string{geo}, own.Values()...))))
	}
	e = &parquetEncoder{
		w: w, threads: o.Threads, categories: o.categories, limit: GroupSize{RowGroupRows, RowGroupBytes}, arrays: map[int]arrow.Field{},
	}
	e.take = e.appendGroup
	for k, field := range given.Fields() {
		if hasArrays(field) {
			e.arrays[k] = field
		}
	}
	if rows := int64(o.Parquet.GetRowGroupSize()); rows > 0 {
		e.limit = GroupSize{rows, largestRowGroup}
		// Use fewer threads for large row groups, because each thread holds one row group in memory.
		e.threads = min(e.threads, int(MaxThreads*RowGroupRows/rows))
	}
	e.groups, err = newRowGroupEncoder(stored, codecs[o.Parquet.GetCompression()])
	if err != nil {
		return nil, err
	}
	e.footer, err = e.groups.newFooter().Finish()
	return e, err
}

// Write adds the rows of batch to the next row group.
func (e *parquetEncoder) Write(batch arrow.RecordBatch) (err error) {
	if batch.NumRows() == 0 {
		return nil
	}
	e.noteNullArrays(batch)
	for from := int64(0); from < batch.NumRows() && err == nil; {
		rows := min(batch.NumRows()-from, e.limit.Rows-e.size.Rows)
		e.batches = append(e.batches, batch.NewSlice(from, from+rows))
		e.size.Add(batch, rows)
		from += rows
		if e.size.Fills(e.limit) {
			e.endRowGroup()
		}
		err = e.drain(e.threads)
	}
	return err
}

// endRowGroup ends a full row group.
func (e *parquetEncoder) endRowGroup() {
	full := e.takeBatches()
	if e.joinsRest {
		full, e.lastFull = e.lastFull, full
	}
	e.startEncoding(full)
}

func (e *parquetEncoder) takeBatches() []arrow.RecordBatch {
	batches := e.batches
	e.batches = nil
	e.size = GroupSize{}
	return batches
}

// startEncoding starts to encode batches as a row group, if there are any.
func (e *parquetEncoder) startEncoding(batches []arrow.RecordBatch) {
	if len(batches) == 0 {
		return
	}
	encoded := sync.OnceValues(func() (*rowGroup, error) { return e.groups.encode(batches) })
	if e.threads > 0 {
		go func() {
			// Ignore a panic here. It is raised again when drain asks for the result.
			defer func() { _ = recover() }()
			_, _ = encoded()
		}()
	}
	e.encoding = append(e.encoding, encoded)
}

// drain passes on the oldest row groups, until at most keep row groups are pending.
func (e *parquetEncoder) drain(keep int) error {
	for ; len(e.encoding) > keep; e.encoding = e.encoding[1:] {
		group, err := e.encoding[0]()
		if err != nil {
			return err
		}
		if err := e.take(group); err != nil {
			return err
		}
		group.release()
	}
	return nil
}

// flush passes on all rows so far. The next row starts a new row group.
func (e *parquetEncoder) flush() error {
	e.startEncoding(append(e.lastFull, e.takeBatches()...))
	e.lastFull = nil
	return e.drain(0)
}

func isInterval(f arrow.Field) bool {
	return reader.MarkOf(f) == "INTERVAL" && arrow.TypeEqual(f.Type, intervalBin)
}

// annotateIntervals marks the interval columns as INTERVAL in the footer, because Arrow's writer can't do that.
func (e *parquetEncoder) annotateIntervals() {
	// For each column of 12-byte values, in schema order, this says whether the values are intervals.
	var intervals []bool
	for _, field := range e.groups.schema.Fields() {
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

// appendGroup writes the pages of a row group, and adds the group to the footer.
func (e *parquetEncoder) appendGroup(group *rowGroup) error {
	data := group.file.Bytes()
	if e.written > 0 {
		data = data[len(parquetMagic):]
		moveRowGroups(group.footer, e.written-int64(len(parquetMagic)))
	}
	if err := e.footer.AppendRowGroups(group.footer); err != nil {
		return err
	}
	n, err := e.w.Write(data)
	e.written += int64(n)
	return err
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
	if err := e.flush(); err != nil {
		return err
	}
	if err := e.recordTypes(e.footer); err != nil {
		return err
	}
	e.annotateIntervals()
	var end bytes.Buffer
	if e.written == 0 {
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

// cutFooter divides a file into the bytes before its footer, and the footer. It panics if the file is too short.
func cutFooter(file []byte) (start []byte, _ *metadata.FileMetaData, _ error) {
	trailer := len(file) - parquetTrailerBytes
	footerAt := trailer - int(binary.LittleEndian.Uint32(file[trailer:]))
	footer, err := metadata.NewFileMetaData(file[footerAt:trailer], nil)
	return file[:footerAt], footer, err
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
