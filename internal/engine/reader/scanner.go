package reader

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

	// masks is the index of the separators in Text, if the scanner had to compute it. Decoder.Add takes ownership
	// of it.
	masks *masks
}

// OffsetOf returns the place of Text[at] in the file; -1 if that is unknown.
func (b Block) OffsetOf(at int) int64 {
	if b.Offset < 0 {
		return -1
	}
	return b.Offset + int64(at)
}

// From returns the block without its first n bytes.
func (b Block) From(n int) Block { return Block{Text: b.Text[n:], Offset: b.OffsetOf(n)} }

// TooLong is the error for a record that is longer than the dialect's MaxRecord.
type TooLong struct {
	// Offset is the record's byte offset in its file, or -1 if that is unknown.
	Offset int64
	// Limit is the dialect's MaxRecord, in bytes.
	Limit int64
}

func (t *TooLong) Error() string {
	if t.Offset < 0 {
		return fmt.Sprintf("a record is longer than %d bytes", t.Limit)
	}
	return fmt.Sprintf("the record at byte %d is longer than %d bytes", t.Offset, t.Limit)
}

// Scanner cuts a text into blocks of whole records.
type Scanner struct {
	dialect *Dialect
	in      io.Reader
	rest    Block // text that was read but not yet returned
	err     error // why reading has ended
}

// NewScanner returns a scanner for a text that begins with a record, not with a header. The offset argument is the
// text's byte offset in its file, or -1 if that is unknown.
func NewScanner(d *Dialect, in io.Reader, offset int64) *Scanner {
	if d.Format == JSON && d.Documents {
		in = unwrapArrays(in, d.MaxRecord)
	}
	return &Scanner{dialect: d, in: in, rest: Block{Offset: offset}}
}

// Next reads the next block into buffer, or into a larger buffer if a record needs that. The error is io.EOF after
// the last block, a *TooLong, or an error of the underlying reader.
func (s *Scanner) Next(buffer []byte) (Block, error) {
	text := append(buffer[:0:len(buffer)], s.rest.Text...)
	for {
		text = s.fill(text)
		size := len(text)
		m := (*masks)(nil)
		if s.err != io.EOF {
			size, _, m = s.dialect.whole(text, false)
		}
		// An unclosed quote is recognized only MaxRecord bytes later, so finding a record's end may take twice
		// that much text.
		endless := size == 0 && int64(len(text))/2 > s.dialect.MaxRecord+1
		allowed := s.dialect.allowed(text[:size])
		switch {
		case endless || allowed == 0 && size > 0:
			s.rest.Text = nil
			s.err = &TooLong{s.rest.Offset, s.dialect.MaxRecord}
			return Block{}, s.err
		case allowed > 0:
			block := Block{Text: text[:allowed], Offset: s.rest.Offset, masks: m}
			s.rest = Block{Text: append(s.rest.Text[:0], text[allowed:]...), Offset: block.OffsetOf(allowed)}
			return block, nil
		case s.err != nil:
			return Block{}, s.err
		}
		text = append(make([]byte, 0, max(2*len(text), 512)), text...)
	}
}

// fill reads into the spare capacity of text, until the buffer is full or the input has ended.
func (s *Scanner) fill(text []byte) []byte {
	for len(text) < cap(text) && s.err == nil {
		var n int
		n, s.err = s.in.Read(text[len(text):cap(text)])
		text = text[:len(text)+n]
	}
	return text
}

// allowed returns the byte offset of the first record that exceeds MaxRecord. If no record does, it returns the
// length of all records.
func (d *Dialect) allowed(records []byte) int {
	for at := 0; int64(len(records)-at) > d.MaxRecord; {
		end := at + d.End(records[at:], true)
		size := end - at
		if records[end-1] == d.Newline() {
			size--
		}
		if int64(size) > d.MaxRecord {
			return at
		}
		at = end
	}
	return len(records)
}
