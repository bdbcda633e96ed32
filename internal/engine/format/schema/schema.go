// Package schema derives columns from Avro, Protobuf and JSON schemas. It converts messages to JSON text, which
// package textreader then decodes into those columns without loss. It also writes rows as Avro. It does no I/O, and
// leaves Kafka and schema registries to its callers.
package schema

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// maxTypesPerSchema limits the number of types in one schema, and maxTotalFieldNameBytes limits the total size of
	// its field names. A named type counts each time it is used.
	maxTypesPerSchema, maxTotalFieldNameBytes = 20_000, 1 << 20
	// maxTypeDepth is the nesting depth at which a type is replaced by JSON.
	maxTypeDepth = 32
	// maxValueDepth limits the nesting of a value whose type is recursive.
	maxValueDepth = 500
	// scalarColumnName is the column name used when a schema describes a single value rather than a record.
	scalarColumnName = "value"
)

var (
	errSchemaTooLarge = errors.New("it has too many fields, or their names are too long")
	errValueTooDeep   = errors.New("it is nested too deeply")
	// ErrValueTooLong means that the text of a value exceeds the caller's limit.
	ErrValueTooLong = errors.New("it is too long as JSON")
)

// schemaSize counts a schema's types and name bytes while its SQL type is built. The counts are needed because a short
// schema that reuses named types can expand to a huge SQL type.
type schemaSize struct{ typeCount, fieldNameBytes int }

func (s schemaSize) isTooLarge() bool {
	return s.typeCount > maxTypesPerSchema || s.fieldNameBytes > maxTotalFieldNameBytes
}

// Reference is the text of a schema, with the name under which another schema refers to it.
type Reference struct{ Name, Text string }

// jsonConverter appends the JSON text of the value at the start of data, and returns the rest of data. It may stop
// with ErrValueTooLong when the whole buffer, including its earlier content, exceeds limit bytes.
type jsonConverter func(to, data []byte, limit int) (text, rest []byte, err error)

// Schema converts the values of one schema. It is safe for concurrent use.
type Schema struct {
	// ProtoMessageName is the full name of a Protobuf message type; empty in other formats.
	ProtoMessageName string
	// IgnoredLogicalTypes lists the Avro fields whose logical type is unknown or invalid, as in "at
	// (timestamp-seconds)". They are read as their underlying types. Strings are not listed, because they don't change
	// their meaning that way.
	IgnoredLogicalTypes []string

	columns       []*workpb.Column
	fields        []evolutionField // the top-level fields of an Avro record or a Protobuf message
	isRecord      bool
	convertToJSON jsonConverter
}

// newSchema returns a schema whose values have the given DuckDB type.
func newSchema(typ string, convert jsonConverter) *Schema {
	record := textreader.ParseNestedType(typ)
	s := &Schema{convertToJSON: convert, isRecord: record.Kind == "STRUCT"}
	if !s.isRecord {
		record = textreader.NestedType{FieldNamePrefixes: []string{scalarColumnName + " "}, ChildTypes: []string{typ}}
	}

	for i, typ := range record.ChildTypes {
		s.columns = append(s.columns, &workpb.Column{Name: record.FieldName(i), Type: replaceInvalidStructs(typ)})
	}
	return s
}

// AppendJSONValue appends the JSON text of the value at the start of data, and returns the rest of data.
func (s *Schema) AppendJSONValue(to, data []byte, maxBytes int) (text, rest []byte, err error) {
	if len(data) > maxBytes { // refuse early: decoding Protobuf takes 100 times the data's size in memory
		return to, nil, ErrValueTooLong
	}

	limit := len(to) + maxBytes
	if text, rest, err = s.convertToJSON(to, data, limit); err == nil && len(text) > limit {
		err = ErrValueTooLong
	}
	return text, rest, err
}

// AppendJSONRecord is like AppendJSONValue, but always appends either null or an object whose fields are the schema's
// columns.
func (s *Schema) AppendJSONRecord(to, data []byte, maxBytes int) (text, rest []byte, err error) {
	if s.isRecord {
		return s.AppendJSONValue(to, data, maxBytes)
	}
	text, rest, err = s.AppendJSONValue(append(to, `{"`+scalarColumnName+`":`...), data, maxBytes)
	return append(text, '}'), rest, err
}

// ExtendColumns returns a copy of columns that can also hold the schema's values, and reports whether anything changed.
// It appends missing columns, and widens existing columns that have OfSchema set.
func (s *Schema) ExtendColumns(columns []*workpb.Column) (_ []*workpb.Column, changed bool) {
	columns = slices.Clone(columns)

	// Columns from schemas match by exact name. Columns that the user has declared match regardless of case.
	indexByName := map[string]int{}
	declared := map[string]bool{}
	for i, c := range columns {
		if name := cmp.Or(c.GetMember(), c.GetName()); c.GetOfSchema() {
			indexByName[name] = i
		} else {
			declared[sqlname.FoldCase(name)] = true
		}
	}

	oldCount := len(columns)
	for _, column := range s.columns {
		if at, has := indexByName[column.Name]; has {
			if wider := unifyTypes(columns[at].GetType(), column.Type); wider != columns[at].GetType() {
				columns[at] = proto.CloneOf(columns[at])
				columns[at].Type = wider
				changed = true
			}
		} else if !declared[sqlname.FoldCase(column.Name)] {
			indexByName[column.Name] = len(columns)
			columns = append(columns, &workpb.Column{Name: column.Name, Type: column.Type, OfSchema: true})
			changed = true
		}
	}

	// SQL names ignore case, so rename a new column that collides with another. Member keeps the field's real name.
	for i, name := range textreader.DeduplicateNames(format.ColumnNames(columns))[oldCount:] {
		if added := columns[oldCount+i]; added.Name != name {
			added.Name, added.Member = name, new(added.Name)
		}
	}
	return columns, changed
}

// structSQLType returns the STRUCT type for a record's fields, or JSON if a STRUCT can't have these fields.
func structSQLType(names, types []string) string {
	n := textreader.NestedType{Kind: "STRUCT", ChildTypes: types}
	for _, name := range names {
		if name == "" || strings.Contains(name, "\x00") {
			return "JSON"
		}
		n.FieldNamePrefixes = append(n.FieldNamePrefixes, textreader.QuoteFieldNameIfNeeded(name)+" ")
	}

	if len(names) == 0 {
		return "JSON"
	}
	return n.String()
}

// replaceInvalidStructs returns typ with each invalid STRUCT replaced by JSON. A STRUCT is invalid if two of its field
// names differ only in case.
func replaceInvalidStructs(typ string) string {
	n := textreader.ParseNestedType(typ)
	if n.Kind == "" {
		return typ
	}

	names := map[string]bool{}
	for i := range n.ChildTypes {
		n.ChildTypes[i] = replaceInvalidStructs(n.ChildTypes[i])
		names[sqlname.FoldCase(n.FieldName(i))] = true
	}
	if n.Kind == "STRUCT" && len(names) < len(n.ChildTypes) {
		return "JSON"
	}
	return n.String()
}
