// Package cmdoutput combines the outputs of a program's invocations into one table. It decides whether an output is JSON,
// CSV or lines, and which columns and types the table has. The planner, not this package, decides whether a table
// is needed.
package cmdoutput

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"strconv"

	"github.com/millrace/millrace/internal/engine/reader"
)

// The output of a program's invocations is stored as a sequence of frames. A frame consists of the content's length in
// decimal digits, one of the following kind bytes, and the content. Framing adds no newlines, so a stage's line
// count still equals the number of lines that its program printed.
const (
	invocationFrame = 'R' // begins an invocation; holds the quoted names and values of its tags
	textFrame       = 'T'
	dataFrame       = 'D' // says that the invocation's first line is no header; it is empty, and precedes the end of that line
)

// maxFrameBytes limits the size of a frame. The tags of one invocation must fit into a single frame.
const maxFrameBytes = 64 << 20

var errFrame = errors.New("the stored output of a program is damaged")

// Tag is a named input value of a program's invocation. It labels that invocation's output.
type Tag struct{ Name, Value string }

// Framed returns a writer for the output of one invocation, as Unite reads it. An invocation without output writes nothing.
// If the first line looks like a header, the writer asks isData whether its fields come from a record of the
// program's input. isData may be nil.
func Framed(to io.Writer, tags []Tag, isData func(fields []string) bool) io.Writer {
	var head []byte
	for _, t := range tags {
		head = strconv.AppendQuote(strconv.AppendQuote(head, t.Name), t.Value)
	}
	return &framer{to: to, pending: appendFrame(nil, invocationFrame, head), isData: isData}
}

type framer struct {
	to      io.Writer
	pending []byte

	isData func(fields []string) bool // nil after the first line
	first  []byte                     // the start of the first line
}

// checkFirstLine collects the first line, and adds a dataFrame if that line comes from the program's input.
func (f *framer) checkFirstLine(p []byte) {
	line, _, isComplete := bytes.Cut(p, []byte("\n"))
	f.first = append(f.first, line...)
	if !isComplete && len(f.first) < sampleBytes {
		return
	}
	d := csvDialect(delimiterOf(f.first))
	if fields, err := d.Fields(reader.TrimLineEnd(append(f.first, '\n'))); err == nil && !hasNumber(fields) && f.isData(fields) {
		f.pending = appendFrame(f.pending, dataFrame, nil)
	}
	f.isData = nil
	f.first = nil
}

func (f *framer) Write(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	if f.isData != nil {
		f.checkFirstLine(p)
	}
	frames := appendFrame(f.pending, textFrame, p)
	f.pending = frames[:0]
	_, err := f.to.Write(frames)
	return len(p), err
}

func appendFrame(to []byte, kind byte, content []byte) []byte {
	return append(append(strconv.AppendInt(to, int64(len(content)), 10), kind), content...)
}

// Tagged returns a writer that prefixes each line with the tags' values and a tab, as GNU parallel's --tag does.
func Tagged(to io.Writer, tags []Tag) io.Writer {
	return &tagger{to: bufio.NewWriter(to), prefix: joinValues(tags) + "\t"}
}

type tagger struct {
	to      *bufio.Writer
	prefix  string
	midLine bool
}

func (t *tagger) Write(p []byte) (int, error) {
	for line := range bytes.Lines(p) {
		if !t.midLine {
			t.to.WriteString(t.prefix)
		}
		t.to.Write(line) // bufio keeps any error, and Flush returns it below
		t.midLine = line[len(line)-1] != '\n'
	}
	return len(p), t.to.Flush()
}

// frames splits a framed output into the outputs of the individual invocations. Its Read method returns the text of the
// current invocation.
type frames struct {
	ctx  context.Context
	from *bufio.Reader
	kind byte
	left int // unread bytes of the current frame

	beginsWithData bool // the current invocation has had a dataFrame
}

// nextInvocation skips the rest of the current invocation, and returns the tags of the next one, or io.EOF.
func (f *frames) nextInvocation() (tags []Tag, err error) {
	if _, err := io.Copy(io.Discard, f); err != nil {
		return nil, err
	} else if f.kind != invocationFrame {
		return nil, io.EOF
	}
	head := make([]byte, f.left)
	if _, err := io.ReadFull(f.from, head); err != nil {
		return nil, errors.Join(errFrame, err)
	}
	f.kind = textFrame
	f.left = 0
	f.beginsWithData = false
	for rest := string(head); rest != ""; {
		var t Tag
		for _, text := range []*string{&t.Name, &t.Value} {
			quoted, err := strconv.QuotedPrefix(rest)
			if err != nil {
				return nil, errFrame
			}
			*text, _ = strconv.Unquote(quoted)
			rest = rest[len(quoted):]
		}
		tags = append(tags, t)
	}
	return tags, nil
}

func (f *frames) Read(p []byte) (int, error) {
	for f.left == 0 && f.kind != invocationFrame {
		if err := f.nextFrame(); err != nil {
			return 0, err
		}
	}
	if f.kind == invocationFrame {
		return 0, io.EOF
	}
	n, err := f.from.Read(p[:min(len(p), f.left)])
	f.left -= n
	if err == io.EOF && f.left > 0 {
		err = errFrame
	}
	return n, err
}

func (f *frames) nextFrame() error {
	for size := 0; size <= maxFrameBytes; {
		switch c, err := f.from.ReadByte(); {
		case err == io.EOF && size > 0:
			return errFrame
		case err != nil:
			return err
		case c == invocationFrame, c == textFrame:
			f.kind = c
			f.left = size
			return context.Cause(f.ctx)
		case c == dataFrame && size == 0:
			f.beginsWithData = true
		case c-'0' > 9:
			return errFrame
		default:
			size = 10*size + int(c-'0')
		}
	}
	return errFrame
}
