package reader

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"sync"
)

// firstWindow is how many bytes before a cut Start examines on its first try.
const firstWindow = 4 << 10

// Start returns the offset of the first record that begins at or after cut, or size if there
// is none. The known argument is the start of an earlier record, such as the file's first. Reading the
// whole file gives the same result, so the parts on both sides of a cut always agree.
//
// In CSV, a line may either begin a record or lie inside quotes. Start follows both interpretations from a
// line before the cut, and looks further back until they agree or one of them is impossible. It never
// guesses. In a file without quotes, it has to read MaxRecord bytes, or the text from offset `known` on
// if that is shorter.
//
// The error is a *TooLong or an error from reading the file. If Documents is set, the file can't be cut, so
// only its first record counts as a start.
func (d *Dialect) Start(file io.ReaderAt, size, known, cut int64) (int64, error) {
	s := seeker{d, file, size}
	switch {
	case cut <= known:
		return known, nil
	case cut >= size, d.Format == JSON && d.Documents:
		return size, nil
	case d.Format != CSV || d.Quote == 0:
		return s.unquotedStart(cut)
	}
	for window := int64(firstWindow); cut-window > known; window *= 4 {
		line, err := s.find(d.Newline(), cut-window, cut)
		if err != nil {
			return 0, err
		}
		if line < 0 {
			continue
		}
		reach := min(size, line+1+d.MaxRecord)
		searched := min(reach, cut+(cut-known))
		quote, err := s.find(d.Quote, line+1, searched)
		switch {
		case err != nil:
			return 0, err
		// No closing quote is within reach, so the line can't be inside a quoted field.
		case quote < 0 && searched == reach:
			return s.follow(s.from(line+1), line+1, cut)
		// No quote was found so far. Reading forward from the known record start now costs less than searching
		// further for a quote.
		case quote < 0:
			return s.follow(s.from(known), known, cut)
		}
		if start, proven, err := s.prove(line+1, quote, cut); proven || err != nil {
			return start, err
		}
	}
	return s.follow(s.from(known), known, cut)
}

// seeker looks for record starts in a file.
type seeker struct {
	*Dialect
	file io.ReaderAt
	size int64
}

func (s seeker) from(at int64) io.Reader { return io.NewSectionReader(s.file, at, s.size-at) }

// unquotedStart is like Start, for text in which a line by itself shows whether it begins a record.
func (s seeker) unquotedStart(cut int64) (int64, error) {
	line, err := s.find(s.Newline(), cut-1, s.size)
	switch {
	case err != nil || line < 0:
		return s.size, err
	case s.Format != Lines || s.RecordStart == nil:
		return line + 1, nil
	}
	// Start reading at the newline. It is parsed as an empty line, which stands in for the record that contains
	// the cut.
	return s.follow(s.from(line), line, line+1)
}

// prove tries to find the first record start at or after cut. It reads from the start of a line twice: once
// assuming that the line starts outside quotes, and once assuming that it starts inside. The result is proven if
// both readings agree. The quote argument is the offset of the first quote after the line's start.
func (s seeker) prove(line, quote, cut int64) (start int64, proven bool, err error) {
	if start, err = s.follow(s.from(line), line, cut); err == nil && start <= quote {
		// The readings can't agree. If the line starts inside quotes, this offset is still inside them.
		return 0, false, nil
	}
	// Prepend a quote, so that the line is read as if it were inside quotes.
	other, otherErr := s.follow(io.MultiReader(strings.NewReader(string([]byte{s.Quote})), s.from(line)), line-1, cut)
	for _, err := range []error{err, otherErr} {
		if _, long := errors.AsType[*TooLong](err); err != nil && !long {
			return 0, false, err
		}
	}
	return start, err == nil && otherErr == nil && start == other, nil
}

// follow reads the records of a text that begins at offset `at`, and returns the first record start at or after
// cut.
func (s seeker) follow(text io.Reader, at, cut int64) (int64, error) {
	buffer := seekBuffers.Get().(*[seekBytes]byte)
	defer seekBuffers.Put(buffer)
	for scanner := NewScanner(s.Dialect, text, at); at < cut; {
		block, err := scanner.Next(buffer[:min(cut-at+firstWindow, seekBytes)])
		if err == io.EOF {
			return at, nil
		} else if err != nil {
			return 0, err
		}
		if at+int64(len(block.Text)) <= cut {
			at += int64(len(block.Text))
			continue
		}
		for at < cut {
			at += int64(s.End(block.Text[at-block.Offset:], true))
		}
	}
	return at, nil
}

// find returns the offset of the first byte c in the range [from, to) of the file, or -1 if there is none.
func (s seeker) find(c byte, from, to int64) (int64, error) {
	buffer := seekBuffers.Get().(*[seekBytes]byte)
	defer seekBuffers.Put(buffer)
	for step := int64(firstWindow); from < to; step = min(4*step, seekBytes) {
		text := buffer[:min(step, to-from)]
		if n, err := s.file.ReadAt(text, from); n < len(text) {
			return 0, err
		}
		if i := bytes.IndexByte(text, c); i >= 0 {
			return from + int64(i), nil
		}
		from += int64(len(text))
	}
	return -1, nil
}

// seekBytes is how much is read at a time. This much fits in the processor's cache.
const seekBytes = 256 << 10

var seekBuffers = sync.Pool{New: func() any { return new([seekBytes]byte) }}
