package reader

import (
	"slices"
	"strings"
)

// Ignored is a JSON field that matches no column, and is reported because Options.NotesUnknown is set.
type Ignored struct {
	// Path is the field's key. For a nested field, it is prefixed with the column's name and a dot.
	Path string
	// Column and Type are the column name and type that a job would have to declare to read the field.
	Column, Type string
	// AsText means that a value other than a string was read as text.
	AsText bool
}

// maxIgnored limits how many unknown fields one decoder reports. A field is not reported if its key is longer than
// maxIgnoredKey bytes.
const (
	maxIgnored    = 20
	maxIgnoredKey = 256
)

// skipUnknown skips the value of an unknown field. It reports the field when it first sees a value that shows the
// field's type.
func (s *jsonState) skipUnknown(o *jsonObject, step *jsonStep, at int) (end int) {
	end = s.skip(at)
	if end == failed {
		return failed
	}
	key := *step.unknown
	if len(s.ignored) == maxIgnored || len(key) > maxIgnoredKey || o.reported[key] {
		step.unknown = nil
		return end
	}
	if value := string(s.text[at:end]); value == "null" || value == "[]" || value == "{}" {
		s.undecided = true
		return end
	}
	columns, err := DetectJSON(true, slices.Concat([]byte(`{"v":`), s.text[at:end], []byte("}")))
	if err != nil || len(columns) != 1 {
		return end
	}
	field := Ignored{Path: key, Column: key, Type: columns[0].Type}
	if n := o.parent; n != nil {
		wider := ParseNested(n.typ)
		wider.Labels = append(wider.Labels, `"`+strings.ReplaceAll(key, `"`, `""`)+`" `)
		wider.Types = append(wider.Types, field.Type)
		field = Ignored{Path: n.column.Name + "." + key, Column: n.column.Name, Type: n.root.typeWith(n.builder, wider.String())}
	}
	if o.reported == nil {
		o.reported = map[string]bool{}
	}
	s.ignored = append(s.ignored, field)
	o.reported[key] = true
	step.unknown = nil
	return end
}

// noteAsText reports a value that Ignored.AsText describes, once for each column.
func (s *jsonState) noteAsText(n *jsonNode) {
	name := n.column.Name
	isReported := slices.ContainsFunc(s.ignored, func(f Ignored) bool { return f.AsText && f.Column == name })
	if !isReported && len(s.ignored) < maxIgnored {
		s.ignored = append(s.ignored, Ignored{Column: name, Type: n.root.typeWith(n.builder, "JSON"), AsText: true})
	}
}

// takeIgnored returns the unknown fields that were found since the previous call of takeIgnored.
func (s *jsonState) takeIgnored() (fields []Ignored) {
	fields = s.ignored[s.taken:]
	s.taken = len(s.ignored)
	return fields
}
