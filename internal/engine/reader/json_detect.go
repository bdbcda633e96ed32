package reader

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
// the objects. If there are no fields, the only column is "json", and its Source is Record.
//
// Malformed records are ignored. If some lines hold objects, lines with other values are ignored too.
// If all records are malformed, the error describes the first one.
func DetectJSON(documents bool, samples ...[]byte) ([]Column, error) {
	var d jsonDetector
	for _, text := range samples {
		text = bytes.TrimPrefix(text, []byte(BOM))
		if !documents {
			for line := range bytes.Lines(text) {
				d.addRecord(TrimLineEnd(line))
			}
			continue
		}
		// Use the text even after an error, because a sample may end in the middle of an array.
		text, err := io.ReadAll(unwrapArrays(bytes.NewReader(text), math.MaxInt64))
		for len(text) > 0 {
			end := jsonEnd(text, true)
			d.addRecord(text[skipSpace(text, 0):end])
			text = text[end:]
		}
		d.firstErr = cmp.Or(d.firstErr, err)
	}
	if !documents && d.root.kinds&isObject != 0 {
		d.root.kinds = isObject
	}
	if d.good {
		d.firstErr = nil
	}
	return d.root.columns(), d.firstErr
}

// jsonDetector infers the fields and types of JSON records.
type jsonDetector struct {
	jsonParser
	root     jsonShape
	good     bool // at least one record was well-formed
	firstErr error
	scratch  []byte
}

// addRecord adds the values of a line or a document. If any of the values is malformed, it adds none.
func (d *jsonDetector) addRecord(record []byte) {
	d.jsonParser = jsonParser{text: record}
	for at := skipSpace(record, 0); at < len(record); at = skipSpace(record, at) {
		at = d.endRecord(at, d.skip(at))
		if at == failed {
			d.firstErr = cmp.Or(d.firstErr, d.err)
			return
		}
	}
	for at := skipSpace(record, 0); at < len(record); at = skipSpace(record, at) {
		at = d.add(&d.root, at)
		d.good = true
	}
}

// add adds the well-formed value at offset `at` to a shape, and returns the value's end.
func (d *jsonDetector) add(s *jsonShape, at int) (end int) {
	switch c := d.text[at]; {
	case d.depth > maxTypeDepth+1: // skip the value, because detected types are never nested this deeply
		return d.skip(at)
	case c == '{':
		return d.addObject(s, at)
	case c == '[':
		s.kinds |= isArray
		return d.elements(at, func(at int) int { return d.add(s.elements(), at) })
	case c == '"':
		end, escaped := d.skipString(at)
		text := d.text[at+1 : end-1]
		if escaped && !(s.times.isText() && s.notUUID) {
			d.scratch, _ = unescapeJSON(d.scratch[:0], text, false)
			text = d.scratch
		}
		s.addString(text)
		return end
	}
	end = d.skip(at)
	switch d.text[at] {
	case 'n':
	case 't', 'f':
		s.kinds |= isBoolean
	default:
		s.kinds |= isNumber
		s.numbers.rules = &numberRules
		s.numbers.add(d.text[at:end])
	}
	return end
}

// addObject adds an object to a shape. It ignores keys that would make the record bad when it is read.
func (d *jsonDetector) addObject(s *jsonShape, at int) int {
	s.kinds |= isObject
	s.objects++
	next := 0 // the index of the field that probably comes next
	return d.members(at, func(key []byte, at int) int {
		if next >= len(s.fields) || s.fields[next].key != string(key) || s.fields[next].backslash {
			var ok bool
			d.scratch, ok = unescapeJSON(d.scratch[:0], key, false)
			if !ok || !utf8.Valid(d.scratch) {
				return d.skip(at)
			}
			next = s.field(asString(d.scratch))
		}
		f := s.fields[next]
		next++
		if f.lastObject == s.objects {
			return d.skip(at)
		}
		f.lastObject = s.objects
		f.count++
		return d.add(&f.jsonShape, at)
	})
}

// columns returns the columns for records of this shape.
func (s *jsonShape) columns() []Column {
	if s.kinds != isObject || s.mapValues() != nil {
		return []Column{s.column(Column{Name: "json", Source: Record})}
	}
	// SQL names ignore case. If several keys differ only in case, the first of them keeps its name, and the others
	// get a numeric suffix.
	taken := map[string]*shapeField{}
	for _, f := range s.fields {
		if name := sqlname.Fold(f.key); taken[name] == nil && isName(f.key) {
			taken[name] = f
		}
	}
	columns := make([]Column, len(s.fields))
	suffixes := map[string]int{}
	for i, f := range s.fields {
		base := f.key
		if !isName(base) {
			base = fmt.Sprint("C", i)
		}
		name := base
		for key := sqlname.Fold(base); cmp.Or(taken[sqlname.Fold(name)], f) != f; {
			suffixes[key]++
			name = fmt.Sprint(base, "_", suffixes[key])
		}
		taken[sqlname.Fold(name)], columns[i] = f, f.column(Column{Name: name, Key: f.key})
	}
	return columns
}

// isName reports whether a key can be used as a name in SQL.
func isName(key string) bool { return key != "" && !strings.Contains(key, "\x00") }
