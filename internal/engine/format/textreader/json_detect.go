package textreader

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"math"
	"strings"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// DetectJSON finds the columns of JSON files from their first bytes. The columns are the fields of
// the objects. If there are no fields, the only column is "json", and its Source is SourceRecord.
//
// Malformed records are ignored. If some lines hold objects, lines with other values are ignored too.
// If all records are malformed, the error describes the first one.
func DetectJSON(isMultiline bool, samples ...[]byte) ([]Column, error) {
	var d jsonDetector
	for _, text := range samples {
		if !isMultiline {
			for line := range bytes.Lines(text) {
				d.addRecord(TrimLineEnd(line))
			}
			continue
		}

		// Use the text even after an error, because a sample may end in the middle of an array.
		text, err := io.ReadAll(unwrapTopLevelArrays(bytes.NewReader(text), math.MaxInt64))
		for len(text) > 0 {
			end := jsonValueEnd(text, true)
			d.addRecord(text[skipSpace(text, 0):end])
			text = text[end:]
		}
		d.firstErr = cmp.Or(d.firstErr, err)
	}

	// Ignore the other lines if some hold objects, and the errors if some record is valid.
	if !isMultiline && d.rootShape.kinds&jsonKindObject != 0 {
		d.rootShape.kinds = jsonKindObject
	}
	if d.hasValidRecord {
		d.firstErr = nil
	}
	return d.rootShape.inferColumns(), d.firstErr
}

// jsonDetector infers the fields and types of JSON records.
type jsonDetector struct {
	jsonParser
	rootShape      jsonShape
	hasValidRecord bool // at least one record was well-formed
	firstErr       error
	scratch        []byte
}

// addRecord adds the values of a line or a document. If any of the values is malformed, it adds none.
func (d *jsonDetector) addRecord(record []byte) {
	d.jsonParser = jsonParser{text: record}
	// Validate the whole record first, because additions to a shape can't be undone.
	for at := skipSpace(record, 0); at < len(record); at = skipSpace(record, at) {
		at = d.checkValueTerminated(at, d.skipValue(at))
		if at == failedOffset {
			d.firstErr = cmp.Or(d.firstErr, d.err)
			return
		}
	}

	for at := skipSpace(record, 0); at < len(record); at = skipSpace(record, at) {
		at = d.addValue(&d.rootShape, at)
		d.hasValidRecord = true
	}
}

// addValue adds the well-formed value at offset `at` to a shape, and returns the value's end.
func (d *jsonDetector) addValue(s *jsonShape, at int) (end int) {
	switch c := d.text[at]; {
	case d.depth > maxTypeDepth+1: // skip the value, because detected types are never nested this deeply
		return d.skipValue(at)
	case c == '{':
		return d.addObject(s, at)
	case c == '[':
		s.kinds |= jsonKindArray
		return d.visitElements(at, func(at int) int { return d.addValue(s.ensureElementShape(), at) })
	case c == '"':
		end, escaped := d.skipString(at)
		text := d.text[at+1 : end-1]
		// Skip the unescaping once the strings can be nothing but text.
		if escaped && !s.hasRealText() {
			d.scratch, _ = unescapeJSON(d.scratch[:0], text, false)
			text = d.scratch
		}
		s.addString(text)
		return end
	}

	end = d.skipValue(at)
	switch d.text[at] {
	case 'n': // null says nothing about the type
	case 't', 'f':
		s.kinds |= jsonKindBoolean
	default:
		s.kinds |= jsonKindNumber
		s.numberGuess.rules = &jsonNumberRules
		s.numberGuess.addValue(d.text[at:end])
	}
	return end
}

// addObject adds an object to a shape. It ignores keys that would make the record bad when it is read.
func (d *jsonDetector) addObject(s *jsonShape, at int) int {
	s.kinds |= jsonKindObject
	s.objectCount++
	next := 0 // the index of the field that probably comes next
	return d.visitMembers(at, func(key []byte, at int) int {
		if next >= len(s.fields) || s.fields[next].key != string(key) || s.fields[next].keyHasBackslash {
			var ok bool
			d.scratch, ok = unescapeJSON(d.scratch[:0], key, false)
			if !ok || !utf8.Valid(d.scratch) {
				return d.skipValue(at)
			}
			next = s.findOrAddField(unsafeString(d.scratch))
		}

		f := s.fields[next]
		next++
		if f.lastSeenInObject == s.objectCount { // a duplicate key
			return d.skipValue(at)
		}
		f.lastSeenInObject = s.objectCount
		f.occurrenceCount++
		return d.addValue(&f.jsonShape, at)
	})
}

// inferColumns returns the columns for records of this shape.
func (s *jsonShape) inferColumns() []Column {
	if s.kinds != jsonKindObject || s.valueShapeIfMap() != nil {
		return []Column{s.inferColumn(Column{Name: "json", Source: SourceRecord})}
	}
	// SQL names ignore case. If several keys differ only in case, the first of them keeps its name, and the others
	// get a numeric suffix.
	taken := map[string]*jsonFieldShape{}
	for _, f := range s.fields {
		if name := sqlname.FoldCase(f.key); taken[name] == nil && isUsableSQLName(f.key) {
			taken[name] = f
		}
	}

	columns := make([]Column, len(s.fields))
	suffixes := map[string]int{}
	for i, f := range s.fields {
		base := f.key
		if !isUsableSQLName(base) {
			base = fmt.Sprint("C", i)
		}
		name := base
		// Increase the suffix until the name is free, or is reserved for this field.
		for key := sqlname.FoldCase(base); cmp.Or(taken[sqlname.FoldCase(name)], f) != f; {
			suffixes[key]++
			name = fmt.Sprint(base, "_", suffixes[key])
		}
		taken[sqlname.FoldCase(name)] = f
		columns[i] = f.inferColumn(Column{Name: name, SourceKey: f.key})
	}
	return columns
}

// isUsableSQLName reports whether a key can be used as a name in SQL.
func isUsableSQLName(key string) bool { return key != "" && !strings.Contains(key, "\x00") }
