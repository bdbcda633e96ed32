package reader

import (
	"bytes"
	"errors"
	"math"
)

var (
	errNotObject = errors.New("it is not a JSON object")
	errTooLarge  = errors.New("it is too large for its columns' types: read it with the type JSON")
)

const (
	// maxPadding limits how many NULLs one record may need for its missing fields. Without a limit, a list of
	// empty objects read as a wide STRUCT would take thousands of times as much memory as its text.
	maxPadding = 8 << 20
	// maxJSONRecord keeps the text of a batch within Arrow's 32-bit offsets.
	maxJSONRecord = math.MaxInt32 - batchBytes
)

// jsonState converts JSON records for a Decoder.
type jsonState struct {
	jsonParser
	fields *jsonObject // the columns whose Source is Field; nil if records are read as whole values
	whole  []*jsonNode // the columns whose Source is Record
	weight int         // the approximate size of the batch, in bytes
	layout jsonLayout

	ignored []Ignored // the unknown fields so far
	taken   int       // how many entries of ignored were reported with earlier batches

	// The following fields describe the current record.
	misfits     Misfits
	misfitBytes int
	lastNode    *jsonNode // the node of the last misfit
	lastWider   string
	padding     int
	scratch     []byte
	// undecided is true if an unknown field has not yet had a value that shows its type. The decoder then doesn't
	// learn a jsonLayout, because that fast path would skip the field's later values.
	undecided bool
}

// prepare builds the jsonNodes that route each part of a JSON record to its column.
func (s *jsonState) prepare(d *Decoder) {
	var fields []*jsonNode
	for _, b := range d.builders {
		switch b.column.Source {
		case Field:
			fields = append(fields, newJSONNode(b, b, b.column.Key))
		case Record:
			s.whole = append(s.whole, newJSONNode(b, b, ""))
		}
	}
	if fields != nil || s.whole == nil && !d.options.AnyValues {
		s.fields = newJSONObject(fields, d.options.Fields, d.options.Closed && !d.options.AnyValues)
		s.fields.notesUnknown = s.fields.closed && d.options.NotesUnknown
	}
}

// addJSON adds records until the batch is full, and returns how many bytes it has used.
func (d *Decoder) addJSON(block Block) (used int) {
	s := &d.json
	text := block.Text
	if s.fields == nil && s.whole == nil {
		s.prepare(d)
	}
	if d.room() == d.limit {
		s.weight = 0
		s.layout.restart()
	}
	for used < len(text) && d.room() > 0 && s.weight < batchBytes {
		rows := len(d.batch.offsets)
		s.begin(used)
		used = failed
		if len(s.layout.pieces) > 0 && s.layout.pays() {
			used = d.addMatchingLine(block)
		}
		if d.options.Documents {
			used = d.addDocument(block)
		} else if used == failed {
			used = d.addJSONLine(block)
		}
		s.weight += used - s.start + 8*s.padding + s.misfitBytes
		if used-s.start > maxJSONRecord {
			s.err = errTooLarge
		} else if s.err == nil && s.misfits != nil {
			s.err = s.misfits
		}
		if s.err != nil {
			d.dropRows(rows)
			d.reject(block, s.start, used, s.err)
		} else if s.wantsLayout() && !d.options.Documents {
			s.layout.learn(s.fields, text[s.start:used])
		}
	}
	s.text = nil
	return used
}

// wantsLayout reports whether the decoder should build a jsonLayout, the template for its fast path, from the
// current record.
func (s *jsonState) wantsLayout() bool {
	onlyFields := s.fields != nil && s.whole == nil
	return len(s.layout.pieces) == 0 && s.layout.pays() && onlyFields && !s.undecided
}

// begin starts a record at the given offset.
func (s *jsonState) begin(at int) {
	s.undecided = false
	s.start = at
	s.depth = 0
	s.err = nil
	s.misfits = nil
	s.misfitBytes = 0
	s.padding = 0
}

// dropRows truncates the batch to the given number of rows.
func (d *Decoder) dropRows(rows int) {
	d.batch.offsets = d.batch.offsets[:rows]
	for _, b := range d.builders {
		if b.column.Source == Field || b.column.Source == Record {
			b.truncate(rows)
		}
	}
}

// addJSONLine adds a row for each value of the next line, and returns the line's end.
func (d *Decoder) addJSONLine(block Block) (end int) {
	s := &d.json
	end = s.start + bytes.IndexByte(block.Text[s.start:], '\n') + 1
	if end == s.start {
		end = len(block.Text)
	}
	s.text = block.Text[:s.start+len(TrimLineEnd(block.Text[s.start:end]))]
	for at, place := skipSpace(s.text, s.start), s.start; at < len(s.text); place = at {
		at = d.addJSONRow(at, block.OffsetOf(place))
		if at == failed {
			break
		}
		at = skipSpace(s.text, at)
	}
	return end
}

// addDocument adds a row for the next value, and returns the value's end.
func (d *Decoder) addDocument(block Block) (end int) {
	s := &d.json
	s.text = block.Text
	s.start = skipSpace(block.Text, s.start)
	if s.start == len(s.text) {
		return s.start
	}
	// Cut the text off after a bare number or word, so that its error doesn't depend on the text that follows.
	if !punctuation[s.text[s.start]] {
		s.text = s.text[:s.start+jsonEnd(s.text[s.start:], true)]
	}
	end = d.addJSONRow(s.start, block.OffsetOf(s.start))
	if end == failed {
		end = s.start + jsonEnd(s.text[s.start:], true)
	}
	return end
}

// addJSONRow adds the value at offset `at` as a row, and returns the value's end.
func (d *Decoder) addJSONRow(at int, offset int64) (end int) {
	s := &d.json
	row := len(d.batch.offsets)
	d.batch.offsets = append(d.batch.offsets, offset)
	first := s.text[at]
	switch {
	case first == '{' && s.fields != nil:
		end = s.object(s.fields, at, row)
	case s.fields != nil || s.whole == nil:
		end = s.skip(at)
	}
	for _, n := range s.whole {
		if end != failed {
			end = s.value(n, at)
		}
	}
	end = s.endRecord(at, end)
	switch {
	case end == failed, first == '{', s.fields == nil:
	case first == 'n':
		return s.pad(s.fields, row, end)
	default:
		return s.fail(errNotObject)
	}
	return end
}
