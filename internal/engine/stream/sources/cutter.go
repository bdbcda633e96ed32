package sources

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/protocol"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// quietFor is how long a record of several lines waits for its next line. It is shorter than the
// default time after which a silent fragment stops holding windows open.
const quietFor = 2 * time.Second

// Text describes the text of an input.
type Text struct {
	reader.Dialect
	// Columns are the names that a header is expected to have; none if there is no header.
	Columns []string
	// Envelope names the columns that End.Envelope must have.
	Envelope []string
	// Growing has the columns of a stream that can take more. A source whose schemas need more ends with *NeedsColumns.
	Growing []*workpb.Column
}

// tooLong returns the start of a record that is too long.
func (t *Text) tooLong(name string, at int64, record []byte) *processor.BadRecord {
	reason := fmt.Sprintf("the record is longer than %d bytes (source.max_record_bytes)", t.MaxRecord)
	return format.NewBadRecord(name, at, record[:min(len(record), protocol.MaxBadRecordBytes)], reason)
}

// cutter collects a fragment's text, and cuts it after the last whole record. It starts at a record,
// or at position 0, where it drops the preamble and the header.
type cutter struct {
	text     Text
	id, name string    // see Piece.Fragment
	columns  []string  // see Piece.Columns
	at       int64     // position of rest
	hole     int64     // see passHole
	rest     []byte    // the start of the next record
	modified time.Time // of a file; zero for a pipe
	to       *Buffer
	long     *processor.BadRecord // the record that is being dropped because it is too long
}

// put sends complete records to the buffer. They must be the latest result of add or last.
func (c *cutter) put(ctx context.Context, records []byte, from int64) error {
	if len(records) == 0 {
		return nil
	}
	return c.to.Put(ctx, Piece{Fragment: c.id, Name: c.name, From: from, To: c.at, Columns: c.columns, Text: records, Came: time.Now(), Written: c.modified})
}

// add appends more text. It returns the records that are now complete, and their position.
func (c *cutter) add(more []byte) (records []byte, from int64) {
	c.rest = append(c.rest, more...)
	c.passHole()
	for c.long == nil || c.pass() {
		size := 0
		if c.passHead(false) {
			size, _ = c.text.Whole(c.rest, false)
		}
		if size > 0 || int64(len(c.rest)) <= c.text.MaxRecord {
			return c.take(size)
		}
		c.long = c.text.tooLong(c.name, c.at, c.rest)
	}
	return nil, c.at
}

// take returns the first n bytes of the rest, which the caller may keep, and their position.
func (c *cutter) take(n int) (text []byte, from int64) {
	text, from = c.rest[:n:n], c.at
	if c.at += int64(n); n > 0 { // the rest must not keep the records' memory alive
		c.rest = bytes.Clone(c.rest[n:])
	}
	return text, from
}

// passHole drops the NUL bytes at the start of a file. They appear when a file is truncated and its writer keeps
// its old offset. The line after them is a record, not a header.
func (c *cutter) passHole() {
	if c.at == c.hole {
		c.take(len(c.rest) - len(withoutHole(c.rest)))
		c.hole = c.at
	}
}

func withoutHole(start []byte) []byte { return bytes.TrimLeft(start, "\x00") }

// passHead drops what precedes the first record, and reports whether that is done.
func (c *cutter) passHead(last bool) bool {
	if c.at > 0 {
		return true
	}
	size, _ := c.text.Head(c.rest, last)
	c.take(max(size, 0))
	return size >= 0
}

// pass drops the text that has arrived so far of a record that is too long, and reports whether the record has
// ended. It ignores quotes, because an unclosed quote may be why the record is too long.
func (c *cutter) pass() (ended bool) {
	unquoted := c.text.Dialect
	unquoted.Quote = 0
	size := unquoted.End(c.rest, false)
	if ended = size >= 0; ended {
		c.to.SetAside(c.long)
		c.long = nil
	} else if size = bytes.LastIndexByte(c.rest, c.text.Newline()); size < 0 || int64(len(c.rest)-size) > c.text.MaxRecord {
		size = len(c.rest) // otherwise keep the last line, which may begin the next record
	}
	c.take(size)
	return ended
}

// holding reports whether the unconsumed text is a multi-line record that may already be complete.
func (c *cutter) holding() bool {
	return c.text.RecordStart != nil && bytes.HasSuffix(c.rest, []byte{'\n'})
}

// last returns the rest as records, when the input has ended or has been quiet.
func (c *cutter) last() (records []byte, from int64) {
	if c.long != nil {
		c.to.SetAside(c.long)
		c.long = nil
		c.take(len(c.rest))
	}
	c.passHead(true)
	if records, from = c.take(len(c.rest)); len(records) > 0 && records[len(records)-1] != c.text.Newline() {
		records = slices.Concat(records, []byte{c.text.Newline()})
	}
	return records, from
}
