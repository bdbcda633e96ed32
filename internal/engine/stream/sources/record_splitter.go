package sources

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// multilineRecordTimeout is how long to wait for another line before a multi-line record counts as complete. The
// fragment doesn't count as idle during that time, so the record is delivered before its window can close.
const multilineRecordTimeout = 2 * time.Second

// TextFormat describes the text of an input.
type TextFormat struct {
	textreader.Dialect
	// HeaderColumns are the column names that the header is expected to have. It is empty if the input has no header.
	HeaderColumns []string
	// RejectsPreamble means that the lines before the header are dead letters.
	RejectsPreamble bool
	// Producers has the states of the producers of appended input, at the position from which it is read.
	Producers map[string]ProducerState
	// MetadataColumns lists the columns of message metadata that the source must put into MessageEnd.Envelope.
	MetadataColumns []string
	// EvolvableColumns holds the stream's current columns if the stream may add columns. When a message's schema needs
	// more columns, the source stops with a *SchemaChangeError error.
	EvolvableColumns []*workpb.Column
}

// NewOversizedRecord returns a BadRecord that holds the beginning of an oversized record.
func (t *TextFormat) NewOversizedRecord(name string, at int64, record []byte) *processor.BadRecord {
	reason := fmt.Sprintf("the record is longer than %d bytes (source.max_record_bytes)", t.MaxRecordBytes)
	return format.NewBadRecord(name, at, record[:min(len(record), protocol.MaxBadRecordBytes)], reason)
}

// recordSplitter turns a fragment's text, which arrives in reads of any length, into whole records. The text must start
// at a record boundary or at position 0, where the splitter drops the preamble and the header.
//
// Pass each read to appendText, and its result to deliverRecords. For example, given "a\nb", appendText returns "a\n"
// and keeps "b" in pendingText. When no more text will come, takeRemainder returns what is left. A record that exceeds
// MaxRecordBytes is discarded as it arrives, and is reported as a dead letter when it ends.
type recordSplitter struct {
	format                  TextFormat
	fragmentID, displayName string    // see Chunk.Fragment
	columns                 []string  // see Chunk.Columns
	position                int64     // the position of the first byte in pendingText
	nulPrefixEnd            int64     // the end of the file's leading NUL bytes; see skipLeadingNULs
	firstRecordPosition     int64     // the end of the byte order mark, the preamble and the header
	pendingText             []byte    // the start of the next record
	modifiedAt              time.Time // the file's modification time; zero for a pipe
	buffer                  *Buffer
	oversizedRecord         *processor.BadRecord // the record that is being dropped because it is too long
	droppedRecords          []SkippedInput       // the dead letters before position, until deliverRecords passes them on
}

// deliverRecords sends complete records to the buffer. The records must come from the most recent call to appendText or
// takeRemainder.
func (s *recordSplitter) deliverRecords(ctx context.Context, records []byte, from int64) error {
	if s.hasPendingMultilineRecord() {
		s.buffer.MarkHasInput(s.fragmentID)
	}
	if dropped := s.droppedRecords; len(dropped) > 0 {
		s.droppedRecords = nil
		end := dropped[len(dropped)-1].To
		if err := s.buffer.putSkipped(ctx, s.newChunk(nil, end, end), dropped...); err != nil {
			return err
		}
	}

	// A record that has arrived in one piece may be too long as well.
	for int64(len(records)) > s.format.MaxRecordBytes {
		start := s.format.BytesWithinRecordLimit(records)
		if start == len(records) {
			break
		}
		end := start + s.format.FirstRecordEnd(records[start:], true)
		if err := s.putChunk(ctx, records[:start:start], from, from+int64(start)); err != nil {
			return err
		}
		bad := s.format.NewOversizedRecord(s.displayName, from+int64(start), records[start:end])
		records = records[end:]
		from = min(from+int64(end), s.position)
		if err := s.buffer.putSkipped(ctx, s.newChunk(nil, from, from), SkippedInput{To: from, DeadLetter: bad}); err != nil {
			return err
		}
	}
	return s.putChunk(ctx, records, from, s.position)
}

// dropRecord makes a dead letter of a record that takeBytes has removed.
func (s *recordSplitter) dropRecord(bad *processor.BadRecord) {
	s.droppedRecords = append(s.droppedRecords, SkippedInput{To: s.position, DeadLetter: bad})
}

func (s *recordSplitter) putChunk(ctx context.Context, records []byte, from, to int64) error {
	if len(records) == 0 {
		return nil
	}
	return s.buffer.Put(ctx, s.newChunk(records, from, to))
}

func (s *recordSplitter) newChunk(records []byte, from, to int64) Chunk {
	return Chunk{
		Fragment:    s.fragmentID,
		DisplayName: s.displayName,
		From:        from,
		To:          to,
		Columns:     s.columns,
		Text:        records,
		ProducedAt:  time.Now(),
		WrittenAt:   s.modifiedAt,
	}
}

