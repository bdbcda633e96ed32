package source

import (
	"context"
	"fmt"
	"io"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
)

// rowsPerBatch is how many rows a record batch read from Parquet has.
const rowsPerBatch = 8 << 10

// records reads the rows of a split in a layout, between two looks at whether its
// file is what was planned. Broken content makes some readers panic: that is the
// file's fault, and its failure; a panic of who takes the records is not.
func (r *Reader) records(ctx context.Context, s *pb.Split, same *layout) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		f := s.GetSource()
		in, err := openChecked(f, r.options)
		if err != nil {
			yield(nil, err)
			return
		}
		defer in.Close()
		var invalid error
		stopped, taking := false, false
		err = protect(&taking, func() error {
			return r.rows(ctx, in, s, func(b arrow.RecordBatch) bool {
				if b, invalid = same.lay(ctx, b); invalid != nil {
					return false
				}
				defer b.Release()
				taking = true
				stopped = !yield(b, nil)
				taking = false
				return !stopped
			})
		})
		if stopped {
			return
		}
		if err == nil {
			err = invalid
		}
		if changed := verify(in, f); changed != nil {
			err = changed
		} else if err != nil {
			err = brokenFile(f, r.format, err)
		}
		if err != nil {
			yield(nil, err)
		}
	}
}

// rows yields the records of a split as its file has them.
func (r *Reader) rows(ctx context.Context, in File, s *pb.Split, yield func(arrow.RecordBatch) bool) error {
	switch {
	case r.format == pb.Format_FORMAT_PARQUET:
		return parquetRows(ctx, in, s, yield)
	case s.GetSource().GetUnit() == pb.Unit_UNIT_ROWS:
		return arrowRows(ctx, in, s, yield)
	}
	return arrowStream(ctx, s, r.options, yield)
}

func protect(taking *bool, f func() error) (err error) {
	defer func() {
		if *taking {
			return
		}
		if p := recover(); p != nil {
			err = fmt.Errorf("%v", p)
		}
	}()
	return f()
}

func brokenFile(f *pb.Fragment, as pb.Format, err error) error {
	if err == context.Canceled || err == context.DeadlineExceeded {
		return err
	}
	return processor.Fatal("%s: can't be read as %s: %v", f.GetPath(), FormatName(as), err)
}

func section(f File, size int64) *io.SectionReader { return io.NewSectionReader(f, 0, size) }

// openParquet opens a Parquet file. What Arrow may have noted there of its types is not
// looked at: DuckDB doesn't, either.
func openParquet(in File, f *pb.Fragment) (*file.Reader, error) {
	pf, err := file.NewParquetReader(section(in, f.GetSizeBytes()))
	if err == nil {
		pf.MetaData().FileMetaData.KeyValueMetadata = nil
	}
	return pf, err
}

func parquetRows(ctx context.Context, in File, s *pb.Split, yield func(arrow.RecordBatch) bool) error {
	pf, err := openParquet(in, s.GetSource())
	if err != nil {
		return err
	}
	groups, skip := rowGroups(pf, s)
	rest := min(s.GetTo(), pf.NumRows()) - s.GetFrom()
	if len(groups) == 0 || rest <= 0 {
		return nil
	}
	fr, err := pqarrow.NewFileReader(pf, pqarrow.ArrowReadProperties{BatchSize: rowsPerBatch}, memory.DefaultAllocator)
	if err != nil {
		return err
	}
	rows, err := fr.GetRecordReader(ctx, nil, groups)
	if err != nil {
		return err
	}
	defer rows.Release()
	if skip > 0 {
		if err := rows.SeekToRow(skip); err != nil {
			return err
		}
	}
	read := func() (arrow.RecordBatch, error) {
		b, err := rows.Read()
		if err != nil {
			return nil, err
		}
		columns := make([]arrow.Array, b.NumCols())
		for i, column := range b.Columns() {
			columns[i] = array.MakeFromData(withoutGaps(column.Data()))
		}
		return array.NewRecordBatch(b.Schema(), columns, b.NumRows()), nil
	}
	return take(ctx, read, rest, yield)
}

