package sources

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// quietFor is how long to wait for another line before a multi-line record counts as complete. The fragment
// doesn't rest during that time, so the record is delivered before its window can close.
const quietFor = 2 * time.Second

// Text describes the text of an input.
type Text struct {
	reader.Dialect
	// Columns are the column names that the header is expected to have. It is empty if the input has no header.
	Columns []string
	// Envelope lists the columns of message metadata that the source must put into End.Envelope.
	Envelope []string
	// Growing holds the stream's current columns if the stream may add columns. When a message's schema needs more
	// columns, the source stops with a *NeedsColumns error.
	Growing []*workpb.Column
}

// TooLong returns a BadRecord that holds the beginning of an oversized record.
func (t *Text) TooLong(name string, at int64, record []byte) *processor.BadRecord {
	reason := fmt.Sprintf("the record is longer than %d bytes (source.max_record_bytes)", t.MaxRecord)
	return format.NewBadRecord(name, at, record[:min(len(record), protocol.MaxBadRecordBytes)], reason)
}

// cutter buffers a fragment's text, and cuts it after the last complete record. The text must start at a record
// boundary or at position 0. At position 0, the cutter drops the preamble and the header.
type cutter struct {
	text     Text
	id, name string    // see Piece.Fragment
	columns  []string  // see Piece.Columns
	at       int64     // the position of the first byte in c.rest
	hole     int64     // the end of the file's leading NUL bytes; see passHole
	rest     []byte    // the start of the next record
	modified time.Time // the file's modification time; zero for a pipe
	to       *Buffer
	long     *processor.BadRecord // the record that is being dropped because it is too long
}

// put sends complete records to the buffer. The records must come from the most recent call to c.add or c.last.
func (c *cutter) put(ctx context.Context, records []byte, from int64) error {
	if c.holding() {
		c.to.Expect(c.id)
	}
	if len(records) == 0 {
		return nil
	}
	return c.to.Put(ctx, Piece{
		Fragment: c.id,
		Name:     c.name,
		From:     from,
		To:       c.at,
		Columns:  c.columns,
		Text:     records,
		Came:     time.Now(),
		Written:  c.modified,
	})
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
		c.long = c.text.TooLong(c.name, c.at, c.rest)
	}
	return nil, c.at
}

// take removes the first n bytes from c.rest, and returns them with their position. The caller may keep the bytes.
func (c *cutter) take(n int) (text []byte, from int64) {
	text = c.rest[:n:n]
	from = c.at
	// Copy the remaining bytes, so that c.rest doesn't keep the returned records' memory alive.
	c.at += int64(n)
	if n > 0 {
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

// passHead drops the preamble and the header. It returns false if they have not fully arrived yet.
func (c *cutter) passHead(last bool) bool {
	if c.at > 0 {
		return true
	}
	size, _ := c.text.Head(c.rest, last)
	c.take(max(size, 0))
	return size >= 0
}

// pass discards the buffered text of an oversized record, and reports whether it has reached the record's end. It
// ignores quotes, because an unclosed quote may be why the record is too long.
func (c *cutter) pass() (ended bool) {
	unquoted := c.text.Dialect
	unquoted.Quote = 0
	size := unquoted.End(c.rest, false)
	ended = size >= 0
	if ended {
		c.to.DeadLetter(c.long)
		c.long = nil
	} else {
		size = bytes.LastIndexByte(c.rest, c.text.Newline())
		if size < 0 || int64(len(c.rest)-size) > c.text.MaxRecord {
			// Drop everything if there is no line break, or if the last line is itself too long. In all other cases
			// the last line is kept, because it may begin the next record.
			size = len(c.rest)
		}
	}
	c.take(size)
	return ended
}

// holding reports whether the unconsumed text is a multi-line record that may already be complete.
func (c *cutter) holding() bool {
	return c.text.RecordStart != nil && bytes.HasSuffix(c.rest, []byte{'\n'})
}

// pause tells the buffer that the fragment has nothing more to read, unless a multi-line record is still waiting.
func (c *cutter) pause() {
	if !c.holding() {
		c.to.Rest(c.id)
	}
}

// last returns all remaining text as records. It is called when the input has ended or has been silent for a
// while.
func (c *cutter) last() (records []byte, from int64) {
	if c.long != nil {
		c.to.DeadLetter(c.long)
		c.long = nil
		c.take(len(c.rest))
	}
	c.passHead(true)
	records, from = c.take(len(c.rest))
	if len(records) > 0 && records[len(records)-1] != c.text.Newline() {
		records = slices.Concat(records, []byte{c.text.Newline()})
	}
	return records, from
}
