package source

import (
	"io"
	"slices"

	"github.com/millrace/millrace/internal/engine/reader"
)

// recordReader reads a given number of records from a text, in bounded memory. Unlike reader.Scanner, it accepts
// records of any length, because users' programs accept them too. A record that exceeds the length limit is
// returned in pieces, and is taken to end at the next line end.
type recordReader struct {
	dialect *reader.Dialect
	in      io.Reader
	buffer  []byte
	text    []byte // the bytes that were read but not yet returned
	long    bool   // the buffered text continues a record that exceeds the limit
	err     error  // why reading has ended
}

func newRecordReader(d *reader.Dialect, in io.Reader) *recordReader {
	return &recordReader{dialect: d, in: in, buffer: make([]byte, 0, headSize)}
}

// take returns the text of up to n records, and their number. The number is 0 if the text is only a piece of a
// long record. The text is valid until the next call. The error is io.EOF after the last record.
func (r *recordReader) take(n int64) (text []byte, records int64, err error) {
	for ; ; r.fill() {
		size, records := r.measure(n)
		switch {
		case records > 0:
			r.long = false
		case r.err != nil:
			return nil, 0, r.err
		case int64(len(r.text))/2 > r.dialect.MaxRecord+1:
			// keep the last byte buffered, so that the record's end is still found
			size = len(r.text) - 1
			r.long = true
		default:
			continue
		}
		text = r.text[:size]
		r.text = r.text[size:]
		return text, int64(records), nil
	}
}

// measure finds up to n whole records at the start of the buffered text. It returns their total length and their
// number.
func (r *recordReader) measure(n int64) (size, records int) {
	d := r.dialect
	if r.long {
		d = &reader.Dialect{Format: d.Format, CarriageReturn: d.CarriageReturn}
	} else {
		size, records = d.Whole(r.text[:min(n, int64(len(r.text)))], false)
		if records > 0 {
			return size, records // only n bytes were scanned, so there are at most n records
		}
	}
	size = d.End(r.text, r.err == io.EOF)
	if size < 0 {
		return 0, 0
	}
	return size, 1
}

// fill reads more text, enough to at least double the buffered text.
func (r *recordReader) fill() {
	r.buffer = slices.Grow(append(r.buffer[:0], r.text...), len(r.text))
	for len(r.buffer) < cap(r.buffer) && r.err == nil {
		var n int
		n, r.err = r.in.Read(r.buffer[len(r.buffer):cap(r.buffer)])
		r.buffer = r.buffer[:len(r.buffer)+n]
	}
	r.text = r.buffer
}

// skip skips n records and returns their total length. The error is io.EOF if there are fewer than n records.
func (r *recordReader) skip(n int64) (size int64, err error) {
	for n > 0 && err == nil {
		var text []byte
		var records int64
		text, records, err = r.take(n)
		size += int64(len(text))
		n -= records
	}
	return size, err
}
