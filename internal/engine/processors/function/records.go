package function

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	text "github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
)

// This file reads a batch's records for a Go function. Text is split into records without copying (readText), and other
// inputs are read as Arrow batches (readRows). Both keep attemptState pointing at the current record, so that a failure
// can name it, and both pass each record's result to readProgress.finishRecord.

const (
	// readChunkBytes is how much text is read at once. If the function retains a record, the record's whole chunk
	// stays in memory.
	readChunkBytes    = 256 << 10
	minReadChunkBytes = 4 << 10
	// initialReadChunkBytes is the buffer size for the first reads. It is small because zeroing a larger buffer would
	// take longer than processing a small batch.
	initialReadChunkBytes = 16 << 10
	// progressInterval is how often a slow function's progress is counted and its context is checked.
	progressInterval = 100 * time.Millisecond
)

// recordReader calls the function `each` for every record of a batch, in order.
type recordReader[R any] func(ctx context.Context, attempt *attemptState, each func(R) error) error

// BadRecord says that a record can't be used. The record is dead-lettered if the job allows that, and
// fails the job otherwise.
type BadRecord struct {
	// Reason says what is wrong with the record.
	Reason string
}

// Error returns the reason.
func (b *BadRecord) Error() string { return b.Reason }

// newRecordReader returns the reader for records of type R, and the columns of these records. The columns are nil if
// the records are text.
func newRecordReader[R any]() (recordReader[R], []fieldColumn, error) {
	switch t := reflect.TypeFor[R](); {
	case t.Kind() == reflect.String, t == reflect.TypeFor[[]byte]():
		return func(ctx context.Context, attempt *attemptState, each func(R) error) error {
			if t.Kind() != reflect.String && attempt.step.GetPassesContent() {
				return attempt.readFileContents(ctx, func(content []byte) error { return each(*(*R)(unsafe.Pointer(&content))) })
			}
			// The cast also works for strings, because a string header has the same layout as the start of a slice
			// header.
			return attempt.readText(ctx, t.Kind() == reflect.String, func(line []byte) error { return each(*(*R)(unsafe.Pointer(&line))) })
		}, nil, nil
	case t.Kind() == reflect.Struct:
		return newStructReader[R](t)
	default:
		return nil, nil, fmt.Errorf("a record can be a string, []byte or a struct, not %v", t)
	}
}

// readProgress counts the records that a function has received.
type readProgress struct {
	attempt                            *attemptState
	ctx                                context.Context
	unreportedRecords, unreportedBytes int64 // counts that have not been reported yet
	timer                              *time.Timer
	// isReportDue is set when it is time to report progress, once per progressInterval. It is an atomic flag because
	// checking a channel would cost more than processing a small record.
	isReportDue atomic.Bool
}

func newReadProgress(ctx context.Context, attempt *attemptState) *readProgress {
	p := &readProgress{attempt: attempt, ctx: ctx}
	p.timer = time.AfterFunc(progressInterval, func() { p.isReportDue.Store(true) })
	return p
}

// finishRecord counts the current record as finished. err is the error that the function returned for it. A BadRecord
// is skipped if the job allows that. If the result is not nil, reading must stop.
func (p *readProgress) finishRecord(err error) error {
	if err == processor.ErrBatchEndedEarly {
		return cmp.Or(p.flushCounts(), err)
	}

	p.attempt.finishedRecords++
	p.unreportedRecords++
	if err == nil && !p.isReportDue.Load() && !p.attempt.isLastRecord {
		return nil
	}

	if bad, ok := errors.AsType[*BadRecord](err); ok {
		err = p.attempt.SkipBadRecord(p.attempt.currentAsBadRecord(bad.Reason))
	}
	if err != nil {
		return err
	}
	if p.attempt.isLastRecord {
		return p.finishRecord(processor.ErrBatchEndedEarly)
	}
	return p.flushCounts()
}

// flushCounts reports the records and bytes that were read. It returns an error if the attempt has ended.
func (p *readProgress) flushCounts() error {
	if p.isReportDue.Swap(false) {
		p.timer.Reset(progressInterval)
		p.attempt.callsSinceProgressReport = 0
	}
	p.attempt.ReportRead(p.unreportedRecords, p.unreportedBytes)
	p.unreportedRecords = 0
	p.unreportedBytes = 0
	return context.Cause(p.ctx)
}

// readRows reads an input as record batches. It calls bind for each batch, to get the function that handles the
// batch's rows.
func (s *attemptState) readRows(ctx context.Context, bind func(arrow.RecordBatch) (func(row int) error, error)) error {
	p := newReadProgress(ctx, s)
	defer p.timer.Stop()
	for rows, err := range format.ReadPositionedBatches(ctx, s.gatedAttempt(), s.in) {
		if err != nil {
			return err
		}
		if rows.NumRows() > 0 {
			s.Calls.RecordFirstInput()
		}

		each, err := bind(rows.RecordBatch)
		if err != nil {
			return err
		}
		for row := 0; row < int(rows.NumRows()); row++ {
			s.currentRows = rows
			s.currentRowIndex = row
			if err := p.finishRecord(each(row)); err != nil {
				return err
			}
		}
		if err := p.flushCounts(); err != nil {
			return err
		}
	}
	return nil
}

