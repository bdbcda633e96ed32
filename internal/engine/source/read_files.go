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

// Content is the name of the column that holds a file's bytes. Files are opened only if the plan has this column.
const Content = "content"

// FileColumns returns the columns of the format "files".
func FileColumns(withContent bool) []*workpb.Column {
	columns := []*workpb.Column{{Name: "path", Type: "VARCHAR"}, {Name: "size", Type: "BIGINT"}}
	if withContent {
		columns = append(columns, &workpb.Column{Name: Content, Type: "BLOB"})
	}
	return columns
}

var withContent, withoutContent = format.SchemaOf(FileColumns(true)), format.SchemaOf(FileColumns(false))

// sniffFiles implements Sniff for the format "files". It opens no file.
func sniffFiles(ctx context.Context, fragments []*workpb.Fragment, o Options) (*Sniffed, error) {
	err := o.Measure(ctx, fragments)
	for _, f := range fragments {
		f.Unit = workpb.Unit_UNIT_ROWS
		f.Extent = 1
		f.Records = 1
		f.Compression = pb.Compression_COMPRESSION_NONE
	}
	return &Sniffed{Format: pb.Format_FORMAT_FILES, Columns: FileColumns(true)}, err
}

// StepFormat returns the format in which steps get the records of a source.
func StepFormat(f pb.Format) pb.Format {
	if formats.Of(f).Decoded() {
		return pb.Format_FORMAT_ARROW
	}
	return f
}

// fileRecords yields the single record that represents a file in the format "files".
func (r *Reader) fileRecords(ctx context.Context, f *workpb.Fragment) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		if err := ctx.Err(); err != nil {
			yield(nil, err)
		} else if format.Find(r.input.Columns, Content) == nil {
			yield(pathAndSize(f), nil)
		} else if content, err := r.readFile(ctx, f); err != nil {
			yield(nil, err)
		} else {
			yield(fileRecord(f, content), nil)
		}
	}
}

// pathAndSize returns a file's record without its content.
func pathAndSize(f *workpb.Fragment) arrow.RecordBatch {
	size := oneValue(arrow.PrimitiveTypes.Int64, arrow.GetBytes([]int64{f.GetSizeBytes()}))
	return array.NewRecordBatch(withoutContent, []arrow.Array{oneValue(arrow.BinaryTypes.String, []byte(f.GetName())), size}, 1)
}

func fileRecord(f *workpb.Fragment, content arrow.Array) arrow.RecordBatch {
	return array.NewRecordBatch(withContent, append(pathAndSize(f).Columns(), content), 1)
}

// unreadRecords yields a file's record as a *processor.Unread, whose content is read only on demand.
func unreadRecords(ctx context.Context, f *workpb.Fragment, read func(context.Context) (arrow.Array, error)) processor.Records {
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
		yield(&processor.Unread{RecordBatch: fileRecord(f, null), Bytes: f.GetSizeBytes(), Content: once}, ctx.Err())
	}
}

// WithContent returns a batch that includes the file's content if batch is a *processor.Unread. It returns any
// other batch unchanged.
func WithContent(ctx context.Context, batch arrow.RecordBatch) (arrow.RecordBatch, error) {
	file, isUnread := batch.(*processor.Unread)
	if !isUnread {
		return batch, nil
	}
	content, err := file.Content(ctx)
	if err != nil {
		return nil, err
	}
	return file.SetColumn(format.FieldIndex(file.Schema(), Content), content)
}

// readFile returns the column with a file's content.
func (r *Reader) readFile(ctx context.Context, f *workpb.Fragment) (arrow.Array, error) {
	if size, most := f.GetSizeBytes(), r.input.MaxRecordBytes; size > most {
		return nil, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA,
			"%s has %d bytes, and a record may have %d: raise --max-record, or drop the column content in a first step and open the path", f.GetPath(), size, most)
	}
	file, err := openChecked(ctx, f, r.options)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	content := make([]byte, f.GetSizeBytes())
	_, err = io.ReadFull(section(file, f.GetSizeBytes()), content)
	if err = cmp.Or(verify(file, f), err); err != nil {
		return nil, err
	}
	return oneValue(arrow.BinaryTypes.Binary, content), nil
}

// oneValue returns an array with one value. Unlike a builder, it doesn't copy the bytes.
func oneValue(t arrow.DataType, value []byte) arrow.Array {
	buffers := []*memory.Buffer{nil}
	if arrow.IsBinaryLike(t.ID()) {
		buffers = append(buffers, memory.NewBufferBytes(arrow.GetBytes([]int32{0, int32(len(value))})))
	}
	return array.MakeFromData(array.NewData(t, 1, append(buffers, memory.NewBufferBytes(value)), nil, 0, 0))
}
