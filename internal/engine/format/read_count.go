package format

import (
	"bytes"

	"github.com/millrace/millrace/internal/engine/reader"
)

// Counter counts the records of a text that arrives in pieces. It accepts any bytes, and buffers at most a few
// times MaxRecord bytes. A longer record may be counted as several.
type Counter struct {
	dialect reader.Dialect
	head    bool   // the header and any lines before it have not been skipped yet
	rest    []byte // the unfinished record; for a plain line, only its last byte
	tried   int    // the length of rest at the last search for a record's end
}

// NewCounter returns a Counter for a text that starts at the beginning of a file. For JSON, it counts each line as
// a record.
func NewCounter(d reader.Dialect) *Counter {
	d.Documents = false
	return &Counter{dialect: d, head: d.Header || d.Skip > 0}
}

// Count takes the next piece of text, and returns the number of records that end in it. The argument last is true
// for the final piece.
func (c *Counter) Count(text []byte, last bool) int64 {
	d := &c.dialect
	if d.Format != reader.CSV && d.RecordStart == nil {
		return c.countLines(text, last)
	}
	c.rest = append(c.rest, text...)
	if len(c.rest) < 2*c.tried && !last {
		return 0 // avoid searching a long record again for every piece
	}
	size := 0
	records := 0
	if c.head {
		size, _ = d.Head(c.rest, last)
		size, c.head = max(size, 0), size < 0
	}
	if !c.head {
		whole, n := d.Whole(c.rest[size:], last)
		size += whole
		records = n
	}
	if int64(len(c.rest)-size)/2 > d.MaxRecord+1 {
		size = len(c.rest) - 1 // keep the last byte, so that the record is still counted when it ends
	}
	c.rest = append(c.rest[:0], c.rest[size:]...)
	c.tried = len(c.rest)
	return int64(records)
}

func (c *Counter) countLines(text []byte, last bool) int64 {
	if len(text) > 0 {
		c.rest = append(c.rest[:0], text[len(text)-1])
	}
	lines := int64(bytes.Count(text, newline))
	if last && len(c.rest) > 0 && c.rest[0] != '\n' {
		lines++
		c.rest = nil
	}
	return lines
}
