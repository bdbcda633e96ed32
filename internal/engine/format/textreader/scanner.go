package textreader

import (
	"fmt"
	"io"
)

// Block is a run of whole records.
type Block struct {
	Text []byte
	// Offset is the byte offset of Text in its file, or -1 if that is unknown.
	Offset int64
	// Messages is set if the text comes from a topic. It then gives the bounds and the offset of each record, and
	// Offset is not used.
	Messages []Message

	// structuralIndex is the index of the separators in Text, if the scanner had to compute it. Decoder.AddBlock takes
	// ownership of it.
	structuralIndex *csvStructuralIndex
}

// FileOffset returns the offset of Text[at] in the file; -1 if that is unknown.
func (b Block) FileOffset(at int) int64 {
	if b.Offset < 0 {
		return -1
	}
	return b.Offset + int64(at)
}

// SliceFrom returns the block without its first n bytes.
func (b Block) SliceFrom(n int) Block { return Block{Text: b.Text[n:], Offset: b.FileOffset(n)} }

// RecordTooLongError is the error for a record that is longer than the dialect's MaxRecordBytes.
type RecordTooLongError struct {
	// Offset is the record's byte offset in its file, or -1 if that is unknown.
	Offset int64
	// MaxBytes is the dialect's MaxRecordBytes, in bytes.
	MaxBytes int64
}

func (e *RecordTooLongError) Error() string {
	if e.Offset < 0 {
		return fmt.Sprintf("a record is longer than %d bytes", e.MaxBytes)
	}
	return fmt.Sprintf("the record at byte %d is longer than %d bytes", e.Offset, e.MaxBytes)
}

// Scanner cuts a text into blocks of whole records. It fills the caller's buffer, returns the complete records in it,
// and keeps a copy of the incomplete last record for the start of the next block.
type Scanner struct {
	dialect *Dialect
	in      io.Reader
	pending Block // text that was read but not yet returned
	err     error // why reading has ended
}

// NewScanner returns a scanner for a text that begins with a record, not with a header. The offset argument is the
// text's byte offset in its file, or -1 if that is unknown.
func NewScanner(d *Dialect, in io.Reader, offset int64) *Scanner {
	if d.Format == JSON && d.MultilineJSON {
		in = unwrapTopLevelArrays(in, d.MaxRecordBytes)
	}
	return &Scanner{dialect: d, in: in, pending: Block{Offset: offset}}
}

// Next reads the next block into buffer, or into a larger buffer if a record needs that. The error is io.EOF after
// the last block, a *RecordTooLongError, or an error of the underlying reader.
func (s *Scanner) Next(buffer []byte) (Block, error) {
	text := append(buffer[:0:len(buffer)], s.pending.Text...)
	for {
		// At the end of the input, all remaining text counts as complete records.
		text = s.fillBuffer(text)
		size := len(text)
		index := (*csvStructuralIndex)(nil)
		if s.err != io.EOF {
			size, _, index = s.dialect.completeRecordsAndIndex(text, false)
		}

		// An unclosed quote is recognized only MaxRecordBytes bytes later, so finding a record's end may take twice
		// that much text.
		hasNoRecordEnd := size == 0 && int64(len(text))/2 > s.dialect.MaxRecordBytes+1
		allowed := s.dialect.BytesWithinRecordLimit(text[:size])
		switch {
		case hasNoRecordEnd || allowed == 0 && size > 0:
			s.pending.Text = nil
			s.err = &RecordTooLongError{s.pending.Offset, s.dialect.MaxRecordBytes}
			return Block{}, s.err
		case allowed > 0:
			block := Block{Text: text[:allowed], Offset: s.pending.Offset, structuralIndex: index}
			s.pending = Block{Text: append(s.pending.Text[:0], text[allowed:]...), Offset: block.FileOffset(allowed)}
			return block, nil
		case s.err != nil:
			return Block{}, s.err
		}

		// The buffer holds no complete record, so double it.
		text = append(make([]byte, 0, max(2*len(text), 512)), text...)
	}
}

// fillBuffer reads into the spare capacity of text, until the buffer is full or the input has ended.
func (s *Scanner) fillBuffer(text []byte) []byte {
	for len(text) < cap(text) && s.err == nil {
		var n int
		n, s.err = s.in.Read(text[len(text):cap(text)])
		text = text[:len(text)+n]
	}
	return text
}

// BytesWithinRecordLimit returns the byte offset of the first record that exceeds MaxRecordBytes. If no record does, it
// returns the length of all records.
func (d *Dialect) BytesWithinRecordLimit(records []byte) int {
	for at := 0; int64(len(records)-at) > d.MaxRecordBytes; {
		end := at + d.FirstRecordEnd(records[at:], true)
		size := end - at
		if records[end-1] == d.Newline() {
			size--
		}
		if int64(size) > d.MaxRecordBytes {
			return at
		}
		at = end
	}
	return len(records)
}
