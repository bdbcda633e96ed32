package function

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	text "github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// chunkBytes is how much text is read at once. If the function retains a record, the record's whole chunk
	// stays in memory.
	chunkBytes = 256 << 10
	minChunk   = 4 << 10
	// firstChunk is the buffer size for the first reads. It is small because zeroing a larger buffer would take
	// longer than processing a small batch.
	firstChunk = 16 << 10
	// pulse is how often a slow function's progress is counted and its context is checked.
	pulse = 100 * time.Millisecond
)

// reader calls the function `each` for every record of a batch, in order.
type reader[R any] func(ctx context.Context, e *env, each func(R) error) error

// BadRecord says that a record can't be used. The record is dead-lettered if the job allows that, and
// fails the job otherwise.
type BadRecord struct {
	// Reason says what is wrong with the record.
	Reason string
}

// Error returns the reason.
func (b *BadRecord) Error() string { return b.Reason }

// recordsOf returns the reader for records of type R, and the columns of these records. The columns are nil if the
// records are text.
func recordsOf[R any]() (reader[R], []*workpb.Column, error) {
	switch t := reflect.TypeFor[R](); {
	case t.Kind() == reflect.String, t == reflect.TypeFor[[]byte]():
		return func(ctx context.Context, e *env, each func(R) error) error {
			// The cast also works for strings, because a string header has the same layout as the start of a slice
			// header.
			return e.readText(ctx, t.Kind() == reflect.String, func(line []byte) error { return each(*(*R)(unsafe.Pointer(&line))) })
		}, nil, nil
	case t.Kind() == reflect.Struct:
		return structReader[R](t)
	default:
		return nil, nil, fmt.Errorf("a record can be a string, []byte or a struct, not %v", t)
	}
}

// progress counts the records that a function has received.
type progress struct {
	env            *env
	ctx            context.Context
	records, bytes int64 // counts that have not been reported yet
	timer          *time.Timer
	// due is set when it is time to report progress, once per pulse. It is an atomic flag because checking a
	// channel would cost more than processing a small record.
	due atomic.Bool
}

func newProgress(ctx context.Context, e *env) *progress {
	p := &progress{env: e, ctx: ctx}
	p.timer = time.AfterFunc(pulse, func() { p.due.Store(true) })
	return p
}

// done counts the current record as finished. err is the error that the function returned for it.
func (p *progress) done(err error) error {
	if err == processor.ErrStopped {
		return cmp.Or(p.report(), err)
	}
	p.env.index++
	p.records++
	if err == nil && !p.due.Load() && !p.env.isLast {
		return nil
	}
	if bad, ok := errors.AsType[*BadRecord](err); ok {
		err = p.env.Skip(p.env.bad(bad.Reason))
	}
	if err != nil {
		return err
	}
	if p.env.isLast {
		return p.done(processor.ErrStopped)
	}
	return p.report()
}

// report reports the records and bytes that were read. It returns an error if the attempt has ended.
func (p *progress) report() error {
	if p.due.Swap(false) {
		p.timer.Reset(pulse)
		p.env.sincePulse = 0
	}
	p.env.Read(p.records, p.bytes)
	p.records = 0
	p.bytes = 0
	return context.Cause(p.ctx)
}

// readRows reads an input as record batches. It calls bind for each batch, to get the function that handles the
// batch's rows.
func (e *env) readRows(ctx context.Context, bind func(arrow.RecordBatch) (func(row int) error, error)) error {
	p := newProgress(ctx, e)
	defer p.timer.Stop()
	for rows, err := range format.PlacedRecords(ctx, e.guarded(), e.in) {
		if err != nil {
			return err
		}
		if rows.NumRows() > 0 {
			e.Calls.Begin()
		}
		each, err := bind(rows.RecordBatch)
		for row := 0; row < int(rows.NumRows()) && err == nil; row++ {
			e.rows = rows
			e.row = row
			err = p.done(each(row))
		}
		if err == nil {
			err = p.report()
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// readText calls `each` with the text of every record, without its line ending. Rows are converted to JSON. If
// kept is set, the text stays valid after the call.
func (e *env) readText(ctx context.Context, kept bool, each func(line []byte) error) error {
	if len(e.in.Parts) > 0 && e.in.Parts[0].Open == nil {
		return e.readRows(ctx, func(batch arrow.RecordBatch) (func(int) error, error) {
			lines := format.JSONLines(batch)
			return func(int) error {
				var line []byte
				line, lines, _ = bytes.Cut(lines, []byte{'\n'})
				return each(line)
			}, nil
		})
	}
	dialect, err := format.DialectOf(e.in)
	if err != nil {
		return err
	}
	l := &lines{progress: newProgress(ctx, e), dialect: dialect, kept: kept, each: each, size: firstChunk}
	defer l.timer.Stop()
	for _, part := range e.in.Parts {
		if err := l.readPart(part); err != nil {
			return err
		}
	}
	return nil
}

// lines splits a text input into records, and passes them to the function.
type lines struct {
	*progress
	dialect *text.Dialect
	kept    bool // the function may retain records, so buffers are never reused
	each    func(record []byte) error
	free    []byte // memory for the next block
	size    int    // the size of the next buffer, in bytes
}

func (l *lines) buffer() []byte {
	if len(l.free) < minChunk {
		l.free = make([]byte, l.size)
	}
	return l.free
}

func (l *lines) readPart(part processor.Part) error {
	for block, err := range format.Blocks(l.ctx, part, l.dialect, l.buffer) {
		if err != nil {
			return cmp.Or(context.Cause(l.ctx), err)
		}
		l.env.Calls.Begin()
		if l.kept {
			l.free = l.free[min(len(block.Text), len(l.free)):]
		}
		if l.size < chunkBytes && len(block.Text) > l.size/2 {
			l.size = chunkBytes
			l.free = nil
		}
		l.env.file = part.Name
		if err := l.readBlock(block); err != nil {
			return err
		}
	}
	return nil
}

// readBlock passes each record to the function, except for comments and records with an unclosed quote.
func (l *lines) readBlock(block text.Block) (err error) {
	for e := l.env; len(block.Text) > 0; {
		before := len(block.Text)
		e.line, e.offset = block.Next(l.dialect)
		l.bytes += int64(before - len(block.Text))
		switch {
		case l.dialect.IsComment(e.line):
		case l.dialect.HasOpenQuote(e.line):
			err = l.done(&BadRecord{"a quote is never closed"})
		default:
			err = l.done(l.each(e.line))
		}
		if err != nil {
			return err
		}
	}
	return l.report()
}
