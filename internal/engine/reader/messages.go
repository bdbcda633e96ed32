package reader

import (
	"bytes"
	"errors"
)

// Fault is the error for a message whose Message.Fault is set.
type Fault string

func (f Fault) Error() string { return string(f) }

// ErrNotOneRecord is the error for a CSV or JSON message that doesn't consist of exactly one record.
var ErrNotOneRecord = errors.New("the message is not exactly one record")

// Message describes one record that came from a topic. In the block's text, the record may contain any bytes, and
// is followed by a newline.
type Message = struct {
	// Bytes is the message's length in the block's text, including the newline that follows it.
	Bytes int
	// Position is the message's offset in the topic, plus one.
	Position int64
	// Envelope is a JSON object with the values for the columns whose Source is Envelope. It is empty if the job
	// reads no such column.
	Envelope string
	// Fault is usually empty. If it is set, the message is a bad record regardless of its text, and Fault is the
	// reason.
	Fault string
}

// Next removes the block's first record. It returns the record without its line end, and the record's offset.
func (b *Block) Next(d *Dialect) (record []byte, offset int64) {
	if len(b.Messages) > 0 {
		m := b.Messages[0]
		record = b.Text[:m.Bytes-1]
		b.Text = b.Text[m.Bytes:]
		b.Messages = b.Messages[1:]
		return record, m.Position - 1
	}
	size := d.End(b.Text, true)
	record = TrimLineEnd(b.Text[:size])
	offset = b.Offset
	b.Text = b.Text[size:]
	b.Offset = b.OffsetOf(size)
	b.masks = nil
	return record, offset
}

// addMessages adds a block's messages to the batch until the batch is full, and returns the rest of the block.
// Decoding gives each row its byte offset in the block. addMessages then replaces that with the message's offset
// in the topic.
func (d *Decoder) addMessages(block Block) (rest Block) {
	rows := len(d.batch.offsets)
	bad := len(d.batch.Bad)
	used := d.addValues(Block{Text: block.Text, Messages: block.Messages})
	cursor := messageCursor{rest: block.Messages}
	for i := bad; i < len(d.batch.Bad); i++ {
		d.batch.Bad[i].Offset = cursor.seek(d.batch.Bad[i].Offset)[0].Position - 1
	}
	cursor = messageCursor{rest: block.Messages}
	for row := rows; row < len(d.batch.offsets); row++ {
		m := &cursor.seek(d.batch.offsets[row])[0]
		d.batch.offsets[row] = m.Position - 1
		if d.envelopes.fields != nil {
			d.addEnvelope(m.Envelope, row)
		}
	}
	return Block{Text: block.Text[used:], Messages: cursor.seek(int64(used))}
}

// addValues decodes the text of a block's messages into the batch, and returns how many bytes it has used.
func (d *Decoder) addValues(block Block) (used int) {
	if d.options.Format == Lines {
		return d.addLines(block)
	}
	for rest := block.Messages; len(rest) > 0 && d.room() > 0; rest = rest[1:] {
		end := used
		for ; len(rest) > 0 && d.isRecord(&rest[0], block.Text[end:]); rest = rest[1:] {
			end += rest[0].Bytes
		}
		if end > used {
			used += d.addText(Block{Text: block.Text[used:end], Offset: int64(used)})
		}
		if used < end || len(rest) == 0 || d.room() <= 0 {
			break
		}
		used += rest[0].Bytes
		// Report the text untrimmed: it may be binary, and end in bytes that look like a line ending.
		if fault := rest[0].Fault; fault != "" {
			d.batch.Bad = append(d.batch.Bad, Bad{d.file.Name, block.OffsetOf(end), bytes.Clone(block.Text[end : used-1]), Fault(fault)})
		} else {
			d.reject(block, end, used, ErrNotOneRecord)
		}
	}
	return used
}

// isRecord reports whether the message at the start of a text is exactly one record.
func (d *Decoder) isRecord(m *Message, text []byte) bool {
	return m.Fault == "" && d.options.End(text[:m.Bytes], false) == m.Bytes
}

// messageCursor finds the messages of a block by byte offset. Successive lookups must use ascending offsets.
type messageCursor struct {
	rest []Message
	at   int64 // the byte offset of rest[0] in the block
}

// seek returns the remaining messages, starting with the one that contains the given offset.
func (c *messageCursor) seek(place int64) []Message {
	for len(c.rest) > 0 && c.at+int64(c.rest[0].Bytes) <= place {
		c.at += int64(c.rest[0].Bytes)
		c.rest = c.rest[1:]
	}
	return c.rest
}

// prepareEnvelopes sets up the decoding of Message.Envelope into the columns whose Source is Envelope, if there
// are any.
func (d *Decoder) prepareEnvelopes() {
	var nodes []*jsonNode
	for _, b := range d.builders {
		if b.column.Source == Envelope {
			nodes = append(nodes, newJSONNode(b, b, b.column.Key))
		}
	}
	if nodes != nil {
		d.envelopes.fields = newJSONObject(nodes, nil, false)
	}
}

// addEnvelope fills a row's Envelope columns. They are NULL if the envelope is empty or malformed.
func (d *Decoder) addEnvelope(envelope string, row int) {
	s := &d.envelopes
	s.text = append(s.text[:0], envelope...)
	s.begin(0)
	if s.peek(0) == '{' && s.object(s.fields, 0, row) != failed && s.misfits == nil {
		return
	}
	for _, b := range d.builders {
		if b.column.Source == Envelope {
			b.truncate(row)
			b.appendNull()
		}
	}
}
