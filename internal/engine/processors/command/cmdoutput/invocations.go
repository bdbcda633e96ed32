package cmdoutput

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"os"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// maxInMemoryInputBytes is how much of a pipe's content is held in memory. Longer content goes to a temporary file.
	maxInMemoryInputBytes = 1 << 20
	// maxExcerptBytes limits how much of a header, or of an invocation's tags, is shown in a message.
	maxExcerptBytes = 100
)

// invocationOutput is the output of one invocation of the user's program.
type invocationOutput struct {
	outputLayout
	tags    []Tag
	text    *bufio.Reader
	isBlank bool
}

func (o invocationOutput) displayName() string {
	if len(o.tags) == 0 {
		return "a program's output"
	}
	return "the output for " + format.RecordExcerpt([]byte(joinTagValues(o.tags)), maxExcerptBytes)
}

func joinTagValues(tags []Tag) string {
	values := make([]string, len(tags))
	for i, t := range tags {
		values[i] = t.Value
	}
	return strings.Join(values, " ")
}

func (o invocationOutput) skipBOM() {
	if start, _ := o.text.Peek(len(textreader.BOM)); string(start) == textreader.BOM {
		_, _ = o.text.Discard(len(start)) // can't fail, because Peek has buffered these bytes
	}
}

// forEachInvocation calls visit for the output of each program invocation, in all parts of the input.
func (t *tableBuilder) forEachInvocation(ctx context.Context, visit func(invocationOutput) error) error {
	text := bufio.NewReaderSize(nil, formatSampleBytes)
	for _, part := range t.in.Parts {
		framed, err := part.OpenText(ctx)
		if err != nil {
			return err
		}
		for f := (&frameReader{src: bufio.NewReader(framed), ctx: ctx}); err == nil; {
			var output invocationOutput
			if output, err = t.nextInvocation(f, text); err == nil {
				err = visit(output)
			}
		}
		framed.Close()
		if err != io.EOF {
			return err
		}
	}
	return nil
}

func (t *tableBuilder) nextInvocation(f *frameReader, text *bufio.Reader) (invocationOutput, error) {
	tags, err := f.nextInvocation()
	if err != nil {
		return invocationOutput{}, err
	}
	text.Reset(f)
	sample, err := text.Peek(formatSampleBytes)
	if err != nil && err != io.EOF {
		return invocationOutput{}, err
	}
	s := textreader.Sample{Text: bytes.TrimPrefix(sample, []byte(textreader.BOM)), IsWholeFile: err == io.EOF}
	l := detectLayout(t.step, s)
	// A real header, such as "total", may also be a value in the input. But a guess must not drop a record.
	if f.firstLineIsData && (!l.isHeaderProven || isFormatInferred(t.step)) {
		l.firstRecord = ""
		l.headerCandidate = ""
		l.isHeaderProven = false
	}
	return invocationOutput{outputLayout: l, tags: tags, text: text, isBlank: s.IsWholeFile && len(bytes.TrimSpace(s.Text)) == 0}, nil
}

// makeInputRereadable makes the input readable several times. If the input has a single part, it may be a pipe from the
// previous step, so makeInputRereadable replaces it with a copy. The caller must call release, even after an error.
func (t *tableBuilder) makeInputRereadable(ctx context.Context) (release func(), err error) {
	release = func() {}
	if len(t.in.Parts) != 1 {
		return release, nil
	}
	pipe, err := t.in.Parts[0].OpenText(ctx)
	if err != nil {
		return release, err
	}
	defer pipe.Close()
	start, err := io.ReadAll(io.LimitReader(pipe, maxInMemoryInputBytes))
	var rest *os.File
	var restBytes int64
	t.in.Parts = []processor.Part{{OpenText: func(context.Context) (io.ReadCloser, error) {
		return io.NopCloser(io.MultiReader(bytes.NewReader(start), io.NewSectionReader(rest, 0, restBytes))), nil
	}}}
	if err != nil || len(start) < maxInMemoryInputBytes {
		return release, err
	}
	folder, err := t.attempt.TempDir()
	if err == nil {
		rest, err = os.CreateTemp(folder, "printed-")
	}
	if err != nil {
		return release, err
	}
	restBytes, err = io.Copy(rest, pipe)
	return func() { rest.Close(); os.Remove(rest.Name()) }, err
}
