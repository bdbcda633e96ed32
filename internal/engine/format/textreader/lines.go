package textreader

import (
	"bytes"
	"errors"
	"unicode/utf8"
)

// ErrInvalidUTF8 is the error for a record that is not valid UTF-8.
var ErrInvalidUTF8 = errors.New("invalid UTF-8")

// addLines adds lines until the batch is full, and returns how many bytes it has used. A "line" may also be a whole
// message, or several lines that Dialect.RecordStartPattern groups into one record.
func (d *Decoder) addLines(block Block) (used int) {
	var lines []*columnBuilder
	for _, b := range d.builders {
		if b.column.Source == SourceRecord {
			lines = append(lines, b)
		}
	}

	text := block.Text
	valid := utf8.Valid(block.Text) // if so, no line needs a check of its own
	for capacity := d.remainingRecordCapacity(); capacity > 0 && used < len(text); capacity-- {
		from := used
		if block.Messages != nil {
			used += block.Messages[0].Bytes
			block.Messages = block.Messages[1:]
		} else if d.options.RecordStartPattern != nil {
			used += d.options.FirstRecordEnd(text[used:], true)
		} else {
			used += bytes.IndexByte(text[used:], '\n') + 1
			if used == from {
				used = len(text)
			}
		}
		line := TrimLineEnd(text[from:used])
		if block.Messages != nil {
			line = text[from : used-1] // a message keeps its own line ends; drop only the added newline
		}

		if !valid && !utf8.Valid(line) {
			d.rejectRecord(block, from, used, ErrInvalidUTF8)
			continue
		}
		for _, b := range lines {
			b.data = append(b.data, line...)
			b.endRow(len(b.data))
		}
		d.batch.rowOffsets = append(d.batch.rowOffsets, block.FileOffset(from))
	}
	return used
}
