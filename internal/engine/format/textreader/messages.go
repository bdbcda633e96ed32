package textreader

import (
	"bytes"
	"errors"
)

// This file decodes blocks whose records are messages from a topic, such as Kafka's. The block's text is the messages
// joined by newlines, so the ordinary CSV and JSON decoders can read it. However, a message may itself contain
// newlines, so each one is first checked to be exactly one record. Metadata such as a message's key travels separately,
// in a JSON object called its envelope.

// BadMessageError is the error for a message whose Message.Fault is set.
type BadMessageError string

func (e BadMessageError) Error() string { return string(e) }

// ErrNotOneRecord is the error for a CSV or JSON message that doesn't consist of exactly one record.
var ErrNotOneRecord = errors.New("the message is not exactly one record")

// Message describes one record that came from a topic. In the block's text, the record may contain any bytes, and
// is followed by a newline.
type Message = struct {
	// Bytes is the message's length in the block's text, including the newline that follows it.
	Bytes int
	// Position is the message's offset in the topic, plus one.
	Position int64
	// Envelope is a JSON object with the values for the columns whose Source is SourceEnvelope. It is empty if the job
	// reads no such column.
	Envelope string
	// Fault is usually empty. If it is set, the message is a bad record regardless of its text, and Fault is the
	// reason.
	Fault string
}

// PopRecord removes the block's first record. It returns the record without its line end, and the record's offset.
func (b *Block) PopRecord(d *Dialect) (record []byte, offset int64) {
	if len(b.Messages) > 0 {
		m := b.Messages[0]
		record = b.Text[:m.Bytes-1]
		b.Text = b.Text[m.Bytes:]
		b.Messages = b.Messages[1:]
		return record, m.Position - 1
	}

	size := d.FirstRecordEnd(b.Text, true)
	record = TrimLineEnd(b.Text[:size])
	offset = b.Offset
	b.Text = b.Text[size:]
	b.Offset = b.FileOffset(size)
	b.structuralIndex = nil
	return record, offset
}

// addMessages adds a block's messages to the batch until the batch is full, and returns the rest of the block.
// Decoding gives each row its byte offset in the block. addMessages then replaces that with the message's offset
// in the topic.
func (d *Decoder) addMessages(block Block) (rest Block) {
	rows := len(d.batch.rowOffsets)
	bad := len(d.batch.BadRecords)
	used := d.addMessageValues(Block{Text: block.Text, Messages: block.Messages})

	cursor := messageCursor{remaining: block.Messages}
	for i := bad; i < len(d.batch.BadRecords); i++ {
		d.batch.BadRecords[i].Offset = cursor.seek(d.batch.BadRecords[i].Offset)[0].Position - 1
	}

	cursor = messageCursor{remaining: block.Messages}
	for row := rows; row < len(d.batch.rowOffsets); row++ {
		m := &cursor.seek(d.batch.rowOffsets[row])[0]
		d.batch.rowOffsets[row] = m.Position - 1
		if d.envelopeJSON.rootObject != nil {
			d.addEnvelope(m.Envelope, row)
		}
	}
	return Block{Text: block.Text[used:], Messages: cursor.seek(int64(used))}
}

// addMessageValues decodes the text of a block's messages into the batch, and returns how many bytes it has used.
func (d *Decoder) addMessageValues(block Block) (used int) {
	if d.options.Format == Lines {
		return d.addLines(block)
	}

	for rest := block.Messages; len(rest) > 0 && d.remainingRecordCapacity() > 0; rest = rest[1:] {
		// Decode the longest run of single-record messages in one call.
		end := used
		for ; len(rest) > 0 && d.isSingleRecord(&rest[0], block.Text[end:]); rest = rest[1:] {
			end += rest[0].Bytes
		}
		if end > used {
			used += d.addText(Block{Text: block.Text[used:end], Offset: int64(used)})
		}
		if used < end || len(rest) == 0 || d.remainingRecordCapacity() <= 0 {
			break
		}

		// The message that ended the run is a bad record.
		used += rest[0].Bytes
		// Report the text untrimmed: it may be binary, and end in bytes that look like a line ending.
		if reason := rest[0].Fault; reason != "" {
			bad := BadRecord{d.currentFile.Name, block.FileOffset(end), bytes.Clone(block.Text[end : used-1]), BadMessageError(reason)}
			d.batch.BadRecords = append(d.batch.BadRecords, bad)
		} else {
			d.rejectRecord(block, end, used, ErrNotOneRecord)
		}
	}
	return used
}

// isSingleRecord reports whether the message at the start of a text is exactly one record.
func (d *Decoder) isSingleRecord(m *Message, text []byte) bool {
	return m.Fault == "" && d.options.FirstRecordEnd(text[:m.Bytes], false) == m.Bytes
}

// messageCursor finds the messages of a block by byte offset. Successive lookups must use ascending offsets.
type messageCursor struct {
	remaining   []Message
	blockOffset int64 // the byte offset of remaining[0] in the block
}

// seek returns the remaining messages, starting with the one that contains the given offset.
func (c *messageCursor) seek(offset int64) []Message {
	for len(c.remaining) > 0 && c.blockOffset+int64(c.remaining[0].Bytes) <= offset {
		c.blockOffset += int64(c.remaining[0].Bytes)
		c.remaining = c.remaining[1:]
	}
	return c.remaining
}

// prepareEnvelopes sets up the decoding of Message.Envelope into the columns whose Source is SourceEnvelope, if there
// are any.
func (d *Decoder) prepareEnvelopes() {
	var nodes []*jsonNode
	for _, b := range d.builders {
		if b.column.Source == SourceEnvelope {
			nodes = append(nodes, newJSONNode(b, b, b.column.SourceKey))
		}
	}
	if nodes != nil {
		d.envelopeJSON.rootObject = newJSONKeyRouter(nodes, nil, false)
	}
}

// addEnvelope fills a row's SourceEnvelope columns. They are NULL if the envelope is empty or malformed.
func (d *Decoder) addEnvelope(envelope string, row int) {
	s := &d.envelopeJSON
	s.text = append(s.text[:0], envelope...)
	s.beginRecord(0)
	if s.peek(0) == '{' && s.appendObject(s.rootObject, 0, row) != failedOffset && s.mismatches == nil {
		return
	}

	for _, b := range d.builders {
		if b.column.Source == SourceEnvelope {
			b.truncate(row)
			b.appendNull()
		}
	}
}
