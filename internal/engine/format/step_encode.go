package format

import (
	"context"
	"io"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// NewEncodeStep makes the step that writes its input in a format, as Encode does.
func NewEncodeStep(step *workpb.EncodeStep) processor.Step {
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		if !passesAsText(in, step.GetFormat()) || in.Format == step.GetFormat() {
			return Encode(ctx, a, in, step.GetFormat(), OptionsOf(step, a.Note), out)
		}
		unfinished, err := copyText(ctx, a, in, step.GetFormat(), false, out)
		if unfinished && err == nil { // end the last line, because another batch's lines may follow
			_, err = out.Write(newline)
		}
		return err
	})
}

// Encode writes a whole input in the wanted format, and adds the input to the attempt's progress. Text that is
// already in that format is copied unchanged, with a line end between parts. If the wanted format is lines, any
// text is copied in that way. If o.Header is set, CSV begins with the column names, provided that they are known.
func Encode(ctx context.Context, a *processor.Attempt, in processor.Input, want pb.Format, o EncoderOptions, to io.Writer) error {
	if passesAsText(in, want) {
		_, err := copyText(ctx, a, in, want, o.Header, to)
		return err
	}
	var encoder Encoder
	var first *arrow.Schema
	for batch, err := range InputRecords(ctx, a, in) {
		if err == nil && first == nil {
			first = batch.Schema()
			encoder, err = NewEncoder(want, to, first, o)
		}
		if err != nil {
			return err
		}
		if !sameColumns(first, batch.Schema(), want) {
			return processor.Fatal("the columns change from %s to %s: declare the stage's columns", fieldList(first.Fields()), fieldList(batch.Schema().Fields()))
		}
		if err := encoder.Write(batch); err != nil {
			return err
		}
	}
	return encoder.Close()
}

// sameColumns reports whether records of two schemas fit into one file. For a text format, the types don't matter.
func sameColumns(a, b *arrow.Schema, file pb.Format) bool {
	return a == b || slices.EqualFunc(a.Fields(), b.Fields(), func(x, y arrow.Field) bool {
		return x.Name == y.Name && (formats.Of(file).Text || arrow.TypeEqual(x.Type, y.Type))
	})
}

func passesAsText(in processor.Input, want pb.Format) bool {
	return formats.Of(in.Format).Text && (in.Format == want || want == pb.Format_FORMAT_LINES)
}

// copyBytes is how much text is copied at once.
const copyBytes = 128 << 10

var copyBuffers = sync.Pool{New: func() any { return new([copyBytes]byte) }}

// copyText writes the text of all parts, and reports whether the last line lacks a line end.
func copyText(
	ctx context.Context, a *processor.Attempt, in processor.Input, want pb.Format, header bool, to io.Writer,
) (unfinished bool, err error) {
	dialect, err := DialectOf(in)
	if err != nil {
		return false, err
	}
	if names := headerOf(in); want == pb.Format_FORMAT_CSV && header && len(names) > 0 {
		if _, err := to.Write(dialect.AppendRecord(nil, names)); err != nil {
			return false, err
		}
	}
	buffer := copyBuffers.Get().(*[copyBytes]byte)
	defer copyBuffers.Put(buffer)
	j := joiner{to: to, count: a.Read, newline: dialect.Newline(), text: buffer[:0]}
	if in.Format != want {
		dialect, _ = DialectOf(processor.Input{Format: want})
	}
	// There is nothing to skip, because each part's text begins with a record.
	dialect.Skip = 0
	dialect.Header = false
	j.counter = NewCounter(*dialect)
	for _, part := range in.Parts {
		if err := j.add(ctx, part); err != nil {
			return false, err
		}
	}
	return j.unfinished, j.flush(true)
}

// headerOf returns the field names of an input of CSV text. It looks only at the first part, because all parts
// have the same fields. If files differ, the planner has them rewritten, and a stream passes each one separately.
func headerOf(in processor.Input) []string {
	if len(in.Parts) > 0 && in.Parts[0].Fields != nil {
		return in.Parts[0].Fields
	}
	return NamesOf(in.Columns)
}

// joiner gathers the text of parts into large writes.
type joiner struct {
	to         io.Writer
	counter    *Counter
	count      func(records, bytes int64)
	newline    byte
	text       []byte // the text that is not written yet; always has room for two more bytes
	unfinished bool   // whether the last line so far lacks a line end
}

// add appends a part. If the part is not empty, add first ends any unfinished line.
func (j *joiner) add(ctx context.Context, part processor.Part) error {
	from, err := part.Open(ctx)
	if err != nil {
		return err
	}
	defer from.Close()
	var gap []byte
	if j.unfinished {
		gap = []byte{j.newline}
	}
	for err == nil {
		var n int
		before := append(j.text, gap...)
		n, err = from.Read(before[len(before):cap(before)])
		if n > 0 {
			j.text = before[:len(before)+n]
			gap = nil
			j.unfinished = j.text[len(j.text)-1] != j.newline
		}
		if cap(j.text)-len(j.text) < 2 {
			if err := j.flush(false); err != nil {
				return err
			}
		}
	}
	if err == io.EOF {
		return nil
	}
	return err
}

func (j *joiner) flush(last bool) (err error) {
	j.count(j.counter.Count(j.text, last), int64(len(j.text)))
	if len(j.text) > 0 {
		_, err = j.to.Write(j.text)
	}
	j.text = j.text[:0]
	return err
}

// Open opens the text of a part. It also returns the text's offset in the decompressed file, or -1 if that is
// unknown. The text excludes any byte order mark, any header, and any record that belongs to the previous part.
func Open(ctx context.Context, part processor.Part) (text io.ReadCloser, start int64, err error) {
	if text, err = part.Open(ctx); err != nil {
		return nil, 0, err
	}
	if t, ok := text.(Text); ok {
		return text, t.Start, nil
	}
	return text, part.Offset, nil
}

// Text is the opened text of a part. Start is the offset that Open returns.
type Text struct {
	io.Reader
	io.Closer
	Start int64
}
