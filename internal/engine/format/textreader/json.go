package textreader

import (
	"bytes"
	"errors"
	"math"
)

// This file decodes JSON records. There is no intermediate tree: the parser appends each value directly to its column's
// builder, and truncateBatch rolls the builders back if the record turns out to be bad.
//
// Each line is first matched against a jsonLineTemplate, which is learned from an earlier line. If it doesn't match,
// the full parser reads it. A syntax error stops the record at once and sets jsonState.err, whereas type mismatches are
// collected so that all of them can be reported together.

var (
	errNotObject      = errors.New("it is not a JSON object")
	errRecordTooLarge = errors.New("it is too large for its columns' types: read it with the type JSON")
)

const (
	// maxNullPaddingPerRecord limits how many NULLs one record may need for its missing fields. Without a limit, a list
	// of empty objects read as a wide STRUCT would take thousands of times as much memory as its text.
	maxNullPaddingPerRecord = 8 << 20
	// maxJSONRecordBytes keeps the text of a batch within Arrow's 32-bit offsets.
	maxJSONRecordBytes = math.MaxInt32 - targetBatchBytes
)

// jsonState converts JSON records for a Decoder.
type jsonState struct {
	jsonParser
	rootObject          *jsonKeyRouter // the columns whose Source is SourceField; nil if records are read as whole values
	wholeRecordNodes    []*jsonNode    // the columns whose Source is SourceRecord
	estimatedBatchBytes int            // the approximate size of the batch, in bytes
	lineTemplate        jsonLineTemplate

	// The following fields describe the current record.
	mismatches       TypeMismatches
	mismatchBytes    int
	lastMismatchNode *jsonNode // the node of the last mismatch
	lastWiderType    string
	paddedNullCount  int
	scratch          []byte
	// hasUnknownNullField is true if a stream's record has an unknown field that is null. The decoder then doesn't learn
	// a jsonLineTemplate, because that fast path would skip the field's later values.
	hasUnknownNullField bool
}

// buildNodes builds the jsonNodes that route each part of a JSON record to its column.
func (s *jsonState) buildNodes(d *Decoder) {
	var fields []*jsonNode
	for _, b := range d.builders {
		switch b.column.Source {
		case SourceField:
			fields = append(fields, newJSONNode(b, b, b.column.SourceKey))
		case SourceRecord:
			s.wholeRecordNodes = append(s.wholeRecordNodes, newJSONNode(b, b, ""))
		}
	}

	// Records must be objects if a column reads a field, or if no column or option allows other values.
	if fields != nil || s.wholeRecordNodes == nil && !d.options.AllowNonObjects {
		s.rootObject = newJSONKeyRouter(fields, d.options.FieldNames, d.options.RejectUnknownFields && !d.options.AllowNonObjects)
		s.rootObject.allowsUnknownNulls = d.options.IsStream
	}
}

// addJSON adds records until the batch is full, and returns how many bytes it has used.
func (d *Decoder) addJSON(block Block) (used int) {
	s := &d.json
	text := block.Text
	if s.rootObject == nil && s.wholeRecordNodes == nil {
		s.buildNodes(d)
	}
	// An empty batch means that TakeBatch was called since the last block.
	if d.remainingRecordCapacity() == d.maxBatchRecords {
		s.estimatedBatchBytes = 0
		s.lineTemplate.resetForNewBatch()
	}

	for used < len(text) && d.remainingRecordCapacity() > 0 && s.estimatedBatchBytes < targetBatchBytes {
		rows := len(d.batch.rowOffsets)
		s.beginRecord(used)

		// Try the template, and fall back to the full parser. Each attempt returns the end of the record.
		used = failedOffset
		if len(s.lineTemplate.segments) > 0 && s.lineTemplate.hasGoodMatchRate() {
			used = d.tryAddTemplateLine(block)
		}
		if d.options.MultilineJSON {
			used = d.addMultilineJSONValue(block)
		} else if used == failedOffset {
			used = d.addJSONLine(block)
		}

		// Keep the record, or roll it back and report it.
		s.estimatedBatchBytes += used - s.recordStart + 8*s.paddedNullCount + s.mismatchBytes
		if used-s.recordStart > maxJSONRecordBytes {
			s.err = errRecordTooLarge
		} else if s.err == nil && s.mismatches != nil {
			s.err = s.mismatches
		}
		if s.err != nil {
			d.truncateBatch(rows)
			d.rejectRecord(block, s.recordStart, used, s.err)
		} else if s.shouldLearnTemplate() && !d.options.MultilineJSON {
			s.lineTemplate.learnFromLine(s.rootObject, text[s.recordStart:used])
		}
	}
	s.text = nil
	return used
}

