// Package schema derives columns from schemas of Avro, Protobuf and JSON, and converts their values to JSON text that
// package reader reads back exactly in those columns. It also writes rows as Avro. It does no I/O, and knows
// neither Kafka nor a registry.
package schema

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/sqlname"
	workpb "github.com/millrace/millrace/internal/workv1"
)

const (
	// maxTypes limits the types in one schema. A named type counts at each use.
	maxTypes = 20_000
	// maxTypeDepth is the nesting from which a type is JSON.
	maxTypeDepth = 32
	// maxValueDepth limits the nesting of a value whose type is recursive.
	maxValueDepth = 500
	// valueColumn names the only column of a schema that is no record.
	valueColumn = "value"
)

var (
	errTooManyTypes = errors.New("it has too many fields")
	errTooDeep      = errors.New("it is nested too deeply")
	// ErrTooLong means that the text of a value exceeds the caller's limit.
	ErrTooLong = errors.New("it is too long as JSON")
)

// Source is the text of a schema, with the name under which another schema refers to it.
type Source struct{ Name, Text string }

// converter appends the JSON text of the value at the start of data, and returns the rest of data. It may stop with
// ErrTooLong when the text exceeds limit bytes, which includes the bytes that are already there.
type converter func(to, data []byte, limit int) (text, rest []byte, err error)

// Schema converts the values of one schema. It is safe for concurrent use.
type Schema struct {
	// Name is the full name of a Protobuf message type; empty in other formats.
	Name string

	columns  []*workpb.Column
	isRecord bool
	convert  converter
}

// newSchema returns the schema whose values have a type of DuckDB.
func newSchema(typ string, convert converter) *Schema {
	record := reader.ParseNested(typ)
	s := &Schema{convert: convert, isRecord: record.Kind == "STRUCT"}
	if !s.isRecord {
		record = reader.Nested{Labels: []string{valueColumn + " "}, Types: []string{typ}}
	}
	for i, typ := range record.Types {
		s.columns = append(s.columns, &workpb.Column{Name: record.Name(i), Type: legal(typ)})
	}
	return s
}

// AppendValue appends the JSON text of the value at the start of data, and returns the rest of data.
func (s *Schema) AppendValue(to, data []byte, maxBytes int) (text, rest []byte, err error) {
	limit := len(to) + maxBytes
	if text, rest, err = s.convert(to, data, limit); err == nil && len(text) > limit {
		err = ErrTooLong
	}
	return text, rest, err
}

// AppendRecord is AppendValue, but always appends an object whose fields are the schema's columns, or null.
func (s *Schema) AppendRecord(to, data []byte, maxBytes int) (text, rest []byte, err error) {
	if s.isRecord {
		return s.AppendValue(to, data, maxBytes)
	}
	text, rest, err = s.AppendValue(append(to, `{"`+valueColumn+`":`...), data, maxBytes)
	return append(text, '}'), rest, err
}

// Extend returns columns that also hold the schema's values, and whether they differ from the given ones. It adds
// columns at the end, and widens those with OfSchema. It doesn't change its argument.
func (s *Schema) Extend(columns []*workpb.Column) (_ []*workpb.Column, changed bool) {
	columns = slices.Clone(columns)
	for _, own := range s.columns {
		at := slices.IndexFunc(columns, func(c *workpb.Column) bool {
			if c.GetOfSchema() {
				return cmp.Or(c.GetMember(), c.GetName()) == own.Name
			}
			return sqlname.Equal(c.GetName(), own.Name)
		})
		if at < 0 {
			added := &workpb.Column{Name: reader.Distinct(append(format.NamesOf(columns), own.Name))[len(columns)], Type: own.Type, OfSchema: true}
			if added.Name != own.Name {
				added.Member = new(own.Name)
			}
			columns, changed = append(columns, added), true
		} else if wider := unite(columns[at].GetType(), own.Type); columns[at].GetOfSchema() && wider != columns[at].GetType() {
			columns[at] = proto.CloneOf(columns[at])
			columns[at].Type, changed = wider, true
		}
	}
	return columns, changed
}

// FieldNames returns the names of the columns that come from schemas, and of the fields in their structs.
func FieldNames(columns []*workpb.Column) (names []string) {
	var add func(name, typ string)
	add = func(name, typ string) {
		names = append(names, name)
		if n := reader.ParseNested(typ); n.Kind == "STRUCT" {
			for i, typ := range n.Types {
				add(n.Name(i), typ)
			}
		}
	}
	for _, c := range columns {
		if c.GetOfSchema() {
			add(c.GetName(), c.GetType())
		}
	}
	return names
}

// structOf returns the type of a record. It is JSON if SQL can't have such fields.
func structOf(names, types []string) string {
	n := reader.Nested{Kind: "STRUCT", Types: types}
	for _, name := range names {
		if name == "" || strings.Contains(name, "\x00") {
			return "JSON"
		}
		n.Labels = append(n.Labels, reader.FieldName(name)+" ")
	}
	if len(names) == 0 {
		return "JSON"
	}
	return n.String()
}

// legal replaces each STRUCT whose names differ only in case by JSON.
func legal(typ string) string {
	n := reader.ParseNested(typ)
	if n.Kind == "" {
		return typ
	}
	names := map[string]bool{}
	for i := range n.Types {
		n.Types[i], names[sqlname.Fold(n.Name(i))] = legal(n.Types[i]), true
	}
	if n.Kind == "STRUCT" && len(names) < len(n.Types) {
		return "JSON"
	}
	return n.String()
}
