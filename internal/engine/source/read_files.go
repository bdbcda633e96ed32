package source

import (
	"cmp"
	"context"
	"io"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// In the format "files", each input file is one record, and so a fragment with one position. Each file is passed
// to the steps as a separate part with a single row, so the reader holds only one file in memory at a time.

// ContentColumn is the name of the column that holds a file's bytes. Files are opened only if the plan has this column.
const ContentColumn = "content"

// FilesFormatColumns returns the columns of the format "files".
func FilesFormatColumns(withContent bool) []*workpb.Column {
	columns := []*workpb.Column{{Name: "path", Type: "VARCHAR"}, {Name: "size", Type: "BIGINT"}}
	if withContent {
		columns = append(columns, &workpb.Column{Name: ContentColumn, Type: "BLOB"})
	}
	return columns
}

var (
	fileSchemaWithContent    = format.ToArrowSchema(FilesFormatColumns(true))
	fileSchemaWithoutContent = format.ToArrowSchema(FilesFormatColumns(false))
)

// sniffFilesFormat implements Sniff for the format "files". It opens no file.
func sniffFilesFormat(ctx context.Context, fragments []*workpb.Fragment, o Options) (*SniffResult, error) {
	err := o.FillFileStats(ctx, fragments)
	for _, f := range fragments {
		f.Unit = workpb.Unit_UNIT_ROWS
		f.Extent = 1
		f.Records = 1
		f.Compression = pb.Compression_COMPRESSION_NONE
	}
	return &SniffResult{Format: pb.Format_FORMAT_FILES, Columns: FilesFormatColumns(true)}, err
}

// StepInputFormat returns the format in which steps get the records of a source.
func StepInputFormat(f pb.Format) pb.Format {
	if formats.Lookup(f).IsDecodedToArrow() {
		return pb.Format_FORMAT_ARROW
	}
	return f
}

// readFileAsRecord yields the single record that represents a file in the format "files".
func (r *Reader) readFileAsRecord(ctx context.Context, f *workpb.Fragment) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		if err := ctx.Err(); err != nil {
			yield(nil, err)
			return
		}
		if format.FindColumn(r.input.Columns, ContentColumn) == nil {
			yield(pathAndSizeRecord(f), nil)
			return
		}

		content, err := r.readContentColumn(ctx, f)
		if err != nil {
			yield(nil, err)
			return
		}
		yield(fileRecordWithContent(f, content), nil)
	}
}

// pathAndSizeRecord returns a file's record without its content.
func pathAndSizeRecord(f *workpb.Fragment) arrow.RecordBatch {
	size := singleValueArray(arrow.PrimitiveTypes.Int64, arrow.GetBytes([]int64{f.GetSizeBytes()}))
	path := singleValueArray(arrow.BinaryTypes.String, []byte(f.GetName()))
	return array.NewRecordBatch(fileSchemaWithoutContent, []arrow.Array{path, size}, 1)
}

func fileRecordWithContent(f *workpb.Fragment, content arrow.Array) arrow.RecordBatch {
	return array.NewRecordBatch(fileSchemaWithContent, append(pathAndSizeRecord(f).Columns(), content), 1)
}

// lazyFileRecords yields a file's record as a *processor.LazyFileRecord, whose content is read only on demand.
func lazyFileRecords(ctx context.Context, f *workpb.Fragment, read func(context.Context) (arrow.Array, error)) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		var mu sync.Mutex
		var content arrow.Array
		once := func(ctx context.Context) (_ arrow.Array, err error) {
			mu.Lock()
			defer mu.Unlock()
			if content == nil {
				content, err = read(ctx)
			}
			return content, err
		}

		null := array.MakeArrayOfNull(memory.DefaultAllocator, arrow.BinaryTypes.Binary, 1)
		record := &processor.LazyFileRecord{RecordBatch: fileRecordWithContent(f, null), FileBytes: f.GetSizeBytes(), LoadContent: once}
		yield(record, ctx.Err())
	}
}

// LoadLazyContent returns a batch that includes the file's content if batch is a *processor.LazyFileRecord. It returns
// any other batch unchanged.
func LoadLazyContent(ctx context.Context, batch arrow.RecordBatch) (arrow.RecordBatch, error) {
	file, isLazy := batch.(*processor.LazyFileRecord)
	if !isLazy {
		return batch, nil
	}
	content, err := file.LoadContent(ctx)
	if err != nil {
		return nil, err
	}
	return file.SetColumn(format.FieldIndex(file.Schema(), ContentColumn), content)
}

// readContentColumn returns the column with a file's content.
func (r *Reader) readContentColumn(ctx context.Context, f *workpb.Fragment) (arrow.Array, error) {
	if size, maxBytes := f.GetSizeBytes(), r.input.MaxRecordBytes; size > maxBytes {
		return nil, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA,
			"%s has %d bytes, but the limit for a record is %d: raise --max-record, or leave out the column named content in a first step and open the file by its path", f.GetPath(), size, maxBytes)
	}

	file, err := openIfUnchanged(ctx, f, r.options)
	if err != nil {
		return nil, err
	}
	defer file.Close()

	content := make([]byte, f.GetSizeBytes())
	_, err = io.ReadFull(newSectionReader(file, f.GetSizeBytes()), content)
	if err = cmp.Or(checkUnchanged(file, f), err); err != nil {
		return nil, err
	}
	return singleValueArray(arrow.BinaryTypes.Binary, content), nil
}

// singleValueArray returns an array with one value. Unlike a builder, it doesn't copy the bytes.
func singleValueArray(t arrow.DataType, value []byte) arrow.Array {
	buffers := []*memory.Buffer{nil} // no validity bitmap, because the value is not NULL
	if arrow.IsBinaryLike(t.ID()) {
		buffers = append(buffers, memory.NewBufferBytes(arrow.GetBytes([]int32{0, int32(len(value))})))
	}
	return array.MakeFromData(array.NewData(t, 1, append(buffers, memory.NewBufferBytes(value)), nil, 0, 0))
}
