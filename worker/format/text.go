package format

import (
	"bytes"
	"context"
	"io"
	"iter"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
)

// Text streams a whole input as text for a program. Text in the wanted format passes as it is,
// with a line end between parts, and so does any text if lines are wanted. Other input is
// converted. If header is set, CSV begins with the names of the columns. A program's output has
// no known names: it keeps the header that the program wrote.
func Text(ctx context.Context, in processor.Input, want pb.Format, header bool, skip Skip) (io.ReadCloser, error) {
	if !passesAsText(in, want) {
		return newEncoded(ctx, in, want, header, skip)
	}
	dialect, err := DialectOf(in)
	if err != nil {
		return nil, err
	}
	text := Concat(ctx, in.Parts, dialect.Newline())
	if want != pb.Format_FORMAT_CSV || !header || len(in.Columns) == 0 {
		return text, nil
	}
	line := dialect.AppendRecord(nil, NamesOf(in.Columns))
	return struct {
		io.Reader
		io.Closer
	}{io.MultiReader(bytes.NewReader(line), text), text}, nil
}

func passesAsText(in processor.Input, want pb.Format) bool {
	return holdsText(in.Format) && (in.Format == want || want == pb.Format_FORMAT_LINES)
}

// TextCounter returns a counter for the records that Text gives.
func TextCounter(in processor.Input, want pb.Format, header bool) (*Counter, error) {
	if in.Format != want {
		in = processor.Input{Format: want, MaxRecordBytes: in.MaxRecordBytes}
	}
	dialect, err := DialectOf(in)
	if err != nil {
		return nil, err
	}
	dialect.Skip, dialect.Header = 0, header && want == pb.Format_FORMAT_CSV
	return NewCounter(*dialect), nil
}

// Open opens the text of a part, and says where in its file (decompressed) it
// begins: behind a byte order mark, a header line, or the rest of a record that an
// earlier part has. That is -1 where offsets say nothing.
func Open(ctx context.Context, part processor.Part) (text io.ReadCloser, start int64, err error) {
	if text, err = part.Open(ctx); err != nil {
		return nil, 0, err
	}
	if s, ok := text.(interface{ Start() int64 }); ok {
		return text, s.Start(), nil
	}
	return text, part.Offset, nil
}

// holdsText says that a format is text.
func holdsText(f pb.Format) bool {
	return f == pb.Format_FORMAT_LINES || f == pb.Format_FORMAT_CSV || f == pb.Format_FORMAT_JSON
}

// encoded is an input's records in another format.
type encoded struct {
	next func() (arrow.RecordBatch, error, bool)
	stop func()
	out  bytes.Buffer
	sink *sink
	done bool
}

func newEncoded(ctx context.Context, in processor.Input, want pb.Format, header bool, skip Skip) (*encoded, error) {
	e := &encoded{}
	e.sink = &sink{w: &e.out, format: want, options: EncoderOptions{Header: header}}
	e.next, e.stop = iter.Pull2(InputRecords(ctx, in, skip))
	return e, nil
}

// Read reads on.
func (e *encoded) Read(p []byte) (int, error) {
	for e.out.Len() == 0 && !e.done {
		batch, err, ok := e.next()
		switch {
		case !ok:
			e.done = true
			err = e.sink.encoder.Close()
		case err == nil:
			err = e.sink.write(batch)
		}
		if err != nil {
			e.done = true
			return 0, err
		}
	}
	return e.out.Read(p)
}

// Close ends the reading.
func (e *encoded) Close() error {
	e.done = true
	e.stop()
	return nil
}

// sink is an encoder made when the schema is known: by the first batch.
type sink struct {
	w       io.Writer
	format  pb.Format
	options EncoderOptions
	encoder Encoder
	schema  *arrow.Schema
}

func (s *sink) write(batch arrow.RecordBatch) error {
	if s.encoder == nil {
		var err error
		if s.encoder, err = NewEncoder(s.format, s.w, batch.Schema(), s.options); err != nil {
			return err
		}
		s.schema = batch.Schema()
	}
	if batch.Schema() != s.schema && !sameTypes(batch.Schema(), s.schema) {
		return processor.Fatal("the records have other columns than those before: %v, then %v", s.schema.Fields(), batch.Schema().Fields())
	}
	return s.encoder.Write(batch)
}

func sameTypes(a, b *arrow.Schema) bool {
	if a.NumFields() != b.NumFields() {
		return false
	}
	for i := range a.NumFields() {
		if !arrow.TypeEqual(a.Field(i).Type, b.Field(i).Type) {
			return false
		}
	}
	return true
}
