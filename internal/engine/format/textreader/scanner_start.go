package textreader

import (
	"bytes"
	"errors"
	"io"
	"strings"
	"sync"
)

// initialLookbackBytes is how many bytes before the split point FindRecordStart examines on its first try.
const initialLookbackBytes = 4 << 10

// FindRecordStart returns the offset of the first record that begins at or after splitPoint, or size if there is none.
// knownStart is the start of an earlier record, such as the file's first. Reading the whole file gives the same result,
// so the batches on both sides of a split point always agree.
//
// In CSV, a line may either begin a record or lie inside quotes. FindRecordStart follows both interpretations from a
// line before the split point, and looks further back until they agree or one of them is impossible. It never guesses.
// In a file without quotes, it has to read MaxRecordBytes bytes, or the text from knownStart on if that is shorter.
//
// The error is a *RecordTooLongError or an error from reading the file. If MultilineJSON is set, the file can't be
// split, so only its first record counts as a start.
func (d *Dialect) FindRecordStart(file io.ReaderAt, size, knownStart, splitPoint int64) (int64, error) {
	finder := recordStartFinder{d, file, size}
	switch {
	case splitPoint <= knownStart:
		return knownStart, nil
	case splitPoint >= size, d.Format == JSON && d.MultilineJSON:
		return size, nil
	case d.Format != CSV || d.Quote == 0:
		return finder.findUnquotedStart(splitPoint)
	}

	for window := int64(initialLookbackBytes); splitPoint-window > knownStart; window *= 4 {
		line, err := finder.findByte(d.Newline(), splitPoint-window, splitPoint)
		if err != nil {
			return 0, err
		}
		if line < 0 {
			continue
		}

		// If this line starts inside quotes, the closing quote must come before reach. Search for it no further past
		// the split point than knownStart lies before it.
		reach := min(size, line+1+d.MaxRecordBytes)
		searched := min(reach, splitPoint+(splitPoint-knownStart))
		quote, err := finder.findByte(d.Quote, line+1, searched)
		switch {
		case err != nil:
			return 0, err
		// No closing quote is within reach, so the line can't be inside a quoted field.
		case quote < 0 && searched == reach:
			return finder.scanToRecordStart(finder.readerFrom(line+1), line+1, splitPoint)
		// No quote was found so far. Reading forward from the known record start now costs less than searching
		// further for a quote.
		case quote < 0:
			return finder.scanToRecordStart(finder.readerFrom(knownStart), knownStart, splitPoint)
		}

		if start, proven, err := finder.tryBothQuoteStates(line+1, quote, splitPoint); proven || err != nil {
			return start, err
		}
	}
	return finder.scanToRecordStart(finder.readerFrom(knownStart), knownStart, splitPoint)
}

// recordStartFinder looks for record starts in a file.
type recordStartFinder struct {
	*Dialect
	file     io.ReaderAt
	fileSize int64
}

func (f recordStartFinder) readerFrom(at int64) io.Reader {
	return io.NewSectionReader(f.file, at, f.fileSize-at)
}

// findUnquotedStart is like FindRecordStart, for text in which a line by itself shows whether it begins a record.
func (f recordStartFinder) findUnquotedStart(splitPoint int64) (int64, error) {
	line, err := f.findByte(f.Newline(), splitPoint-1, f.fileSize)
	switch {
	case err != nil || line < 0:
		return f.fileSize, err
	case f.Format != Lines || f.RecordStartPattern == nil:
		return line + 1, nil
	}
	// Start reading at the newline. It is parsed as an empty line, which stands in for the record that contains
	// the split point.
	return f.scanToRecordStart(f.readerFrom(line), line, line+1)
}

// tryBothQuoteStates tries to find the first record start at or after splitPoint. It reads from the start of a line
// twice: once assuming that the line starts outside quotes, and once assuming that it starts inside. The result is
// proven if both readings agree. The quote argument is the offset of the first quote after the line's start.
func (f recordStartFinder) tryBothQuoteStates(line, quote, splitPoint int64) (start int64, proven bool, err error) {
	if start, err = f.scanToRecordStart(f.readerFrom(line), line, splitPoint); err == nil && start <= quote {
		// The readings can't agree. If the line starts inside quotes, this offset is still inside them.
		return 0, false, nil
	}

	// Prepend a quote, so that the line is read as if it were inside quotes.
	inQuotes := io.MultiReader(strings.NewReader(string([]byte{f.Quote})), f.readerFrom(line))
	other, otherErr := f.scanToRecordStart(inQuotes, line-1, splitPoint)
	// A record that is too long only leaves the result unproven, because it may stem from the wrong assumption.
	for _, err := range []error{err, otherErr} {
		if _, long := errors.AsType[*RecordTooLongError](err); err != nil && !long {
			return 0, false, err
		}
	}
	return start, err == nil && otherErr == nil && start == other, nil
}

// scanToRecordStart reads the records of a text that begins at offset `at`, and returns the first record start at or
// after splitPoint.
func (f recordStartFinder) scanToRecordStart(text io.Reader, at, splitPoint int64) (int64, error) {
	buffer := seekBufferPool.Get().(*[seekBufferBytes]byte)
	defer seekBufferPool.Put(buffer)
	for scanner := NewScanner(f.Dialect, text, at); at < splitPoint; {
		block, err := scanner.Next(buffer[:min(splitPoint-at+initialLookbackBytes, seekBufferBytes)])
		if err == io.EOF {
			return at, nil
		} else if err != nil {
			return 0, err
		}

		if at+int64(len(block.Text)) <= splitPoint {
			at += int64(len(block.Text))
			continue
		}
		for at < splitPoint {
			at += int64(f.FirstRecordEnd(block.Text[at-block.Offset:], true))
		}
	}
	return at, nil
}

// findByte returns the offset of the first byte c in the range [from, to) of the file, or -1 if there is none.
func (f recordStartFinder) findByte(c byte, from, to int64) (int64, error) {
	buffer := seekBufferPool.Get().(*[seekBufferBytes]byte)
	defer seekBufferPool.Put(buffer)
	for step := int64(initialLookbackBytes); from < to; step = min(4*step, seekBufferBytes) {
		text := buffer[:min(step, to-from)]
		if n, err := f.file.ReadAt(text, from); n < len(text) {
			return 0, err
		}
		if i := bytes.IndexByte(text, c); i >= 0 {
			return from + int64(i), nil
		}
		from += int64(len(text))
	}
	return -1, nil
}

// seekBufferBytes is how much is read at a time. This much fits in the processor's cache.
const seekBufferBytes = 256 << 10

var seekBufferPool = sync.Pool{New: func() any { return new([seekBufferBytes]byte) }}
