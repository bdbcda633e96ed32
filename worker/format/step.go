package format

import (
	"cmp"
	"context"
	"io"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
)

// encodeStep writes its input in a format.
type encodeStep struct {
	format pb.Format
	header bool
}

// NewEncodeStep makes the step that writes its input in a format, as bytes.
// Text that is in the format already passes untouched.
func NewEncodeStep(step *pb.EncodeStep) processor.Step {
	return &encodeStep{format: step.GetFormat(), header: step.GetHeader()}
}

// Run encodes a batch.
func (s *encodeStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if s.passes(in) {
		return s.pass(ctx, a, in, out)
	}
	to := &sink{w: out, format: s.format, options: EncoderOptions{Header: s.header}}
	var skip Skip
	if a != nil {
		skip = a.Skip
	}
	for batch, err := range InputRecords(ctx, in, skip) {
		if err != nil {
			return err
		}
		if err := to.write(batch); err != nil {
			return err
		}
		count(a, batch.NumRows(), 0)
	}
	for _, p := range in.Parts {
		count(a, 0, p.Bytes)
	}
	return to.encoder.Close()
}

// passes says that the input is text in the wanted format: any text is lines, but CSV
// of a dialect of its own isn't CSV.
func (s *encodeStep) passes(in processor.Input) bool {
	if s.format != pb.Format_FORMAT_CSV || in.Format != s.format {
		return passesAsText(in, s.format)
	}
	d, err := DialectOf(in)
	return err == nil && d.Delimiter == "," && d.Quote == '"' && cmp.Or(d.Escape, d.Quote) == '"'
}

func (s *encodeStep) pass(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) (err error) {
	if s.format == pb.Format_FORMAT_CSV && in.Csv == nil && len(in.Parts) > 1 { // the collected outputs of a program
		if in.Parts, err = withOneHeader(ctx, in); err != nil {
			return err
		}
	}
	records, err := TextCounter(in, in.Format, s.header && len(in.Columns) > 0)
	if err != nil {
		return err
	}
	text, err := Text(ctx, in, s.format, s.header, nil)
	if err != nil {
		return err
	}
	defer text.Close()
	buf := make([]byte, flushSize)
	for last := byte('\n'); ; {
		n, err := text.Read(buf)
		count(a, records.Count(buf[:n], err == io.EOF), int64(n))
		if n > 0 {
			last = buf[n-1]
			if _, err := out.Write(buf[:n]); err != nil {
				return err
			}
		}
		if err == io.EOF && last != '\n' && s.format != in.Format { // other lines may follow
			_, err := out.Write(newline)
			return err
		}
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

func count(a *processor.Attempt, records, bytes int64) {
	if a != nil && a.Read != nil {
		a.Read(records, bytes)
	}
}

// Close frees nothing: the step keeps nothing.
func (s *encodeStep) Close() error { return nil }
