package textreader

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
)

// Column types are passed around as DuckDB's type names, such as "STRUCT(a BIGINT, b VARCHAR[])". This file takes these
// names apart, and maps them to Arrow types. Where Arrow has no equivalent of a DuckDB type, the Arrow field carries a
// type tag: an entry in its metadata that names the DuckDB type.

// typeTagKey is the Arrow metadata key under which a field records its DuckDB type. See NewTypeTag.
const typeTagKey = "millrace.type"

// NewTypeTag returns the metadata for an Arrow field whose values have a DuckDB type that Arrow lacks.
func NewTypeTag(typ string) arrow.Metadata {
	return arrow.NewMetadata([]string{typeTagKey}, []string{typ})
}

// FieldTypeTag returns the DuckDB type that NewTypeTag has recorded in a field's metadata, or "" if there is none.
func FieldTypeTag(f arrow.Field) string {
	typ, _ := f.Metadata.GetValue(typeTagKey)
	return typ
}

// JSONTypeTag marks strings that are JSON, and HugeIntTypeTag marks decimals that are 128-bit integers.
var JSONTypeTag, HugeIntTypeTag = NewTypeTag("JSON"), NewTypeTag("HUGEINT")

// TimestampTZ is DuckDB's name for timestamps with a time zone.
const TimestampTZ = "TIMESTAMP WITH TIME ZONE"

// arrowTypesBySQLName are the Arrow types of DuckDB's simple types.
var arrowTypesBySQLName = map[string]arrow.DataType{
	"BOOLEAN": arrow.FixedWidthTypes.Boolean,
	"TINYINT": arrow.PrimitiveTypes.Int8, "SMALLINT": arrow.PrimitiveTypes.Int16,
	"INTEGER": arrow.PrimitiveTypes.Int32, "BIGINT": arrow.PrimitiveTypes.Int64,
	"UTINYINT": arrow.PrimitiveTypes.Uint8, "USMALLINT": arrow.PrimitiveTypes.Uint16,
	"UINTEGER": arrow.PrimitiveTypes.Uint32, "UBIGINT": arrow.PrimitiveTypes.Uint64,
	"HUGEINT": &arrow.Decimal128Type{Precision: 38},
	"FLOAT":   arrow.PrimitiveTypes.Float32, "DOUBLE": arrow.PrimitiveTypes.Float64,
	"BLOB": arrow.BinaryTypes.Binary, "GEOMETRY": arrow.BinaryTypes.Binary,
	"DATE": arrow.FixedWidthTypes.Date32, "INTERVAL": arrow.FixedWidthTypes.MonthDayNanoInterval,
	"TIME": arrow.FixedWidthTypes.Time64us, "TIME_NS": arrow.FixedWidthTypes.Time64ns,
	"TIMESTAMP": &arrow.TimestampType{Unit: arrow.Microsecond}, "TIMESTAMP_S": &arrow.TimestampType{Unit: arrow.Second},
	"TIMESTAMP_MS": &arrow.TimestampType{Unit: arrow.Millisecond}, "TIMESTAMP_NS": &arrow.TimestampType{Unit: arrow.Nanosecond},
	TimestampTZ: &arrow.TimestampType{Unit: arrow.Microsecond, TimeZone: "UTC"}, `"NULL"`: arrow.Null,
}

// ToArrowType returns the Arrow type for the name of a DuckDB type. It returns the string type if Arrow has no
// equivalent.
func ToArrowType(name string) arrow.DataType {
	name = strings.TrimSpace(name)
	if t, ok := arrowTypesBySQLName[name]; ok {
		return t
	}

	switch n := ParseNestedType(name); {
	case n.Kind == "LIST":
		if size, err := strconv.ParseInt(n.FixedListSize, 10, 32); err == nil && size > 0 {
			return arrow.FixedSizeListOfField(int32(size), arrow.Field{Type: ToArrowType(n.ChildTypes[0]), Nullable: true})
		}
		return arrow.ListOfField(arrow.Field{Name: "l", Type: ToArrowType(n.ChildTypes[0]), Nullable: true})
	case n.Kind == "STRUCT":
		fields := make([]arrow.Field, len(n.ChildTypes))
		for i, t := range n.ChildTypes {
			fields[i] = arrow.Field{Name: n.FieldName(i), Type: ToArrowType(t), Nullable: true}
		}
		return arrow.StructOf(fields...)
	case n.Kind == "MAP" && len(n.ChildTypes) == 2:
		return arrow.MapOf(ToArrowType(n.ChildTypes[0]), ToArrowType(n.ChildTypes[1]))
	case strings.HasPrefix(name, "GEOMETRY("): // a GEOMETRY type that names its coordinate system
		return arrowTypesBySQLName["GEOMETRY"]
	}

	var precision, scale int32
	n, _ := fmt.Sscanf(name, "DECIMAL(%d,%d)", &precision, &scale)
	if n == 2 && 0 <= scale && scale <= precision && 1 <= precision && precision <= 38 {
		return &arrow.Decimal128Type{Precision: precision, Scale: scale}
	}
	return arrow.BinaryTypes.String
}

