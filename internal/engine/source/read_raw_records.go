package source

import (
	"io"
	"slices"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// rawRecordReader reads a given number of unparsed records from a text, in bounded memory. Unlike textreader.Scanner,
// it accepts records of any length, because users' programs accept them too. A record that exceeds the length limit is
// returned in chunks, and is taken to end at the next line end.
type rawRecordReader struct {
	dialect             *textreader.Dialect
	in                  io.Reader
	buffer              []byte
	unconsumedText      []byte // the bytes that were read but not yet returned
	isInOversizedRecord bool   // the buffered text continues a record that exceeds the limit
	err                 error  // why reading has ended
}

func newRawRecordReader(d *textreader.Dialect, in io.Reader) *rawRecordReader {
	return &rawRecordReader{dialect: d, in: in, buffer: make([]byte, 0, initialReadBytes)}
}

// readRecords returns the text of up to n records, and their number. The number is 0 if the text is only a chunk of a
// long record. The text is valid until the next call. The error is io.EOF after the last record.
func (r *rawRecordReader) readRecords(n int64) (text []byte, records int64, err error) {
	for ; ; r.fillBuffer() {
		size, records := r.scanBufferedRecords(n)
		switch {
		case records > 0:
			r.isInOversizedRecord = false
		case r.err != nil:
			return nil, 0, r.err
		case int64(len(r.unconsumedText))/2 > r.dialect.MaxRecordBytes+1:
			// No record ends within twice the limit, so return a chunk. Keep the last byte buffered, so that the
			// record's end is still found.
			size = len(r.unconsumedText) - 1
			r.isInOversizedRecord = true
		default:
			continue
		}
		text = r.unconsumedText[:size]
		r.unconsumedText = r.unconsumedText[size:]
		return text, int64(records), nil
	}
}

// scanBufferedRecords finds up to n whole records at the start of the buffered text. It returns their total length and
// their number.
func (r *rawRecordReader) scanBufferedRecords(n int64) (size, records int) {
	d := r.dialect
	if r.isInOversizedRecord {
		// The state of the quotes was lost with the earlier chunks, so look only for a line end.
		d = &textreader.Dialect{Format: d.Format, LinesEndInCR: d.LinesEndInCR}
	} else {
		size, records = d.CompleteRecords(r.unconsumedText[:min(n, int64(len(r.unconsumedText)))], false)
		if records > 0 {
			return size, records // only n bytes were scanned, so there are at most n records
		}
	}
	size = d.FirstRecordEnd(r.unconsumedText, r.err == io.EOF)
	if size < 0 {
		return 0, 0
	}
	return size, 1
}

// fillBuffer reads more text, enough to at least double the buffered text.
func (r *rawRecordReader) fillBuffer() {
	r.buffer = slices.Grow(append(r.buffer[:0], r.unconsumedText...), len(r.unconsumedText))
	for len(r.buffer) < cap(r.buffer) && r.err == nil {
		var n int
		n, r.err = r.in.Read(r.buffer[len(r.buffer):cap(r.buffer)])
		r.buffer = r.buffer[:len(r.buffer)+n]
	}
	r.unconsumedText = r.buffer
}

// skipRecords skips n records and returns their total length. The error is io.EOF if there are fewer than n records.
func (r *rawRecordReader) skipRecords(n int64) (size int64, err error) {
	for n > 0 && err == nil {
		var text []byte
		var records int64
		text, records, err = r.readRecords(n)
		size += int64(len(text))
		n -= records
	}
	return size, err
}
