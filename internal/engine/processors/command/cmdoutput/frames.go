// Package cmdoutput combines the outputs of a program's invocations into one table. It decides whether an output is
// JSON, CSV or lines, and which columns and types the table has. The planner, not this package, decides whether a table
// is needed.
package cmdoutput

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"strconv"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// The output of a program's invocations is stored as a sequence of frames. A frame consists of the content's length in
// decimal digits, one of the following kind bytes, and the content. Framing adds no newlines, so a stage's line
// count still equals the number of lines that its program printed. For example, an invocation with the tag n=1 that
// prints "hi" is stored as:
//
//	6R"n""1"2Thi
const (
	invocationStartFrame = 'R' // begins an invocation; holds the quoted names and values of its tags
	textFrame            = 'T'
	noHeaderFrame        = 'D' // says that the invocation's first line is not a header; it is empty, and precedes the end of that line
)

// maxFrameBytes limits the size of a frame. The tags of one invocation must fit into a single frame.
const maxFrameBytes = 64 << 20

var errCorruptFrame = errors.New("the stored output of a program is damaged")

// Tag is a named input value of a program's invocation. It labels that invocation's output.
type Tag struct{ Name, Value string }

// NewFrameWriter returns a writer for the output of one invocation, in the form that NewMergeStep reads. An invocation
// without output writes nothing. If the first line looks like a header, the writer asks isInputRecord whether its
// fields come from a record of the program's input. isInputRecord may be nil.
func NewFrameWriter(to io.Writer, tags []Tag, isInputRecord func(fields []string) bool) io.Writer {
	var head []byte
	for _, t := range tags {
		head = strconv.AppendQuote(strconv.AppendQuote(head, t.Name), t.Value)
	}
	return &frameWriter{dest: to, pendingFrames: appendFrame(nil, invocationStartFrame, head), isInputRecord: isInputRecord}
}

// frameWriter writes each Write call as one textFrame. The invocation's start frame waits in pendingFrames until there
// is text to write.
type frameWriter struct {
	dest          io.Writer
	pendingFrames []byte

	isInputRecord   func(fields []string) bool // nil after the first line
	firstLinePrefix []byte                     // the start of the first line
}

// classifyFirstLine collects the first line, and adds a noHeaderFrame if that line comes from the program's input.
func (f *frameWriter) classifyFirstLine(p []byte) {
	line, _, isComplete := bytes.Cut(p, []byte("\n"))
	f.firstLinePrefix = append(f.firstLinePrefix, line...)
	if !isComplete && len(f.firstLinePrefix) < formatSampleBytes {
		return
	}

	d := csvDialect(detectDelimiter(f.firstLinePrefix))
	fields, err := d.SplitFields(textreader.TrimLineEnd(append(f.firstLinePrefix, '\n')))
	looksLikeHeader := err == nil && !hasNumericField(fields)
	if looksLikeHeader && f.isInputRecord(fields) {
		f.pendingFrames = appendFrame(f.pendingFrames, noHeaderFrame, nil)
	}
	f.isInputRecord = nil
	f.firstLinePrefix = nil
}

func (f *frameWriter) Write(p []byte) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	if f.isInputRecord != nil {
		f.classifyFirstLine(p)
	}
	frames := appendFrame(f.pendingFrames, textFrame, p)
	f.pendingFrames = frames[:0]
	_, err := f.dest.Write(frames)
	return len(p), err
}

func appendFrame(to []byte, kind byte, content []byte) []byte {
	return append(append(strconv.AppendInt(to, int64(len(content)), 10), kind), content...)
}

// NewTagPrefixWriter returns a writer that prefixes each line with the tags' values and a tab, as GNU parallel's --tag
// does.
func NewTagPrefixWriter(to io.Writer, tags []Tag) io.Writer {
	return &tagPrefixWriter{dest: bufio.NewWriter(to), prefix: joinTagValues(tags) + "\t"}
}

type tagPrefixWriter struct {
	dest      *bufio.Writer
	prefix    string
	isMidLine bool
}

func (t *tagPrefixWriter) Write(p []byte) (int, error) {
	for line := range bytes.Lines(p) {
		if !t.isMidLine {
			t.dest.WriteString(t.prefix)
		}
		t.dest.Write(line) // bufio keeps any error, and Flush returns it below
		t.isMidLine = line[len(line)-1] != '\n'
	}
	return len(p), t.dest.Flush()
}

// frameReader splits a framed output into the outputs of the individual invocations. Its Read method returns the text
// of the current invocation.
type frameReader struct {
	ctx              context.Context
	src              *bufio.Reader
	frameKind        byte
	unreadFrameBytes int // unread bytes of the current frame

	firstLineIsData bool // the current invocation has had a noHeaderFrame
}

// nextInvocation skips the rest of the current invocation, and returns the tags of the next one, or io.EOF.
func (f *frameReader) nextInvocation() (tags []Tag, err error) {
	if _, err := io.Copy(io.Discard, f); err != nil {
		return nil, err
	}
	if f.frameKind != invocationStartFrame {
		return nil, io.EOF
	}

	head := make([]byte, f.unreadFrameBytes)
	if _, err := io.ReadFull(f.src, head); err != nil {
		return nil, errors.Join(errCorruptFrame, err)
	}
	f.frameKind = textFrame
	f.unreadFrameBytes = 0
	f.firstLineIsData = false

	for rest := string(head); rest != ""; {
		var t Tag
		for _, text := range []*string{&t.Name, &t.Value} {
			quoted, err := strconv.QuotedPrefix(rest)
			if err != nil {
				return nil, errCorruptFrame
			}
			*text, _ = strconv.Unquote(quoted)
			rest = rest[len(quoted):]
		}
		tags = append(tags, t)
	}
	return tags, nil
}

func (f *frameReader) Read(p []byte) (int, error) {
	for f.unreadFrameBytes == 0 && f.frameKind != invocationStartFrame {
		if err := f.readFrameHeader(); err != nil {
			return 0, err
		}
	}
	if f.frameKind == invocationStartFrame {
		return 0, io.EOF
	}

	n, err := f.src.Read(p[:min(len(p), f.unreadFrameBytes)])
	f.unreadFrameBytes -= n
	if err == io.EOF && f.unreadFrameBytes > 0 {
		err = errCorruptFrame
	}
	return n, err
}

// readFrameHeader reads the length and kind of the next frame. It consumes any noHeaderFrame on the way.
func (f *frameReader) readFrameHeader() error {
	for size := 0; size <= maxFrameBytes; {
		switch c, err := f.src.ReadByte(); {
		case err == io.EOF && size > 0:
			return errCorruptFrame
		case err != nil:
			return err
		case c == invocationStartFrame, c == textFrame:
			f.frameKind = c
			f.unreadFrameBytes = size
			return context.Cause(f.ctx)
		case c == noHeaderFrame && size == 0:
			f.firstLineIsData = true
		case c-'0' > 9: // not a digit; smaller bytes wrap around
			return errCorruptFrame
		default:
			size = 10*size + int(c-'0')
		}
	}
	return errCorruptFrame
}