// rowGroups are those that a split touches, and how many rows of the first lie
// before it.
func rowGroups(pf *file.Reader, s *pb.Split) (groups []int, skip int64) {
	at := int64(0)
	for i := range pf.NumRowGroups() {
		n := pf.MetaData().RowGroup(i).NumRows()
		if at < s.GetTo() && at+n > s.GetFrom() {
			if len(groups) == 0 {
				skip = s.GetFrom() - at
			}
			groups = append(groups, i)
		}
		at += n
	}
	return groups, skip
}

// take yields the first rest rows that read reads.
func take(ctx context.Context, read func() (arrow.RecordBatch, error), rest int64, yield func(arrow.RecordBatch) bool) error {
	for rest > 0 {
		if err := ctx.Err(); err != nil {
			return err
		}
		b, err := read()
		if err == io.EOF {
			return fmt.Errorf("%d rows are missing at its end", rest)
		}
		if err != nil {
			return err
		}
		if !slice(b, 0, min(rest, b.NumRows()), yield) {
			return nil
		}
		rest -= b.NumRows()
	}
	return nil
}

// slice yields rows [from, to) of a batch.
func slice(b arrow.RecordBatch, from, to int64, yield func(arrow.RecordBatch) bool) bool {
	if from == 0 && to == b.NumRows() {
		return yield(b)
	}
	part := b.NewSlice(from, to)
	defer part.Release()
	return yield(part)
}

func arrowStream(ctx context.Context, s *pb.Split, o Options, yield func(arrow.RecordBatch) bool) error {
	rows, in, err := openArrow(s.GetSource(), o)
	if err != nil {
		return err
	}
	defer in.Close()
	defer rows.Release()
	from, to := span(s)
	for at := int64(0); at < to && rows.Next(); {
		if err := ctx.Err(); err != nil {
			return err
		}
		b := rows.RecordBatch()
		first, end := max(from-at, 0), min(to-at, b.NumRows())
		if at += b.NumRows(); first > end || first == end && b.NumRows() > 0 {
			continue
		}
		if !slice(b, first, end, yield) {
			return nil
		}
	}
	return rows.Err()
}

func arrowRows(ctx context.Context, in File, s *pb.Split, yield func(arrow.RecordBatch) bool) error {
	size := s.GetSource().GetSizeBytes()
	fr, err := format.ReadArrowFile(section(in, size))
	if err != nil {
		return err
	}
	defer fr.Close()
	counts, err := arrowCounts(in, size, fr.NumRecords())
	if err != nil {
		return err
	}
	at := int64(0)
	for i, n := range counts {
		from, to := max(s.GetFrom()-at, 0), min(s.GetTo()-at, n)
		at += n
		if from >= to {
			continue
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		b, err := fr.RecordBatchAt(i)
		if err != nil {
			return err
		}
		more := slice(b, from, to, yield)
		b.Release()
		if !more {
			return nil
		}
	}
	return nil
}

// withoutGaps mends lists that DuckDB has written of arrays of a fixed size: it names the places
// of values in those that are NULL, too, and Arrow's reader counts them, though there are none.
func withoutGaps(d arrow.ArrayData) arrow.ArrayData {
	children := make([]arrow.ArrayData, len(d.Children()))
	for i, child := range d.Children() {
		children[i] = withoutGaps(child)
	}
	buffers := d.Buffers()
	if d.DataType().ID() == arrow.LIST {
		ends := arrow.Int32Traits.CastFromBytes(buffers[1].Bytes())
		if gaps := ends[d.Len()] - int32(children[0].Len()); gaps > 0 {
			mended := make([]int32, d.Len()+1)
			for i := range d.Len() {
				mended[i+1] = mended[i]
				if bitutil.BitIsSet(buffers[0].Bytes(), i) {
					mended[i+1] += ends[i+1] - ends[i]
				}
			}
			buffers = []*memory.Buffer{buffers[0], memory.NewBufferBytes(arrow.Int32Traits.CastToBytes(mended))}
		}
	}
	return array.NewData(d.DataType(), d.Len(), buffers, children, d.NullN(), d.Offset())
}
