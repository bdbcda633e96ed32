package source

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/metadata"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file reads binary formats, such as Parquet, Arrow and Avro, as Arrow record batches. The reader for each format
// yields whole batches together with the number of their first row. readUnifiedRecords then trims them to the split,
// and converts them to the job's schema.

// rowsPerBatch is the number of rows in a record batch that is read from Parquet.
const rowsPerBatch = 8 << 10

// readUnifiedRecords reads the rows of a split, and converts them to the schema that all files of the batch share. It
// checks that the file is unchanged, both before and after reading.
func (r *Reader) readUnifiedRecords(ctx context.Context, s *workpb.Split, unifier *schemaUnifier) processor.Records {
	if r.input.Format == pb.Format_FORMAT_FILES {
		return r.readFileAsRecord(ctx, s.GetSource())
	}
	return func(yield func(arrow.RecordBatch, error) bool) {
		f := s.GetSource()
		options := r.options
		// A split of one row is probably a bad row. Such a row is read several times: to locate it, to describe it
		// and to dead-letter it.
		options.expectsRereads = options.expectsRereads || s.GetTo()-s.GetFrom() == 1
		in, err := openIfUnchanged(ctx, f, options)
		if err != nil {
			yield(nil, err)
			return
		}
		defer in.Close()

		from, to := recordNumberRange(s)
		var convertErr error
		stopped := false
		yielding := false
		err = recoverDecoderPanic(&yielding, func() error {
			return r.readSplitRows(ctx, in, s, func(at int64, b arrow.RecordBatch) bool {
				// Trim the batch to its rows [first, end) that lie in the split. Skip a batch that lies outside the
				// split, but pass on an empty one within it, which still conveys the schema.
				first := max(from-at, 0)
				end := min(to-at, b.NumRows())
				if first > end || first == end && b.NumRows() > 0 {
					return at < to
				}
				if end-first < b.NumRows() {
					b = b.NewSlice(first, end)
					defer b.Release()
				}

				b = rangeIndexInSchema(b.Schema()).addTo(b, at+first, f.GetRecords())
				if b, convertErr = r.convertLegacyCalendar(ctx, f, b); convertErr != nil {
					return false
				}
				if b, convertErr = unifier.convert(ctx, b); convertErr != nil {
					return false
				}
				defer b.Release()
				yielding = true
				stopped = !yield(b, nil)
				yielding = false
				return !stopped && at+end < to && ctx.Err() == nil
			})
		})

		if stopped {
			return
		}
		err = cmp.Or(err, convertErr)
		if err != nil && !errors.As(err, new(*processor.Failure)) && !errors.As(err, new(drivers.MissingError)) {
			err = processor.Fatal("%s: can't be read as %s: %v", f.GetPath(), formats.Lookup(r.input.Format).DisplayName, err)
		}
		// A changed file or a cancellation takes precedence, because it may have caused the decoding error.
		if err = cmp.Or(checkUnchanged(in, f), ctx.Err(), err); err != nil {
			yield(nil, err)
		}
	}
}

// readSplitRows yields the record batches that may overlap a split, each with the number of its first row.
func (r *Reader) readSplitRows(ctx context.Context, in File, s *workpb.Split, yield func(int64, arrow.RecordBatch) bool) error {
	switch {
	case s.GetSource().GetLake() != nil:
		return r.readLakeRows(ctx, in, s, yield)
	case r.input.Format == pb.Format_FORMAT_PARQUET:
		return readParquetRows(ctx, in, s, yield)
	case r.input.Format == pb.Format_FORMAT_WEBDATASET:
		return r.readWebDatasetRows(ctx, in, s.GetSource(), yield)
	case s.GetSource().GetUnit() == workpb.Unit_UNIT_ROWS:
		return readBlockFileRows(r.input.Format, in, s, yield)
	}

	rows, stream, err := openWithCodec(ctx, r.input.Format, s.GetSource(), r.options)
	if err != nil {
		return err
	}
	defer stream.Close()
	defer rows.Release()
	for at := int64(0); ctx.Err() == nil && rows.Next() && yield(at, rows.RecordBatch()); {
		at += rows.RecordBatch().NumRows()
	}
	return rows.Err()
}

// recoverDecoderPanic calls f and turns a panic into an error, because corrupt files make Arrow's readers panic. If
// *yielding is true, the panic comes from the code that consumes the records, and is not recovered.
func recoverDecoderPanic(yielding *bool, f func() error) (err error) {
	defer func() {
		if *yielding {
			return
		}
		if p := recover(); p != nil {
			err = fmt.Errorf("%v", p)
		}
	}()
	return f()
}

func newSectionReader(f io.ReaderAt, size int64) *io.SectionReader {
	return io.NewSectionReader(f, 0, size)
}

// openParquet opens a Parquet file. The returned reader ignores the file's key-value metadata, as DuckDB does. The
// metadata is returned separately.
func openParquet(in *io.SectionReader) (*file.Reader, metadata.KeyValueMetadata, error) {
	pf, err := file.NewParquetReader(in)
	if err != nil {
		return nil, nil, err
	}
	recorded := pf.MetaData().KeyValueMetadata()
	pf.MetaData().FileMetaData.KeyValueMetadata = nil
	return pf, recorded, nil
}

