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

// When the records are whole files, a function receives each record without the file's content, and requests the
// content on first access. The engine then reads the file, because the Python process may lack permission to read
// it, and has no client for buckets. The steps are:
//
//  1. wrapLazyContent pickles the record as a dict that can fetch its content.
//  2. serveFileContent registers a function that reads the request's files, for as long as the request is open.
//  3. On first access, Python sends a frameFileContent, and sendFileContent responds with the contents of all files
//     of the request.

const (
	// ContentColumnAlias is Ray Data's name for a file's content.
	ContentColumnAlias = "bytes"
	// maxReadAheadBytes is the size of the largest file that is read ahead of its call. Files are read ahead only while
	// the calls keep requesting their content.
	maxReadAheadBytes = 16 << 20
)

// isWholeFileSchema reports whether the records have a column for a file's content, and no column named
// ContentColumnAlias.
func isWholeFileSchema(schema *arrow.Schema) bool {
	content, _ := schema.FieldsByName(source.ContentColumn)
	return len(content) == 1 && format.SQLTypeName(content[0].Type) == "BLOB" && !schema.HasField(ContentColumnAlias)
}

// recordAppender returns the appender that pickles each row of a record batch as a dict.
func (vp *valuePickler) recordAppender(batch arrow.RecordBatch) pickleAppender {
	row := vp.dictAppender(batch.Schema().Fields(), batch.Column)
	if isWholeFileSchema(batch.Schema()) {
		return vp.callAppender(helperModuleName, "File", 1, row)
	}
	return row
}

// withLazyContent returns a copy of the input that yields each file as a processor.LazyFileRecord, a record without the
// file's content.
func withLazyContent(in processor.Input) processor.Input {
	in.Parts = slices.Clone(in.Parts)
	for i, part := range in.Parts {
		if part.LazyFileRecords != nil {
			in.Parts[i].Records = part.LazyFileRecords
		}
	}
	return in
}

// needsContentBeforeCall reports whether a file's content must be read before the call. That is the case if the
// function's argument is not a dict that can request the content later, or if the function is deployed.
func (f *functionStep) needsContentBeforeCall() bool {
	if f.deployed != nil {
		return true
	}
	if inputs := f.options.GetInputs(); len(inputs) > 0 {
		return slices.Contains(inputs, source.ContentColumn) || slices.Contains(inputs, ContentColumnAlias)
	}
	return f.options.GetBatches() && f.options.GetFormat() != pb.PythonFormat_PYTHON_FORMAT_NUMPY
}

// contentLoadingOutput is an output that completes processor.LazyFileRecord records: it reads each file's content
// before passing the record on.
type contentLoadingOutput struct {
	processor.Output
	ctx context.Context
}

// withContentLoading wraps an output so that it accepts processor.LazyFileRecord records, which lack their file's
// content.
func withContentLoading(ctx context.Context, out processor.Output) processor.Output {
	if _, ok := out.(processor.LazyRecordOutput); ok {
		return out
	}
	return contentLoadingOutput{out, ctx}
}

// WriteRecords writes records with their content.
func (o contentLoadingOutput) WriteRecords(batch arrow.RecordBatch) error {
	whole, err := source.LoadLazyContent(o.ctx, batch)
	if err != nil {
		return err
	}
	return o.Output.WriteRecords(whole)
}

// maybePreloadContent reads a file's content if the call needs it immediately, or will probably request it.
func (c *blockCutter) maybePreloadContent(batch arrow.RecordBatch) (arrow.RecordBatch, error) {
	switch file, isLazy := batch.(*processor.LazyFileRecord); {
	case !isLazy:
	case c.needsContentBeforeCall():
		return source.LoadLazyContent(c.ctx, batch)
	case c.lastCallReadContent.Load() && file.FileBytes <= maxReadAheadBytes:
		// Ignore the error here. It is reported if the call requests the content.
		_, _ = file.LoadContent(c.ctx)
	}
	return batch, nil
}

// wrapLazyContent wraps a pickled dict so that it fetches its content on demand, using the given request number.
func wrapLazyContent(dict pickle, request uint32) pickle {
	// In Python, this is unread(dict, fetch, request).
	p := append(pickle{}.appendGlobal(helperModuleName, "unread"), dict...)
	return p.appendGlobal(helperModuleName, "fetch").appendInt(int64(request)).appendCall(3)
}