// readFileContents calls `each` with the content of every record, which is a whole file.
func (s *attemptState) readFileContents(ctx context.Context, each func(content []byte) error) error {
	return s.readRows(ctx, func(batch arrow.RecordBatch) (func(int) error, error) {
		var contents interface{ Value(int) []byte }
		if at := format.FieldIndex(batch.Schema(), source.ContentColumn); at >= 0 {
			contents, _ = batch.Column(at).(interface{ Value(int) []byte })
		}
		if contents == nil {
			return nil, processor.Fatal("function %s takes the content of files, but its input has only %s", s.functionName, format.FormatSchema(batch.Schema()))
		}
		return func(row int) error { return each(slices.Clip(contents.Value(row))) }, nil
	})
}

// readText calls `each` with the text of every record, without its line ending. Rows are converted to JSON. If
// mayRetain is set, the text stays valid after the call.
func (s *attemptState) readText(ctx context.Context, mayRetain bool, each func(line []byte) error) error {
	if len(s.in.Parts) > 0 && s.in.Parts[0].OpenText == nil {
		return s.readRows(ctx, func(batch arrow.RecordBatch) (func(int) error, error) {
			lines := format.FormatJSONLines(batch)
			return func(int) error {
				var line []byte
				line, lines, _ = bytes.Cut(lines, []byte{'\n'})
				return each(line)
			}, nil
		})
	}

	dialect, err := format.InputDialect(s.in)
	if err != nil {
		return err
	}
	reader := &textRecordReader{
		readProgress:     newReadProgress(ctx, s),
		dialect:          dialect,
		mayRetainRecords: mayRetain,
		handleRecord:     each,
		nextBufferBytes:  initialReadChunkBytes,
	}
	defer reader.timer.Stop()
	for _, part := range s.in.Parts {
		if err := reader.readPart(part); err != nil {
			return err
		}
	}
	return nil
}

// textRecordReader splits a text input into records, and passes them to the function.
type textRecordReader struct {
	*readProgress
	dialect          *text.Dialect
	fieldNames       []string // the current file's fields, if it is CSV
	mayRetainRecords bool     // the function may retain records, so buffers are never reused
	handleRecord     func(record []byte) error
	unusedBuffer     []byte // memory for the next block
	nextBufferBytes  int    // the size of the next buffer, in bytes
}

func (r *textRecordReader) nextBuffer() []byte {
	if len(r.unusedBuffer) < minReadChunkBytes {
		r.unusedBuffer = make([]byte, r.nextBufferBytes)
	}
	return r.unusedBuffer
}

func (r *textRecordReader) readPart(part processor.Part) error {
	r.fieldNames = part.CSVHeaderNames
	if r.fieldNames == nil && r.dialect.Format == text.CSV {
		r.fieldNames = format.ColumnNames(r.attempt.in.Columns)
	}

	for block, err := range format.ReadTextBlocks(r.ctx, part, r.dialect, r.nextBuffer) {
		if err != nil {
			return cmp.Or(context.Cause(r.ctx), err)
		}
		r.attempt.Calls.RecordFirstInput()

		// Records point into the buffer, so the next block must not overwrite them.
		if r.mayRetainRecords {
			r.unusedBuffer = r.unusedBuffer[min(len(block.Text), len(r.unusedBuffer)):]
		}

		// Switch to full-size buffers once the input has turned out not to be tiny.
		if r.nextBufferBytes < readChunkBytes && len(block.Text) > r.nextBufferBytes/2 {
			r.nextBufferBytes = readChunkBytes
			r.unusedBuffer = nil
		}

		r.attempt.currentFile = part.Name
		if err := r.readBlock(block); err != nil {
			return err
		}
	}
	return nil
}

// readBlock passes each record to the function. In CSV, it leaves out the lines that a query wouldn't read as rows.
func (r *textRecordReader) readBlock(block text.Block) (err error) {
	for attempt := r.attempt; len(block.Text) > 0; {
		before := len(block.Text)
		attempt.currentLine, attempt.currentOffset = block.PopRecord(r.dialect)
		r.unreportedBytes += int64(before - len(block.Text))

		var isHeader bool
		var headerErr error
		if r.fieldNames != nil {
			isHeader, headerErr = r.dialect.CheckRepeatedHeader(attempt.currentLine, r.fieldNames)
		}
		switch {
		case headerErr != nil:
			err = r.finishRecord(&BadRecord{headerErr.Error()})
		case isHeader, r.dialect.IsComment(attempt.currentLine), len(r.fieldNames) > 1 && r.dialect.IsBlankLine(attempt.currentLine):
		case r.dialect.HasUnclosedQuote(attempt.currentLine):
			err = r.finishRecord(&BadRecord{"a quote is never closed"})
		default:
			err = r.finishRecord(r.handleRecord(attempt.currentLine))
		}
		if err != nil {
			return err
		}
	}
	return r.flushCounts()
}
