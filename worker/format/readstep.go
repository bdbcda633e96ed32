package format

import (
	"bytes"
	"context"
	"io"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
)

// readStep converts text to records.
type readStep struct{ *pb.ReadStep }

// NewReadStep makes the step that converts the source's text, or a program's output, to records.
func NewReadStep(step *pb.ReadStep) processor.Step { return readStep{step} }

// Run converts a batch. It first writes an empty record batch, which tells the columns.
func (s readStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	r := Request{Columns: s.GetColumns(), Members: s.GetMembers(), TimeZone: a.TimeZone, Threads: a.Threads, Skip: a.Skip, Count: a.Read}
	if s.GetProgram() {
		in.Columns = s.GetColumns()
		r.Skip = func(bad *processor.BadRecord) error {
			bad.Reason = "in a program's output: " + bad.Cause.Error() // without the hints, which name the source's flags
			return a.Skip(bad)
		}
	}
	decoder, err := r.Decoder(in)
	if err == nil {
		err = out.WriteRecords(processor.None(decoder.Schema()))
	}
	if err != nil {
		return err
	}
	if !s.GetProgram() {
		return r.copy(ctx, in, out)
	}
	for _, part := range in.Parts {
		if err := r.copyOutput(ctx, in, part, out); err != nil {
			return err
		}
	}
	return nil
}

// Close has nothing to free.
func (readStep) Close() error { return nil }

func (r Request) copy(ctx context.Context, in processor.Input, out processor.Output) error {
	for batch, err := range Read(ctx, in, r) {
		if err == nil {
			err = out.WriteRecords(batch)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// copyOutput converts what a program wrote for one batch. In CSV, a first record with the names
// of all columns is a header, and gives their order.
func (r Request) copyOutput(ctx context.Context, in processor.Input, part processor.Part, out processor.Output) error {
	text := processor.Part{Offset: -1, Bytes: part.Bytes, Open: part.Open} // it lies in no file
	if in.Format == pb.Format_FORMAT_CSV {
		output, err := openOutput(ctx, part, in.MaxRecordBytes)
		if err != nil {
			return err
		}
		defer output.Close()
		text.Columns = inOrderOf(output.names, in.Columns)
		text.Open = func(context.Context) (io.ReadCloser, error) {
			return io.NopCloser(output.text(text.Columns != nil)), nil
		}
	}
	in.Parts = []processor.Part{text}
	return r.copy(ctx, in, out)
}

// inOrderOf returns the columns in the order of their names; nil if these are not their names.
func inOrderOf(names []string, columns []*pb.Column) (ordered []*pb.Column) {
	if len(names) != len(columns) {
		return nil
	}
	for _, name := range names {
		c := Find(columns, name)
		if c == nil || slices.Contains(ordered, c) {
			return nil
		}
		ordered = append(ordered, c)
	}
	return ordered
}

// csvOutput is a program's CSV for one batch, of which the first record has been read.
type csvOutput struct {
	io.ReadCloser
	start []byte   // the text that has been read
	first int      // the length of the first record in start
	names []string // the values of that record; nil if there is none
}

func openOutput(ctx context.Context, part processor.Part, maxRecord int64) (*csvOutput, error) {
	text, err := part.Open(ctx)
	if err != nil {
		return nil, err
	}
	o := &csvOutput{ReadCloser: text, first: -1}
	dialect := &reader.Dialect{Format: reader.CSV, MaxRecord: maxRecord, Delimiter: ",", Quote: '"', Header: true}
	var header []byte
	for o.first < 0 && err == nil && int64(len(o.start)) <= maxRecord {
		more := make([]byte, max(len(o.start), 4<<10))
		var n int
		n, err = text.Read(more)
		o.start = append(o.start, more[:n]...)
		o.first, header = dialect.Head(o.start, err != nil)
	}
	if err != nil && err != io.EOF {
		text.Close()
		return nil, err
	}
	if len(header) > 0 {
		o.names, _ = dialect.Fields(header)
	}
	return o, nil
}

// text returns the output, with or without its first record.
func (o *csvOutput) text(headed bool) io.Reader {
	start := bytes.TrimPrefix(o.start, []byte(reader.BOM))
	if headed {
		start = o.start[o.first:]
	}
	return io.MultiReader(bytes.NewReader(start), o.ReadCloser)
}

// withOneHeader returns a program's CSV outputs without their repeated headers. They have a header
// if all begin with the same record, in which no value begins like a number. It opens each part.
func withOneHeader(ctx context.Context, in processor.Input) ([]processor.Part, error) {
	parts := slices.Clone(in.Parts)
	var header []string
	for i, part := range in.Parts {
		o, err := openOutput(ctx, part, in.MaxRecordBytes)
		if err != nil {
			return nil, err
		}
		o.Close()
		switch {
		case o.names == nil:
		case slices.ContainsFunc(o.names, beginsLikeNumber), header != nil && !slices.Equal(o.names, header):
			return in.Parts, nil
		case header == nil:
			header = o.names
		default:
			parts[i].Open = skipping(part, int64(o.first))
		}
	}
	return parts, nil
}

func beginsLikeNumber(value string) bool {
	value = strings.TrimLeft(value, " +-.")
	return value != "" && value[0] >= '0' && value[0] <= '9'
}

// skipping opens a part without its first bytes.
func skipping(part processor.Part, bytes int64) func(context.Context) (io.ReadCloser, error) {
	return func(ctx context.Context) (io.ReadCloser, error) {
		text, err := part.Open(ctx)
		if err != nil {
			return nil, err
		}
		if _, err := io.CopyN(io.Discard, text, bytes); err != nil {
			text.Close()
			return nil, err
		}
		return text, nil
	}
}