// readParquetRows implements Reader.readSplitRows for a Parquet file.
func readParquetRows(ctx context.Context, in File, s *workpb.Split, yield func(int64, arrow.RecordBatch) bool) error {
	pf, recorded, err := openParquet(newSectionReader(in, s.GetSource().GetSizeBytes()))
	if err != nil {
		return err
	}
	var index *rangeIndex
	if pandas := recorded.FindValue(pandasMetadataKey); pandas != nil && s.GetSource().GetLake() == nil {
		index = parseRangeIndex(*pandas)
	}

	var groups []int    // the row groups that overlap the split
	skip := s.GetFrom() // becomes the number of rows in the first of these groups that precede the split
	end := min(s.GetTo(), pf.NumRows())
	for i, at := 0, int64(0); i < pf.NumRowGroups() && at < end; i++ {
		at += pf.MetaData().RowGroup(i).NumRows()
		if at > s.GetFrom() {
			groups = append(groups, i)
		} else {
			skip = s.GetFrom() - at
		}
	}

	fr, err := pqarrow.NewFileReader(pf, pqarrow.ArrowReadProperties{BatchSize: rowsPerBatch}, memory.DefaultAllocator)
	if err != nil || len(groups) == 0 {
		return err
	}
	if object, ok := in.(*objectFile); ok && len(groups) == 1 { // don't prefetch beyond the row group
		object.sequentialRange = rowGroupByteRange(pf.MetaData().RowGroup(groups[0]), s.GetSource().GetSizeBytes())
	}
	rows, err := fr.GetRecordReader(ctx, nil, groups)
	if err != nil {
		return err
	}
	defer rows.Release()

	at := s.GetFrom()
	// With list columns, SeekToRow can land on the wrong row or inside a list. So read from the row group's start
	// instead.
	if hasListColumns(pf) {
		at -= skip
	} else if skip > 0 {
		if err := rows.SeekToRow(skip); err != nil {
			return err
		}
	}

	for at < end {
		b, err := rows.Read()
		if err == io.EOF {
			return fmt.Errorf("%d rows are missing at its end", end-at)
		} else if err != nil {
			return err
		}

		columns := make([]arrow.Array, b.NumCols())
		for i, column := range b.Columns() {
			columns[i] = array.MakeFromData(repairListOffsets(column.Data()))
		}
		if !yield(at, index.addTo(array.NewRecordBatch(b.Schema(), columns, b.NumRows()), at, pf.NumRows())) {
			break
		}
		at += b.NumRows()
	}
	return nil
}

func hasListColumns(pf *file.Reader) bool {
	columns := pf.MetaData().Schema
	for i := range columns.NumColumns() {
		if columns.Column(i).MaxRepetitionLevel() > 0 {
			return true
		}
	}
	return false
}

// rowGroupByteRange returns the byte range of a row group's column chunks. The argument size is the file's size.
func rowGroupByteRange(g *metadata.RowGroupMetaData, size int64) byteRange {
	all := byteRange{from: size}
	for i := range g.NumColumns() {
		c, err := g.ColumnChunk(i)
		if err != nil { // leave the error for the Parquet reader to report
			return byteRange{}
		}
		from := cmp.Or(c.DictionaryPageOffset(), c.DataPageOffset())
		all = byteRange{min(all.from, from), max(all.to, min(from+c.TotalCompressedSize(), size))}
	}
	return all
}

// readBlockFileRows implements Reader.readSplitRows for a file of independently readable blocks, such as Arrow or Avro.
func readBlockFileRows(as pb.Format, in File, s *workpb.Split, yield func(int64, arrow.RecordBatch) bool) error {
	blocks, err := format.LookupCodec(as).OpenBlocks(newSectionReader(in, s.GetSource().GetSizeBytes()))
	if err != nil {
		return err
	}

	at := int64(0)
	for i, n := range blocks.RowCounts {
		at += n
		if n == 0 || at <= s.GetFrom() {
			continue
		}
		b, err := blocks.ReadBlock(i)
		if err != nil || !yield(at-n, b) {
			return err
		}
	}
	return nil
}

// repairListOffsets repairs list data that was read from DuckDB's encoding of fixed-size arrays. For a NULL array,
// Arrow's reader counts elements that the file doesn't contain.
func repairListOffsets(d arrow.ArrayData) arrow.ArrayData {
	children := make([]arrow.ArrayData, len(d.Children()))
	for i, child := range d.Children() {
		children[i] = repairListOffsets(child)
	}

	buffers := d.Buffers()
	if d.DataType().ID() == arrow.LIST {
		ends := arrow.Int32Traits.CastFromBytes(buffers[1].Bytes())
		// If the offsets claim more elements than exist, rebuild them so that each NULL list is empty.
		if gaps := ends[d.Len()] - int32(children[0].Len()); gaps > 0 {
			repaired := make([]int32, d.Len()+1)
			for i := range d.Len() {
				repaired[i+1] = repaired[i]
				if bitutil.BitIsSet(buffers[0].Bytes(), i) {
					repaired[i+1] += ends[i+1] - ends[i]
				}
			}
			buffers = []*memory.Buffer{buffers[0], memory.NewBufferBytes(arrow.Int32Traits.CastToBytes(repaired))}
		}
	}
	return array.NewData(d.DataType(), d.Len(), buffers, children, d.NullN(), d.Offset())
}

// openWithCodec opens a whole file with its format's codec.
func openWithCodec(ctx context.Context, as pb.Format, f *workpb.Fragment, o Options) (array.RecordReader, io.Closer, error) {
	if err := formats.Lookup(as).Driver.CheckLinked(); err != nil {
		return nil, nil, err
	}
	in, err := openDecompressor(ctx, f, o)
	if err != nil {
		return nil, nil, err
	}
	r, err := format.LookupCodec(as).Read(bufio.NewReaderSize(in, 64<<10))
	if err != nil {
		in.Close()
		return nil, nil, err
	}
	return r, in, nil
}
