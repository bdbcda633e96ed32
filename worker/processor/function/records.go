package function

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"reflect"
	"unsafe"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
)

// reader calls each for every record of a batch, in order.
type reader[R any] func(ctx context.Context, e *env, each func(R) error) error

// BadRecord says that a record can't be used: it is skipped and counted where
// the job allows that, and fails the job otherwise.
type BadRecord struct {
	// Reason is what is wrong with it.
	Reason string
}

// Error is the reason.
func (b *BadRecord) Error() string { return b.Reason }

// recordsOf finds how records become values of type R, and the columns that these
// have; nil for text.
func recordsOf[R any]() (reader[R], []*pb.Column, error) {
	t := reflect.TypeFor[R]()
	switch {
	case t.Kind() == reflect.String:
		return textReader(true, func(line []byte) R {
			s := unsafe.String(unsafe.SliceData(line), len(line))
			return *(*R)(unsafe.Pointer(&s))
		}), nil, nil
	case t == reflect.TypeFor[[]byte]():
		return textReader(false, func(line []byte) R { return *(*R)(unsafe.Pointer(&line)) }), nil, nil
	case t.Kind() == reflect.Struct:
		return structReader[R](t)
	}
	return nil, nil, fmt.Errorf("a record can be a string, []byte or a struct, not %v", t)
}

// textReader reads records as the text that they are; those that are none, as
// JSON. With kept the text stays valid.
func textReader[R any](kept bool, record func(line []byte) R) reader[R] {
	return func(ctx context.Context, e *env, each func(R) error) error {
		l := &lines{env: e, kept: kept, each: func(line []byte) error {
			return e.judge(line, each(record(line)))
		}}
		return e.readText(ctx, l)
	}
}

// judge lets a bad record pass where the job allows it.
func (e *env) judge(record []byte, err error) error {
	var bad *BadRecord
	if err != nil && errors.As(err, &bad) {
		return e.Skip(e.bad(record, bad.Reason))
	}
	return err
}

// readText gives l the batch's records as text.
func (e *env) readText(ctx context.Context, l *lines) (err error) {
	if l.dialect, err = format.DialectOf(e.in); err != nil {
		return err
	}
	for _, part := range e.in.Parts {
		if part.Open == nil {
			l.dialect.MaxRecord = math.MaxInt32 // rows were read before, whatever their length
			part = e.asJSON(part)
		}
		if err := l.readPart(ctx, part); err != nil {
			return err
		}
	}
	return nil
}

// asJSON returns a part with rows as one with JSON lines.
func (e *env) asJSON(part processor.Part) processor.Part {
	one := e.in
	one.Parts = []processor.Part{part}
	return processor.Part{Name: part.Name, Offset: -1, Open: func(ctx context.Context) (io.ReadCloser, error) {
		return format.Text(ctx, one, pb.Format_FORMAT_JSON, false, e.Skip)
	}}
}
