package textreader

import (
	"slices"
	"strings"
)

// IgnoredField is a JSON field that matches no column, and is reported because DecoderOptions.WarnUnknownFields is set.
type IgnoredField struct {
	// Path is the field's key. For a nested field, it is prefixed with the column's name and a dot.
	Path string
	// SuggestedColumn and SuggestedType are the column name and type that a job would have to declare to read the
	// field.
	SuggestedColumn, SuggestedType string
	// WasCoercedToText means that a value other than a string was read as text.
	WasCoercedToText bool
}

// maxIgnoredFields limits how many unknown fields one decoder reports. A field is not reported if its key is longer
// than maxIgnoredKeyBytes bytes.
const (
	maxIgnoredFields   = 20
	maxIgnoredKeyBytes = 256
)

// skipAndRecordUnknownField skips the value of an unknown field. It reports the field when it first sees a value that
// shows the field's type.
func (s *jsonState) skipAndRecordUnknownField(router *jsonKeyRouter, prefix *jsonKeyPrefix, at int) (end int) {
	end = s.skipValue(at)
	if end == failedOffset {
		return failedOffset
	}

	key := *prefix.unreportedUnknownKey
	if len(s.ignoredFields) == maxIgnoredFields || len(key) > maxIgnoredKeyBytes || router.reportedUnknownKeys[key] {
		prefix.unreportedUnknownKey = nil
		return end
	}

	// These values don't show a type, so wait for a later one.
	if value := string(s.text[at:end]); value == "null" || value == "[]" || value == "{}" {
		s.hasUntypedUnknownField = true
		return end
	}

	// Infer the type from this one value. For a nested field, suggest the column's type with the field added.
	columns, err := DetectJSON(true, slices.Concat([]byte(`{"v":`), s.text[at:end], []byte("}")))
	if err != nil || len(columns) != 1 {
		return end
	}
	field := IgnoredField{Path: key, SuggestedColumn: key, SuggestedType: columns[0].Type}
	if n := router.structNode; n != nil {
		wider := ParseNestedType(n.sqlType)
		wider.FieldNamePrefixes = append(wider.FieldNamePrefixes, `"`+strings.ReplaceAll(key, `"`, `""`)+`" `)
		wider.ChildTypes = append(wider.ChildTypes, field.SuggestedType)
		field = IgnoredField{
			Path:            n.column.Name + "." + key,
			SuggestedColumn: n.column.Name,
			SuggestedType:   n.rootBuilder.typeWithChildReplaced(n.columnBuilder, wider.String()),
		}
	}

	if router.reportedUnknownKeys == nil {
		router.reportedUnknownKeys = map[string]bool{}
	}
	s.ignoredFields = append(s.ignoredFields, field)
	router.reportedUnknownKeys[key] = true
	prefix.unreportedUnknownKey = nil
	return end
}

// recordCoercedToText reports that a value other than a string was read as text, at most once for each column.
func (s *jsonState) recordCoercedToText(n *jsonNode) {
	name := n.column.Name
	isReported := slices.ContainsFunc(s.ignoredFields, func(f IgnoredField) bool { return f.WasCoercedToText && f.SuggestedColumn == name })
	if !isReported && len(s.ignoredFields) < maxIgnoredFields {
		s.ignoredFields = append(s.ignoredFields, IgnoredField{
			SuggestedColumn:  name,
			SuggestedType:    n.rootBuilder.typeWithChildReplaced(n.columnBuilder, "JSON"),
			WasCoercedToText: true,
		})
	}
}

// takeIgnoredFields returns the unknown fields that were found since the previous call of takeIgnoredFields.
func (s *jsonState) takeIgnoredFields() (fields []IgnoredField) {
	fields = s.ignoredFields[s.reportedIgnoredCount:]
	s.reportedIgnoredCount = len(s.ignoredFields)
	return fields
}
