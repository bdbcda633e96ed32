package cmdoutput

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"os"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
)

const (
	// heldBytes is how much of a pipe's content is held in memory. Longer content goes to a temporary file.
	heldBytes = 1 << 20
	// shownBytes limits how much of a header, or of an invocation's tags, is shown in a message.
	shownBytes = 100
)

// invocation is the output of one invocation of the user's program.
type invocation struct {
	layout
	tags    []Tag
	text    *bufio.Reader
	isBlank bool
}

func (r invocation) describe() string {
	if len(r.tags) == 0 {
		return "a program's output"
	}
	return "the output for " + format.Excerpt([]byte(joinValues(r.tags)), shownBytes)
}

func joinValues(tags []Tag) string {
	values := make([]string, len(tags))
	for i, t := range tags {
		values[i] = t.Value
	}
	return strings.Join(values, " ")
}

func (r invocation) skipBOM() {
	if start, _ := r.text.Peek(len(reader.BOM)); string(start) == reader.BOM {
		_, _ = r.text.Discard(len(start)) // can't fail, because Peek has buffered these bytes
	}
}

// eachInvocation calls visit for the output of each program invocation, in all parts of the input.
func (t *table) eachInvocation(ctx context.Context, visit func(invocation) error) error {
	text := bufio.NewReaderSize(nil, sampleBytes)
	for _, part := range t.in.Parts {
		framed, err := part.Open(ctx)
		if err != nil {
			return err
		}
		for f := (&frames{from: bufio.NewReader(framed), ctx: ctx}); err == nil; {
			var r invocation
			if r, err = t.nextInvocation(f, text); err == nil {
				err = visit(r)
			}
		}
		framed.Close()
		if err != io.EOF {
			return err
		}
	}
	return nil
}

func (t *table) nextInvocation(f *frames, text *bufio.Reader) (invocation, error) {
	tags, err := f.nextInvocation()
	if err != nil {
		return invocation{}, err
	}
	text.Reset(f)
	sample, err := text.Peek(sampleBytes)
	if err != nil && err != io.EOF {
		return invocation{}, err
	}
	s := reader.Sample{Text: bytes.TrimPrefix(sample, []byte(reader.BOM)), Whole: err == io.EOF}
	l := layoutOf(t.step, s)
	// A real header, such as "total", may also be a value in the input. But a guess must not drop a record.
	if f.beginsWithData && (!l.proven || isGuessed(t.step)) {
		l.first = ""
		l.header = ""
		l.proven = false
	}
	return invocation{layout: l, tags: tags, text: text, isBlank: s.Whole && len(bytes.TrimSpace(s.Text)) == 0}, nil
}

// holdPipe makes the input readable several times. If the input has a single part, it may be a pipe from the
// previous step, so holdPipe replaces it with a copy. The caller must call release, even after an error.
func (t *table) holdPipe(ctx context.Context) (release func(), err error) {
	release = func() {}
	if len(t.in.Parts) != 1 {
		return release, nil
	}
	pipe, err := t.in.Parts[0].Open(ctx)
	if err != nil {
		return release, err
	}
	defer pipe.Close()
	start, err := io.ReadAll(io.LimitReader(pipe, heldBytes))
	var rest *os.File
	var restBytes int64
	t.in.Parts = []processor.Part{{Open: func(context.Context) (io.ReadCloser, error) {
		return io.NopCloser(io.MultiReader(bytes.NewReader(start), io.NewSectionReader(rest, 0, restBytes))), nil
	}}}
	if err != nil || len(start) < heldBytes {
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
