package format

import (
	"bytes"
	"context"
	"io"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
)

// readStep converts text to records.
type readStep struct{ *pb.ReadStep }

// NewReadStep makes the step that converts the source's text, or a program's output, to records.
func NewReadStep(step *pb.ReadStep) processor.Step { return readStep{step} }

// Run converts a batch.
func (s readStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	r := Request{Columns: s.GetColumns(), Members: s.GetMembers(), TimeZone: a.TimeZone, Threads: a.Threads, Skip: a.Skip, Count: a.Read}
	if s.GetProgram() {
		in.Columns = s.GetColumns()
		r.Skip = func(bad *processor.BadRecord) error {
			bad.Reason = "in a program's output: " + bad.Cause.Error() // without the hints, which name the source's flags
			return a.Skip(bad)
		}
	}
	if !s.GetProgram() {
		return r.Copy(ctx, in, out)
	}
	if len(in.Parts) == 0 {
		return r.Copy(ctx, in, out)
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

// Copy writes an empty record batch, which tells the columns, and then the input's records.
func (r Request) Copy(ctx context.Context, in processor.Input, out processor.Output) error {
	decoder, err := r.Decoder(in)
	if err == nil {
		err = out.WriteRecords(processor.None(decoder.Schema()))
	}
	if err != nil {
		return err
	}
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
		output, err := part.Open(ctx)
		if err != nil {
			return err
		}
		defer output.Close()
		start, size, names, err := firstRecord(output, in.MaxRecordBytes)
		if err != nil {
			return err
		}
		if text.Columns = inOrderOf(names, in.Columns); text.Columns != nil {
			start = start[size:]
		} else {
			start = bytes.TrimPrefix(start, []byte(reader.BOM))
		}
		text.Open = func(context.Context) (io.ReadCloser, error) {
			return io.NopCloser(io.MultiReader(bytes.NewReader(start), output)), nil
		}
	}
	in.Parts = []processor.Part{text}
	return r.Copy(ctx, in, out)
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

// firstRecord reads a program's CSV until its first record is complete. It returns the text that
// it has read, the length of that record, and its values.
func firstRecord(text io.Reader, maxRecord int64) (start []byte, size int, names []string, err error) {
	dialect := &reader.Dialect{Format: reader.CSV, MaxRecord: maxRecord, Delimiter: ",", Quote: '"', Header: true}
	var header []byte
	for size = -1; size < 0 && err == nil && int64(len(start)) <= maxRecord; {
		more := make([]byte, max(len(start), 4<<10))
		var n int
		n, err = text.Read(more)
		start = append(start, more[:n]...)
		size, header = dialect.Head(start, err != nil)
	}
	if len(header) > 0 {
		names, _ = dialect.Fields(header)
	}
	if err == io.EOF {
		err = nil
	}
	return start, size, names, err
}
