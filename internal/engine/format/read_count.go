package format

import (
	"bytes"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// RecordCounter counts the records of a text that arrives in chunks. It accepts any bytes, and buffers at most a few
// times the dialect's MaxRecordBytes. A longer record may be counted as several.
type RecordCounter struct {
	dialect           textreader.Dialect
	isInHeader        bool   // the header and any lines before it have not been skipped yet
	partialRecord     []byte // the unfinished record; for a plain line, only its last byte
	lastSearchedBytes int    // the length of partialRecord after the last search for a record's end
}

// NewRecordCounter returns a RecordCounter for a text that starts at the beginning of a file. For JSON, it counts each
// line as a record.
func NewRecordCounter(d textreader.Dialect) *RecordCounter {
	d.MultilineJSON = false
	return &RecordCounter{dialect: d, isInHeader: d.Header || d.SkipLines > 0}
}

// CountChunk receives the next chunk of text, and returns the number of records that end in it. The count of a long
// record may be delayed until a later call. isLast must be true for the final chunk.
func (c *RecordCounter) CountChunk(text []byte, isLast bool) int64 {
	d := &c.dialect
	if d.Format != textreader.CSV && d.RecordStartPattern == nil {
		return c.countLines(text, isLast)
	}

	c.partialRecord = append(c.partialRecord, text...)
	if len(c.partialRecord) < 2*c.lastSearchedBytes && !isLast {
		return 0 // search a long record again only after it has doubled, to avoid quadratic time
	}

	consumed := 0
	records := 0
	if c.isInHeader {
		consumed, _ = d.ScanHeader(c.partialRecord, isLast)
		consumed, c.isInHeader = max(consumed, 0), consumed < 0 // negative if the header is incomplete
	}
	if !c.isInHeader {
		recordBytes, n := d.CompleteRecords(c.partialRecord[consumed:], isLast)
		consumed += recordBytes
		records = n
	}

	// Discard a record that has grown to twice the limit, so that the buffer stays bounded.
	if int64(len(c.partialRecord)-consumed)/2 > d.MaxRecordBytes+1 {
		consumed = len(c.partialRecord) - 1 // keep the last byte, so that the record is still counted when it ends
	}
	c.partialRecord = append(c.partialRecord[:0], c.partialRecord[consumed:]...)
	c.lastSearchedBytes = len(c.partialRecord)
	return int64(records)
}

// countLines is CountChunk for formats in which every line is a record. An unterminated last line counts too.
func (c *RecordCounter) countLines(text []byte, isLast bool) int64 {
	if len(text) > 0 {
		c.partialRecord = append(c.partialRecord[:0], text[len(text)-1])
	}
	lines := int64(bytes.Count(text, newline))
	if isLast && len(c.partialRecord) > 0 && c.partialRecord[0] != '\n' {
		lines++
		c.partialRecord = nil
	}
	return lines
}