// readFileIfSmall returns a file's record, including its content, for use in a pb.PythonCall. It returns nil if the
// file is too large for that message, or can't be read.
func readFileIfSmall(ctx context.Context, file *processor.LazyFileRecord) (whole arrow.RecordBatch) {
	if file.FileBytes <= protocol.MaxCallArgumentBytes {
		whole, _ = source.LoadLazyContent(ctx, file)
	}
	return whole
}

// rowToBadRecord describes a row as a bad record. For a file whose content wasn't read, it omits the content column,
// which is only a NULL.
func rowToBadRecord(rows format.PositionedBatch, row int, reason string) *processor.BadRecord {
	if _, isLazy := rows.RecordBatch.(*processor.LazyFileRecord); isLazy {
		at := format.FieldIndex(rows.Schema(), source.ContentColumn)
		schema := arrow.NewSchema(slices.Delete(rows.Schema().Fields(), at, at+1), nil)
		rows.RecordBatch = array.NewRecordBatch(schema, slices.Delete(slices.Clone(rows.Columns()), at, at+1), 1)
		defer rows.Release()
	}
	return rows.ToBadRecord(row, reason)
}

// serveFileContent lets the calls of a request fetch the content of the given files, until the caller calls stop. That
// function returns any error from reading the files. Such an error fails the attempt, even if the Python function
// caught it.
func (s *callSession) serveFileContent(resp *callResponse, files []*processor.LazyFileRecord) (stop func() error) {
	if len(files) == 0 {
		return func() error { return nil }
	}

	outcome := make(chan error, 1)
	resp.readFileContents.Store(new(func() [][]byte {
		parts, err := pickleFileContents(s.ctx, files)
		if err != nil {
			parts = [][]byte{pickle{}.appendString(format.RecordExcerpt([]byte(err.Error()), maxPreallocatedFrameBytes))}
		}
		if failure, ok := errors.AsType[*processor.Failure](err); ok && failure.Class == pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA {
			err = nil // don't fail the attempt, because the call raises BadRecord instead
		}
		outcome <- err
		return parts
	}))

	return func() error {
		// Both this function and sendFileContent swap the reader for nil, so only one of them obtains it. If it is
		// already gone, it has started, and will send its outcome.
		wasRequested := resp.readFileContents.Swap(nil) == nil
		s.lastCallReadContent.Store(wasRequested)
		if wasRequested {
			return <-outcome
		}
		return nil
	}
}

// pickleFileContents pickles the files' contents as a list of bytes objects. It returns the pickle in chunks, to avoid
// copying.
func pickleFileContents(ctx context.Context, files []*processor.LazyFileRecord) ([][]byte, error) {
	parts := [][]byte{{opEmptyList, opMark}}
	for _, file := range files {
		column, err := file.LoadContent(ctx)
		if err != nil {
			return nil, err
		}
		content := column.(*array.Binary).Value(0)
		parts = append(parts, pickle{}.appendBytesHeader(len(content)), content)
	}
	return append(parts, []byte{opAppends}), nil
}

// maxPendingContentRequests limits how many requests for file content (F frames) from one process may be waiting for a
// response. The limit is higher than the number of calls that can share a process.
const maxPendingContentRequests = 1 << 14

// sendFileContent responds to a frameFileContent in the background. It sends None if the call's request has ended, or
// if the content was already sent. It returns false if the process has exceeded maxPendingContentRequests.
func (p *process) sendFileContent(request uint32, resp *callResponse) (isValid bool) {
	var read *func() [][]byte
	if resp != nil {
		read = resp.readFileContents.Swap(nil)
	}
	go func() {
		defer p.pendingContentRequests.Add(-1)
		parts := [][]byte{pickle{}.appendNone()}
		if read != nil {
			parts = (*read)()
		}
		parts = slices.Concat([][]byte{newPickle()}, parts, [][]byte{{opStop}})
		// Ignore the error: only a broken pipe can cause it, and readResponses reports the end of the process.
		_ = p.writeFrames(func(to io.Writer) error { return writeFrame(to, frameFileContent, request, parts...) })
	}()
	return p.pendingContentRequests.Add(1) <= maxPendingContentRequests
}