// shouldLearnTemplate reports whether the decoder should build a jsonLineTemplate, the template for its fast path, from
// the current record.
func (s *jsonState) shouldLearnTemplate() bool {
	onlyFields := s.rootObject != nil && s.wholeRecordNodes == nil
	return len(s.lineTemplate.segments) == 0 && s.lineTemplate.hasGoodMatchRate() && onlyFields && !s.hasUnknownNullField
}

// beginRecord starts a record at the given offset.
func (s *jsonState) beginRecord(at int) {
	s.hasUnknownNullField = false
	s.recordStart = at
	s.depth = 0
	s.err = nil
	s.mismatches = nil
	s.mismatchBytes = 0
	s.paddedNullCount = 0
}

// truncateBatch truncates the batch to the given number of rows.
func (d *Decoder) truncateBatch(rows int) {
	d.batch.rowOffsets = d.batch.rowOffsets[:rows]
	for _, b := range d.builders {
		if b.column.Source == SourceField || b.column.Source == SourceRecord {
			b.truncate(rows)
		}
	}
}

// addJSONLine adds a row for each value of the next line, and returns the line's end.
func (d *Decoder) addJSONLine(block Block) (end int) {
	s := &d.json
	end = s.recordStart + bytes.IndexByte(block.Text[s.recordStart:], '\n') + 1
	if end == s.recordStart {
		end = len(block.Text)
	}
	s.text = block.Text[:s.recordStart+len(TrimLineEnd(block.Text[s.recordStart:end]))]

	for at, rowStart := skipSpace(s.text, s.recordStart), s.recordStart; at < len(s.text); rowStart = at {
		at = d.addJSONRow(at, block.FileOffset(rowStart))
		if at == failedOffset {
			break
		}
		at = skipSpace(s.text, at)
	}
	return end
}

// addMultilineJSONValue adds a row for the next value, and returns the value's end.
func (d *Decoder) addMultilineJSONValue(block Block) (end int) {
	s := &d.json
	s.text = block.Text

	s.recordStart = skipSpace(block.Text, s.recordStart)
	if s.recordStart == len(s.text) {
		return s.recordStart
	}
	// Cut the text off after a bare number or word, so that its error doesn't depend on the text that follows.
	if !isJSONPunctuation[s.text[s.recordStart]] {
		s.text = s.text[:s.recordStart+jsonValueEnd(s.text[s.recordStart:], true)]
	}

	end = d.addJSONRow(s.recordStart, block.FileOffset(s.recordStart))
	if end == failedOffset {
		end = s.recordStart + jsonValueEnd(s.text[s.recordStart:], true)
	}
	return end
}

// addJSONRow adds the value at offset `at` as a row, and returns the value's end.
func (d *Decoder) addJSONRow(at int, offset int64) (end int) {
	s := &d.json
	row := len(d.batch.rowOffsets)
	d.batch.rowOffsets = append(d.batch.rowOffsets, offset)

	// Parse the value once for the field columns, and once more for each column that holds the whole record.
	first := s.text[at]
	switch {
	case first == '{' && s.rootObject != nil:
		end = s.appendObject(s.rootObject, at, row)
	case s.rootObject != nil || s.wholeRecordNodes == nil:
		end = s.skipValue(at)
	}
	for _, n := range s.wholeRecordNodes {
		if end != failedOffset {
			end = s.appendValue(n, at)
		}
	}

	end = s.checkValueTerminated(at, end)
	switch {
	case end == failedOffset, first == '{', s.rootObject == nil:
	case first == 'n': // a null record has NULL in every column
		return s.padMissingFields(s.rootObject, row, end)
	default:
		return s.fail(errNotObject)
	}
	return end
}
