package format

import (
	"bytes"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// RecordCounter counts the records of a text that arrives in pieces. It accepts any bytes, and buffers at most a few
// times MaxRecord bytes. A longer record may be counted as several.
type RecordCounter struct {
	dialect           textreader.Dialect
	isInHeader        bool   // the header and any lines before it have not been skipped yet
	partialRecord     []byte // the unfinished record; for a plain line, only its last byte
	lastSearchedBytes int    // the length of rest at the last search for a record's end
}

// NewRecordCounter returns a Counter for a text that starts at the beginning of a file. For JSON, it counts each line as
// a record.
func NewRecordCounter(d textreader.Dialect) *RecordCounter {
	d.MultilineJSON = false
	return &RecordCounter{dialect: d, isInHeader: d.Header || d.SkipLines > 0}
}

// CountChunk takes the next piece of text, and returns the number of records that end in it. The argument last is true
// for the final piece.
func (c *RecordCounter) CountChunk(text []byte, isLast bool) int64 {
	d := &c.dialect
	if d.Format != textreader.CSV && d.RecordStartPattern == nil {
		return c.countLines(text, isLast)
	}
	c.partialRecord = append(c.partialRecord, text...)
	if len(c.partialRecord) < 2*c.lastSearchedBytes && !isLast {
		return 0 // avoid searching a long record again for every piece
	}
	consumed := 0
	records := 0
	if c.isInHeader {
		consumed, _ = d.ScanHeader(c.partialRecord, isLast)
		consumed, c.isInHeader = max(consumed, 0), consumed < 0
	}
	if !c.isInHeader {
		recordBytes, n := d.CompleteRecords(c.partialRecord[consumed:], isLast)
		consumed += recordBytes
		records = n
	}
	if int64(len(c.partialRecord)-consumed)/2 > d.MaxRecordBytes+1 {
		consumed = len(c.partialRecord) - 1 // keep the last byte, so that the record is still counted when it ends
	}
	c.partialRecord = append(c.partialRecord[:0], c.partialRecord[consumed:]...)
	c.lastSearchedBytes = len(c.partialRecord)
	return int64(records)
}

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
