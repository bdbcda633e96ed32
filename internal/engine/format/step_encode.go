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
		if !canCopyAsText(in, step.GetFormat()) || in.Format == step.GetFormat() {
			return Encode(ctx, a, in, step.GetFormat(), OptionsForStep(step, a.EmitNote), out)
		}

		// The remaining case copies CSV or JSON text as lines.
		lacksLineEnd, err := copyText(ctx, a, in, step.GetFormat(), false, out)
		if lacksLineEnd && err == nil { // end the last line, because another batch's lines may follow
			_, err = out.Write(newline)
		}
		return err
	})
}

// Encode writes a whole input in the wanted format, and adds the input to the attempt's progress. Text that is
// already in that format is copied unchanged, with a line end between parts. If the wanted format is lines, any
// text is copied in that way. If o.WriteHeader is set, CSV begins with the column names, provided that they are known.
func Encode(ctx context.Context, a *processor.Attempt, in processor.Input, want pb.Format, o EncoderOptions, to io.Writer) error {
	if canCopyAsText(in, want) {
		_, err := copyText(ctx, a, in, want, o.WriteHeader, to)
		return err
	}

	var encoder Encoder
	var first *arrow.Schema
	for batch, err := range ReadInputRecords(ctx, a, in) {
		if err != nil {
			return err
		}
		if first == nil && o.OmitIfEmpty && batch.NumRows() == 0 {
			continue
		}
		if first == nil {
			first = batch.Schema()
			encoder, err = NewEncoder(want, to, first, o)
			if err != nil {
				return err
			}
		}

		if !canShareFile(first, batch.Schema(), want) {
			return processor.Fatal("the columns change from %s to %s: declare the stage's columns",
				formatFields(first.Fields()), formatFields(batch.Schema().Fields()))
		}
		if err := encoder.Write(batch); err != nil {
			return err
		}
	}
	if encoder == nil { // only with OmitIfEmpty, because even an empty input yields a batch
		return nil
	}
	return encoder.Close()
}

// canShareFile reports whether records of two schemas fit into one file. For a text format, the types don't matter.
func canShareFile(a, b *arrow.Schema, file pb.Format) bool {
	return a == b || slices.EqualFunc(a.Fields(), b.Fields(), func(x, y arrow.Field) bool {
		return x.Name == y.Name && (formats.Lookup(file).IsText || arrow.TypeEqual(x.Type, y.Type))
	})
}

func canCopyAsText(in processor.Input, want pb.Format) bool {
	return formats.Lookup(in.Format).IsText && (in.Format == want || want == pb.Format_FORMAT_LINES)
}

// copyBufferBytes is how much text is copied at once.
const copyBufferBytes = 128 << 10

var copyBufferPool = sync.Pool{New: func() any { return new([copyBufferBytes]byte) }}

// copyText writes the text of all parts, and reports whether the last line lacks a line end.
func copyText(
	ctx context.Context, a *processor.Attempt, in processor.Input, want pb.Format, header bool, to io.Writer,
) (lacksLineEnd bool, err error) {
	dialect, err := InputDialect(in)
	if err != nil {
		return false, err
	}
	if names := csvHeaderNames(in); want == pb.Format_FORMAT_CSV && header && len(names) > 0 {
		if _, err := to.Write(dialect.AppendRecord(nil, names)); err != nil {
			return false, err
		}
	}

	buffer := copyBufferPool.Get().(*[copyBufferBytes]byte)
	defer copyBufferPool.Put(buffer)
	concatenator := textConcatenator{output: to, onProgress: a.ReportRead, newline: dialect.Newline(), buffer: buffer[:0]}
	if in.Format != want {
		dialect, _ = InputDialect(processor.Input{Format: want})
	}
	// There is nothing to skip, because each part's text begins with a record.
	dialect.SkipLines = 0
	dialect.Header = false
	concatenator.recordCounter = NewRecordCounter(*dialect)

	for _, part := range in.Parts {
		if err := concatenator.appendPart(ctx, part); err != nil {
			return false, err
		}
	}
	return concatenator.hasUnterminatedLine, concatenator.flush(true)
}

// csvHeaderNames returns the field names of an input of CSV text. It looks only at the first part, because all parts
// have the same fields. If files differ, the planner has them rewritten, and a stream passes each one separately.
func csvHeaderNames(in processor.Input) []string {
	if len(in.Parts) > 0 && in.Parts[0].CSVHeaderNames != nil {
		return in.Parts[0].CSVHeaderNames
	}
	return ColumnNames(in.Columns)
}

// textConcatenator gathers the text of parts into large writes.
type textConcatenator struct {
	output              io.Writer
	recordCounter       *RecordCounter
	onProgress          func(records, bytes int64)
	newline             byte
	buffer              []byte // the text that is not written yet; always has room for two more bytes
	hasUnterminatedLine bool   // whether the last line so far lacks a line end
}

// appendPart appends a part's text. If the part is not empty, it first ends any unterminated line.
func (c *textConcatenator) appendPart(ctx context.Context, part processor.Part) error {
	from, err := part.OpenText(ctx)
	if err != nil {
		return err
	}
	defer from.Close()

	// The separator is placed in the buffer before each read, but kept only once a read returns data. The buffer needs
	// room for the separator and one more byte, or else a read couldn't make progress.
	var separator []byte
	if c.hasUnterminatedLine {
		separator = []byte{c.newline}
	}
	for err == nil {
		var n int
		before := append(c.buffer, separator...)
		n, err = from.Read(before[len(before):cap(before)])
		if n > 0 {
			c.buffer = before[:len(before)+n]
			separator = nil
			c.hasUnterminatedLine = c.buffer[len(c.buffer)-1] != c.newline
		}
		if cap(c.buffer)-len(c.buffer) < 2 {
			if err := c.flush(false); err != nil {
				return err
			}
		}
	}
	if err == io.EOF {
		return nil
	}
	return err
}

func (c *textConcatenator) flush(last bool) (err error) {
	c.onProgress(c.recordCounter.CountChunk(c.buffer, last), int64(len(c.buffer)))
	if len(c.buffer) > 0 {
		_, err = c.output.Write(c.buffer)
	}
	c.buffer = c.buffer[:0]
	return err
}

// OpenPartText opens the text of a part. It also returns the text's offset in the decompressed file, or -1 if that is
// unknown. The text excludes any byte order mark, any header, and any record that belongs to the previous part.
func OpenPartText(ctx context.Context, part processor.Part) (text io.ReadCloser, start int64, err error) {
	if text, err = part.OpenText(ctx); err != nil {
		return nil, 0, err
	}
	if t, ok := text.(PartText); ok {
		return text, t.StartOffset, nil
	}
	return text, part.Offset, nil
}

// PartText is the opened text of a part. StartOffset is the offset that OpenPartText returns.
type PartText struct {
	io.Reader
	io.Closer
	StartOffset int64
}
