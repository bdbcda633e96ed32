package reader

import (
	"bytes"
	"errors"
	"unicode/utf8"
)

// ErrEncoding is the error for a record that is not valid UTF-8.
var ErrEncoding = errors.New("invalid UTF-8")

// addLines adds lines until the batch is full, and returns how many bytes it has used.
func (d *Decoder) addLines(block Block) (used int) {
	var lines []*builder
	for _, b := range d.builders {
		if b.column.Source == Record {
			lines = append(lines, b)
		}
	}
	text := block.Text
	valid := utf8.Valid(block.Text)
	for room := d.room(); room > 0 && used < len(text); room-- {
		from := used
		if block.Messages != nil {
			used += block.Messages[0].Bytes
			block.Messages = block.Messages[1:]
		} else if d.options.RecordStart != nil {
			used += d.options.End(text[used:], true)
		} else {
			used += bytes.IndexByte(text[used:], '\n') + 1
			if used == from {
				used = len(text)
			}
		}
		line := TrimLineEnd(text[from:used])
		if block.Messages != nil {
			line = text[from : used-1]
		}
		if !valid && !utf8.Valid(line) {
			d.reject(block, from, used, ErrEncoding)
			continue
		}
		for _, b := range lines {
			b.data = append(b.data, line...)
			b.endRow(len(b.data))
		}
		d.batch.offsets = append(d.batch.offsets, block.OffsetOf(from))
	}
	return used
}
