package cmdoutput

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"os"
	"strings"

	"github.com/millrace/millrace/internal/base/bom"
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
	bomSize int // the length of the byte order mark that text begins with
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

// forEachInvocation calls visit for the output of each program invocation, in all parts of the input.
func (t *tableBuilder) forEachInvocation(ctx context.Context, visit func(invocationOutput) error) error {
	text := bufio.NewReaderSize(nil, formatSampleBytes)
	for _, part := range t.in.Parts {
		framed, err := part.OpenText(ctx)
		if err != nil {
			return err
		}
		err = t.visitInvocations(&frameReader{src: bufio.NewReader(framed), ctx: ctx}, text, visit)
		framed.Close()
		if err != io.EOF {
			return err
		}
	}
	return nil
}

// visitInvocations calls visit for each remaining invocation in frames. It returns io.EOF after the last one.
func (t *tableBuilder) visitInvocations(frames *frameReader, text *bufio.Reader, visit func(invocationOutput) error) error {
	for {
		output, err := t.nextInvocation(frames, text)
		if err != nil {
			return err
		}
		if err := visit(output); err != nil {
			return err
		}
	}
}

// nextInvocation advances to the next invocation, and detects the layout of its output. The result reads through text,
// so it is valid only until the next call.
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

	s := textreader.Sample{Text: bom.Trim(sample), IsWholeFile: err == io.EOF}
	l := detectLayout(t.step, s)
	// The first line also occurs in the program's input, so it is probably data. Keep it as a header only if the job
	// declares the format and the header is proven, because a real header such as "total" may also be an input value.
	if f.firstLineIsData && (!l.isHeaderProven || isFormatInferred(t.step)) {
		l.firstRecord = ""
		l.headerCandidate = ""
		l.isHeaderProven = false
	}
	isBlank := s.IsWholeFile && len(bytes.TrimSpace(s.Text)) == 0
	return invocationOutput{outputLayout: l, tags: tags, text: text, isBlank: isBlank, bomSize: len(sample) - len(s.Text)}, nil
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

	// The copy consists of start, which is in memory, and rest, which is filled below if the input is longer.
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
	if err != nil {
		return release, err
	}
	rest, err = os.CreateTemp(folder, "printed-")
	if err != nil {
		return release, err
	}
	restBytes, err = io.Copy(rest, pipe)
	return func() { rest.Close(); os.Remove(rest.Name()) }, err
}
