package reader

import (
	"fmt"
	"io"
)

// Block is a run of whole records.
type Block struct {
	Text []byte
	// Offset is the place of Text in its file, in bytes; -1 if that is unknown.
	Offset int64
	// Messages delimit the records and replace Offset, if the text comes from a topic.
	Messages []Message

	// masks index Text, if the scanner had to compute them. Decoder.Add takes ownership of them.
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
	// Offset is the record's place in its file, in bytes; -1 if that is unknown.
	Offset int64
	// Limit is MaxRecord.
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
	rest    Block // read, and not yet returned
	err     error // why reading has ended
}

// NewScanner scans a text that begins with a record, not with a header. Offset is the text's
// place in its file, or -1.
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
		size, m := len(text), (*masks)(nil)
		if s.err != io.EOF {
			size, _, m = s.dialect.whole(text, false)
		}
		// An unclosed quote is recognized only MaxRecord bytes later, so finding a record's end may take twice
		// that much text.
		endless := size == 0 && int64(len(text))/2 > s.dialect.MaxRecord+1
		allowed := s.dialect.allowed(text[:size])
		switch {
		case endless || allowed == 0 && size > 0:
			s.rest.Text, s.err = nil, &TooLong{s.rest.Offset, s.dialect.MaxRecord}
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

// fill reads until text is full or reading has ended.
func (s *Scanner) fill(text []byte) []byte {
	for len(text) < cap(text) && s.err == nil {
		var n int
		n, s.err = s.in.Read(text[len(text):cap(text)])
		text = text[:len(text)+n]
	}
	return text
}

// allowed returns the length of the records before the first one that is too long.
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