// appendText appends more text. It returns the records that are now complete, and their position.
func (s *recordSplitter) appendText(more []byte) (records []byte, from int64) {
	s.pendingText = append(s.pendingText, more...)
	s.skipLeadingNULs()

	// The loop repeats only if the pending text is too long for a record. That record is then skipped, and complete
	// records may follow it.
	for s.oversizedRecord == nil || s.skipOversizedRecord() {
		size := 0
		if s.skipHeader(false) {
			size, _ = s.format.CompleteRecords(s.pendingText, false)
		}
		if size > 0 || int64(len(s.pendingText)) <= s.format.MaxRecordBytes {
			return s.takeBytes(size)
		}
		s.oversizedRecord = s.format.NewOversizedRecord(s.displayName, s.position, s.pendingText)
	}
	return nil, s.position
}

// takeBytes removes the first n bytes from pendingText, and returns them with their position. The caller may keep the
// bytes.
func (s *recordSplitter) takeBytes(n int) (text []byte, from int64) {
	text = s.pendingText[:n:n]
	from = s.position
	s.position += int64(n)
	if n > 0 {
		// Copy the remaining bytes, so that pendingText doesn't keep the returned records' memory alive.
		s.pendingText = bytes.Clone(s.pendingText[n:])
	}
	return text, from
}

// skipLeadingNULs drops the NUL bytes at the start of a file. They appear when a file is truncated and its writer keeps
// its old offset. The line after them is a record, not a header.
func (s *recordSplitter) skipLeadingNULs() {
	if s.position == s.nulPrefixEnd {
		s.takeBytes(len(s.pendingText) - len(trimLeadingNULs(s.pendingText)))
		s.nulPrefixEnd = s.position
	}
}

func trimLeadingNULs(start []byte) []byte { return bytes.TrimLeft(start, "\x00") }

// skipHeader drops the preamble and the header. It returns false if they have not fully arrived yet.
func (s *recordSplitter) skipHeader(atEOF bool) bool {
	if s.position > 0 {
		return true
	}
	size, header := s.format.ScanHeader(s.pendingText, atEOF)
	text, _ := s.takeBytes(max(size, 0))
	if size > 0 && s.format.RejectsPreamble {
		s.rejectPreamble(text[:size-len(header)])
	}
	s.firstRecordPosition = s.position
	return size >= 0
}

func (s *recordSplitter) rejectPreamble(text []byte) {
	var offset int64
	for line := range bytes.Lines(text) {
		if len(bytes.TrimSpace(line)) > 0 {
			s.dropRecord(format.NewBadRecord(s.displayName, offset, line, reasonBeforeHeader))
		}
		offset += int64(len(line))
	}
}

// skipOversizedRecord discards the buffered text of an oversized record, and reports whether it has reached the
// record's end. It ignores quotes, because an unclosed quote may be why the record is too long.
func (s *recordSplitter) skipOversizedRecord() (ended bool) {
	unquoted := s.format.Dialect
	unquoted.Quote = 0
	size := unquoted.FirstRecordEnd(s.pendingText, false)
	ended = size >= 0
	if !ended {
		size = bytes.LastIndexByte(s.pendingText, s.format.Newline())
		if size < 0 || int64(len(s.pendingText)-size) > s.format.MaxRecordBytes {
			// Drop everything if there is no line break, or if the last line is itself too long. In all other cases
			// the last line is kept, because it may begin the next record.
			size = len(s.pendingText)
		}
	}
	s.takeBytes(size)
	if ended {
		s.dropRecord(s.oversizedRecord)
		s.oversizedRecord = nil
	}
	return ended
}

// hasPendingMultilineRecord reports whether the unconsumed text is a multi-line record that may already be complete.
func (s *recordSplitter) hasPendingMultilineRecord() bool {
	return s.format.RecordStartPattern != nil && bytes.HasSuffix(s.pendingText, []byte{'\n'})
}

// markIdleIfFlushed reports to the buffer that the fragment has nothing more to read, unless a multi-line record is
// still waiting.
func (s *recordSplitter) markIdleIfFlushed() {
	if !s.hasPendingMultilineRecord() {
		s.buffer.MarkIdle(s.fragmentID)
	}
}

// takeRemainder returns all remaining text as records. It is called when the input has ended or has been silent for a
// while.
func (s *recordSplitter) takeRemainder() (records []byte, from int64) {
	if s.oversizedRecord != nil {
		s.takeBytes(len(s.pendingText))
		s.dropRecord(s.oversizedRecord)
		s.oversizedRecord = nil
	}

	// If no line feed has arrived at all, the lines may end in carriage returns.
	if s.format.Format != textreader.CSV && s.position == s.firstRecordPosition {
		s.pendingText = textreader.WithLineFeeds(s.pendingText)
	}
	s.skipHeader(true)
	records, from = s.takeBytes(len(s.pendingText))
	if len(records) > 0 && records[len(records)-1] != s.format.Newline() {
		records = slices.Concat(records, []byte{s.format.Newline()})
	}
	return records, from
}
