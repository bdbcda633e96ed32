package python

import (
	"context"
	"errors"
	"io"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
)

// When the records are whole files, a function gets each record without the file's content, and requests the
// content on first access. The engine then reads the file, because the Python process may lack permission to read
// it, and has no client for buckets.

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

// record returns the appender that pickles each row of a record batch as a dict.
func (c *columns) record(batch arrow.RecordBatch) appender {
	row := c.dict(batch.Schema().Fields(), batch.Column)
	if isFile(batch.Schema()) {
		return c.call(helpers, "File", 1, row)
	}
	return row
}

// leftUnread returns a copy of the input that yields each file as a processor.Unread, a record without the file's
// content.
func leftUnread(in processor.Input) processor.Input {
	in.Parts = slices.Clone(in.Parts)
	for i, part := range in.Parts {
		if part.Unread != nil {
			in.Parts[i].Records = part.Unread
		}
	}
	return in
}

// needsContentAtOnce reports whether a file's content must be read before the call. That is the case if the
// function's argument is not a dict that can request the content later.
func (f *function) needsContentAtOnce() bool {
	if inputs := f.options.GetInputs(); len(inputs) > 0 {
		return slices.Contains(inputs, source.Content) || slices.Contains(inputs, ContentAlias)
	}
	return f.options.GetBatches() && f.options.GetFormat() != pb.PythonFormat_PYTHON_FORMAT_NUMPY
}

// contentReader is an output that completes processor.Unread records: it reads each file's content before passing
// the record on.
type contentReader struct {
	processor.Output
	ctx context.Context
}

// takingUnread wraps an output so that it accepts processor.Unread records, which lack their file's content.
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
		// Ignore the error here. It is reported if the call asks for the content.
		_, _ = file.Content(c.ctx)
	}
	return batch, nil
}

// asUnread wraps a pickled dict so that it asks for its content on demand, using the given request number.
func asUnread(dict pickle, request uint32) pickle {
	return append(pickle{}.global(helpers, "unread"), dict...).global(helpers, "fetch").integer(int64(request)).call(3)
}

// smallFile returns a file's record, including its content, for use in a pb.PythonCall. It returns nil if the file
// is too large for that message, or can't be read.
func smallFile(ctx context.Context, file *processor.Unread) (whole arrow.RecordBatch) {
	if file.Bytes <= protocol.MaxArgumentBytes {
		whole, _ = source.WithContent(ctx, file)
	}
	return whole
}

// badRow describes a row as a bad record. For a file whose content wasn't read, it omits the content column, which
// is only a NULL.
func badRow(rows format.Rows, row int, reason string) *processor.BadRecord {
	if _, isUnread := rows.RecordBatch.(*processor.Unread); isUnread {
		at := format.FieldIndex(rows.Schema(), source.Content)
		schema := arrow.NewSchema(slices.Delete(rows.Schema().Fields(), at, at+1), nil)
		rows.RecordBatch = array.NewRecordBatch(schema, slices.Delete(slices.Clone(rows.Columns()), at, at+1), 1)
		defer rows.Release()
	}
	return rows.Bad(row, reason)
}

// offerContent lets the calls of a request ask for the content of the given files. The returned function ends the
// offer, and returns any error from reading the files. Such an error fails the attempt, even if the Python
// function caught it.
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
			err = nil // don't fail the attempt, because the call raises BadRecord instead
		}
		outcome <- err
		return parts
	}))
	return func() error {
		asked := a.content.Swap(nil) == nil
		t.askedLast.Store(asked)
		if asked {
			return <-outcome
		}
		return nil
	}
}

// pickleContents pickles the files' contents as a list of bytes objects. It returns the pickle in pieces, to avoid
// copying.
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

// mostQuestions limits how many requests for file content (F frames) from one process may be waiting for an
// answer. The limit is higher than the number of calls that can share a process.
const mostQuestions = 1 << 14

// sendContent answers a request for file content (an F frame) in the background. It sends None if the call's
// request has ended, or if the content was already sent.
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
		// Ignore the error: only a broken pipe can cause it, and listen reports the end of the process.
		_ = p.write(func(to io.Writer) error { return writeFrame(to, 'F', request, parts...) })
	}()
	return p.questions.Add(1) <= mostQuestions
}