// NestedType is the name of a nested type, split into its parts.
type NestedType struct {
	// Kind is LIST, MAP or STRUCT. It is empty for other types and for malformed names.
	Kind string
	// FixedListSize is the text between a list's brackets.
	FixedListSize string
	// ChildTypes holds the type name of each child, and FieldNamePrefixes holds the text before that name. In a STRUCT,
	// the prefix is the field's name and a space; in other types it is empty.
	FieldNamePrefixes, ChildTypes []string
}

// TransformLeafTypes returns the type name t with the function `change` applied to each leaf type, that is, each type
// that is not a list, struct or map. An unnamed struct field stays unnamed, so a type with such a field can't be used
// in a cast.
func TransformLeafTypes(t string, change func(string) string) string {
	n := ParseNestedType(t)
	if n.Kind == "" {
		return change(t)
	}
	for i, part := range n.ChildTypes {
		n.ChildTypes[i] = TransformLeafTypes(part, change)
	}
	return n.String()
}

// ParseNestedType splits a type such as BIGINT[3], MAP(VARCHAR, DATE) or STRUCT(a BIGINT).
func ParseNestedType(name string) NestedType {
	if open := strings.LastIndexByte(name, '['); open > 0 && strings.HasSuffix(name, "]") {
		return NestedType{"LIST", name[open+1 : len(name)-1], []string{""}, []string{name[:open]}}
	}

	kind, inner, _ := strings.Cut(strings.TrimSuffix(name, ")"), "(")
	types, ok := SplitTypeList(inner)
	if !ok || kind != "MAP" && kind != "STRUCT" {
		return NestedType{}
	}

	prefixes := make([]string, len(types))
	for i, part := range types {
		if kind == "STRUCT" {
			_, t := CutFieldName(part)
			types[i] = strings.TrimSpace(t)
			prefixes[i] = strings.TrimSuffix(part, types[i])
		}
	}
	return NestedType{Kind: kind, FieldNamePrefixes: prefixes, ChildTypes: types}
}

// FieldName returns the name of a STRUCT's field, without quotes.
func (n NestedType) FieldName(field int) string {
	name, _ := CutFieldName(n.FieldNamePrefixes[field])
	return name
}

// String returns the full type name, and is the reverse of ParseNestedType.
func (n NestedType) String() string {
	parts := make([]string, len(n.ChildTypes))
	for i, t := range n.ChildTypes {
		parts[i] = n.FieldNamePrefixes[i] + t
	}
	if n.Kind == "LIST" {
		return parts[0] + "[" + n.FixedListSize + "]"
	}
	return n.Kind + "(" + strings.Join(parts, ", ") + ")"
}

// SplitTypeList splits a comma-separated list of types, in which each type may be preceded by a name. It ignores
// commas inside quotes and parentheses. It returns false if the quotes or parentheses are unbalanced.
func SplitTypeList(list string) ([]string, bool) {
	var parts []string
	depth := 0
	from := 0
	openQuote := byte(0)

	for i := range len(list) {
		switch c := list[i]; {
		case openQuote != 0:
			if c == openQuote {
				// A doubled quote needs no special case: its first half closes the quotes, and its second half
				// reopens them.
				openQuote = 0
			}
		case c == '"' || c == '\'':
			openQuote = c
		case c == '(':
			depth++
		case c == ')':
			depth--
			if depth < 0 {
				return nil, false
			}
		case c == ',' && depth == 0:
			parts = append(parts, strings.TrimSpace(list[from:i]))
			from = i + 1
		}
	}
	return append(parts, strings.TrimSpace(list[from:])), depth == 0 && openQuote == 0
}

// CutFieldName splits a STRUCT's field into its name, which may be quoted, and its type.
func CutFieldName(field string) (name, t string) {
	if !strings.HasPrefix(field, `"`) {
		name, t, _ = strings.Cut(field, " ")
		// The first word is part of a type, so the field has no name. Don't split it, because the space may be
		// inside the type.
		if strings.Contains(name, "(") {
			return field, ""
		}
		return name, t
	}

	// Find the closing quote, skipping doubled quotes.
	end := 1
	for end < len(field) && (field[end] != '"' || strings.HasPrefix(field[end:], `""`)) {
		if field[end] == '"' {
			end++
		}
		end++
	}
	return strings.ReplaceAll(field[1:min(end, len(field))], `""`, `"`), field[min(end+1, len(field)):]
}
