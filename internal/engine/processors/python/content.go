package python

import (
	"context"
	"errors"
	"io"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/protocol"
)

// A function gets a file's record without the content, and requests the content on first access. The engine reads
// the file, because the function's process may lack permission to read it, and has no client for buckets.

const (
	// ContentAlias is Ray Data's name for a file's content.
	ContentAlias = "bytes"
	// aheadBytes is the size of the largest file that is read ahead of its call. Files are read ahead only while
	// the calls keep asking for their content.
	aheadBytes = 16 << 20
)

// isFile reports whether the records have a column for a file's content, and no column named ContentAlias.
func isFile(schema *arrow.Schema) bool {
	content, _ := schema.FieldsByName(source.Content)
	return len(content) == 1 && format.TypeName(content[0].Type) == "BLOB" && !schema.HasField(ContentAlias)
}

// record makes the appender of a record batch's rows.
func (c *columns) record(batch arrow.RecordBatch) appender {
	row := c.dict(batch.Schema().Fields(), batch.Column)
	if isFile(batch.Schema()) {
		return c.call(helpers, "File", 1, row)
	}
	return row
}

// leftUnread returns an input whose files are processor.Unread.
func leftUnread(in processor.Input) processor.Input {
	in.Parts = slices.Clone(in.Parts)
	for i, part := range in.Parts {
		if part.Unread != nil {
			in.Parts[i].Records = part.Unread
		}
	}
	return in
}

// needsContentAtOnce reports whether the function needs a file's content up front, because it doesn't get a dict
// that can request the content later.
func (f *function) needsContentAtOnce() bool {
	if inputs := f.options.GetInputs(); len(inputs) > 0 {
		return slices.Contains(inputs, source.Content) || slices.Contains(inputs, ContentAlias)
	}
	return f.options.GetBatches() && f.options.GetFormat() != pb.PythonFormat_PYTHON_FORMAT_NUMPY
}

// contentReader is an output that reads the content of any unread files among the records written to it.
type contentReader struct {
	processor.Output
	ctx context.Context
}

// takingUnread returns an output that takes unread files.
func takingUnread(ctx context.Context, out processor.Output) processor.Output {
	if _, ok := out.(processor.UnreadOutput); ok {
		return out
	}
	return contentReader{out, ctx}
}

// WriteRecords writes records with their content.
func (r contentReader) WriteRecords(batch arrow.RecordBatch) error {
	whole, err := source.WithContent(r.ctx, batch)
	if err != nil {
		return err
	}
	return r.Output.WriteRecords(whole)
}

// prepare reads a file's content if the call needs it immediately, or will probably ask for it.
func (c *cutter) prepare(batch arrow.RecordBatch) (arrow.RecordBatch, error) {
	switch file, isUnread := batch.(*processor.Unread); {
	case !isUnread:
	case c.needsContentAtOnce():
		return source.WithContent(c.ctx, batch)
	case c.askedLast.Load() && file.Bytes <= aheadBytes:
		_, _ = file.Content(c.ctx) // the error matters only if the call asks
	}
	return batch, nil
}

// asUnread wraps a pickled dict so that it asks for its content on demand, using the given request number.
func asUnread(dict pickle, request uint32) pickle {
	return append(pickle{}.global(helpers, "unread"), dict...).global(helpers, "fetch").integer(int64(request)).call(3)
}

// smallFile returns a file's record for a pb.PythonCall; nil if it is too large for that, or can't be read.
func smallFile(ctx context.Context, file *processor.Unread) (whole arrow.RecordBatch) {
	if file.Bytes <= protocol.MaxArgumentBytes {
		whole, _ = source.WithContent(ctx, file)
	}
	return whole
}

// badRow describes a row as a bad record. It omits the NULL that stands for unread content.
func badRow(rows format.Rows, row int, reason string) *processor.BadRecord {
	if _, isUnread := rows.RecordBatch.(*processor.Unread); isUnread {
		at := format.FieldIndex(rows.Schema(), source.Content)
		schema := arrow.NewSchema(slices.Delete(rows.Schema().Fields(), at, at+1), nil)
		rows.RecordBatch = array.NewRecordBatch(schema, slices.Delete(slices.Clone(rows.Columns()), at, at+1), 1)
		defer rows.Release()
	}
	return rows.Bad(row, reason)
}

// offerContent lets a request ask for the content of its files. The returned function ends the offer, and returns
// any error from reading the files. Such an error fails the attempt, even if the Python function caught it.
func (t *talk) offerContent(a *answer, files []*processor.Unread) (end func() error) {
	if len(files) == 0 {
		return func() error { return nil }
	}
	outcome := make(chan error, 1)
	a.content.Store(new(func() [][]byte {
		parts, err := pickleContents(t.ctx, files)
		if err != nil {
			parts = [][]byte{pickle{}.text(format.Excerpt([]byte(err.Error()), trustedBytes))}
		}
		if failure, ok := errors.AsType[*processor.Failure](err); ok && failure.Class == pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA {
			err = nil // the call raises BadRecord
		}
		outcome <- err
		return parts
	}))
	return func() error {
		asked := a.content.Swap(nil) == nil
		if t.askedLast.Store(asked); asked {
			return <-outcome
		}
		return nil
	}
}

// pickleContents returns the parts of a list of bytes.
func pickleContents(ctx context.Context, files []*processor.Unread) ([][]byte, error) {
	parts := [][]byte{{']', '('}}
	for _, file := range files {
		column, err := file.Content(ctx)
		if err != nil {
			return nil, err
		}
		content := column.(*array.Binary).Value(0)
		parts = append(parts, pickle{}.startBytes(len(content)), content)
	}
	return append(parts, []byte{'e'}), nil
}

// mostQuestions limits how many F frames of one process may be waiting for an answer. It exceeds the number of
// calls that can share a process.
const mostQuestions = 1 << 14

// sendContent answers an F frame in the background. The answer is None if the request has ended, or has already
// asked for the content.
func (p *process) sendContent(request uint32, a *answer) (isValid bool) {
	var read *func() [][]byte
	if a != nil {
		read = a.content.Swap(nil)
	}
	go func() {
		defer p.questions.Add(-1)
		parts := [][]byte{pickle{}.none()}
		if read != nil {
			parts = (*read)()
		}
		parts = slices.Concat([][]byte{newPickle()}, parts, [][]byte{{'.'}})
		_ = p.write(func(to io.Writer) error { return writeFrame(to, 'F', request, parts...) }) // only the pipe can fail
	}()
	return p.questions.Add(1) <= mostQuestions
}
