package format

import (
	"bytes"

	"github.com/millrace/millrace/internal/engine/reader"
)

// Counter counts the records of a text that comes in pieces. It accepts any bytes, and keeps
// at most a few times MaxRecord of them. A record that is longer may count as several.
type Counter struct {
	dialect reader.Dialect
	head    bool   // the header and what precedes it are not yet passed
	rest    []byte // the unfinished record; of a plain line only its last byte
	tried   int    // the length of rest when it was last searched
}

// NewCounter counts from the start of a file. JSON counts as lines.
func NewCounter(d reader.Dialect) *Counter {
	d.Documents = false
	return &Counter{dialect: d, head: d.Header || d.Skip > 0}
}

// Count returns how many more records have ended with the next piece; last means that no
// piece follows.
func (c *Counter) Count(text []byte, last bool) int64 {
	d := &c.dialect
	if d.Format != reader.CSV && d.RecordStart == nil {
		return c.countLines(text, last)
	}
	if c.rest = append(c.rest, text...); len(c.rest) < 2*c.tried && !last {
		return 0 // a long record is not searched again for each piece
	}
	size, records := 0, 0
	if c.head {
		size, _ = d.Head(c.rest, last)
		size, c.head = max(size, 0), size < 0
	}
	if !c.head {
		whole, n := d.Whole(c.rest[size:], last)
		size, records = size+whole, n
	}
	if int64(len(c.rest)-size)/2 > d.MaxRecord+1 {
		size = len(c.rest) - 1 // the last byte stays, so that the record has an end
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
		lines, c.rest = lines+1, nil
	}
	return lines
}
