package reader

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
)

// markKey is the Arrow metadata key under which a field records its DuckDB type. See Mark.
const markKey = "millrace.type"

// Mark returns the metadata for an Arrow field whose values have a DuckDB type that Arrow lacks.
func Mark(typ string) arrow.Metadata { return arrow.NewMetadata([]string{markKey}, []string{typ}) }

// MarkOf returns the DuckDB type that Mark has recorded in a field's metadata, or "" if there is none.
func MarkOf(f arrow.Field) string {
	typ, _ := f.Metadata.GetValue(markKey)
	return typ
}

// JSONText marks strings that are JSON, and HugeInt marks decimals that are 128-bit integers.
var JSONText, HugeInt = Mark("JSON"), Mark("HUGEINT")

// TimestampTZ is DuckDB's name for timestamps with a time zone.
const TimestampTZ = "TIMESTAMP WITH TIME ZONE"

// arrowTypes are the Arrow types of DuckDB's simple types.
var arrowTypes = map[string]arrow.DataType{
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

// TypeOf returns the Arrow type for the name of a DuckDB type. It returns the string type if Arrow has no
// equivalent.
func TypeOf(name string) arrow.DataType {
	name = strings.TrimSpace(name)
	if t, ok := arrowTypes[name]; ok {
		return t
	}
	switch n := ParseNested(name); {
	case n.Kind == "LIST":
		if size, err := strconv.ParseInt(n.Size, 10, 32); err == nil && size > 0 {
			return arrow.FixedSizeListOfField(int32(size), arrow.Field{Type: TypeOf(n.Types[0]), Nullable: true})
		}
		return arrow.ListOfField(arrow.Field{Name: "l", Type: TypeOf(n.Types[0]), Nullable: true})
	case n.Kind == "STRUCT":
		fields := make([]arrow.Field, len(n.Types))
		for i, t := range n.Types {
			fields[i] = arrow.Field{Name: n.Name(i), Type: TypeOf(t), Nullable: true}
		}
		return arrow.StructOf(fields...)
	case n.Kind == "MAP" && len(n.Types) == 2:
		return arrow.MapOf(TypeOf(n.Types[0]), TypeOf(n.Types[1]))
	case strings.HasPrefix(name, "GEOMETRY("): // a GEOMETRY type that names its coordinate system
		return arrowTypes["GEOMETRY"]
	}
	var precision, scale int32
	if n, _ := fmt.Sscanf(name, "DECIMAL(%d,%d)", &precision, &scale); n == 2 && 0 <= scale && scale <= precision && 1 <= precision && precision <= 38 {
		return &arrow.Decimal128Type{Precision: precision, Scale: scale}
	}
	return arrow.BinaryTypes.String
}

// Nested is the name of a nested type, split into its parts.
type Nested struct {
	// Kind is LIST, MAP or STRUCT. It is empty for other types and for malformed names.
	Kind string
	// Size is the text between a list's brackets.
	Size string
	// Labels and Types describe the parts. Types holds each part's type name, and Labels holds the text before
	// that name. In a STRUCT, a label is the field's name and a space.
	Labels, Types []string
}

// MapType returns the type name t with the function `change` applied to each leaf type, that is, each type that is
// not a list, struct or map. An unnamed struct field stays unnamed, so a type with such a field can't be used in a
// cast.
func MapType(t string, change func(string) string) string {
	n := ParseNested(t)
	if n.Kind == "" {
		return change(t)
	}
	for i, part := range n.Types {
		n.Types[i] = MapType(part, change)
	}
	return n.String()
}

// ParseNested splits a type such as BIGINT[3], MAP(VARCHAR, DATE) or STRUCT(a BIGINT).
func ParseNested(name string) Nested {
	if open := strings.LastIndexByte(name, '['); open > 0 && strings.HasSuffix(name, "]") {
		return Nested{"LIST", name[open+1 : len(name)-1], []string{""}, []string{name[:open]}}
	}
	kind, inner, _ := strings.Cut(strings.TrimSuffix(name, ")"), "(")
	types, ok := SplitTypes(inner)
	if !ok || kind != "MAP" && kind != "STRUCT" {
		return Nested{}
	}
	labels := make([]string, len(types))
	for i, part := range types {
		if kind == "STRUCT" {
			_, t := CutName(part)
			types[i] = strings.TrimSpace(t)
			labels[i] = strings.TrimSuffix(part, types[i])
		}
	}
	return Nested{Kind: kind, Labels: labels, Types: types}
}

// Name returns the name of a STRUCT's field, without quotes.
func (n Nested) Name(field int) string {
	name, _ := CutName(n.Labels[field])
	return name
}

// String returns the full type name, and is the reverse of ParseNested.
func (n Nested) String() string {
	parts := make([]string, len(n.Types))
	for i, t := range n.Types {
		parts[i] = n.Labels[i] + t
	}
	if n.Kind == "LIST" {
		return parts[0] + "[" + n.Size + "]"
	}
	return n.Kind + "(" + strings.Join(parts, ", ") + ")"
}

// SplitTypes splits a comma-separated list of types, in which each type may be preceded by a name. It ignores
// commas inside quotes and parentheses. It returns false if the quotes or parentheses are unbalanced.
func SplitTypes(list string) ([]string, bool) {
	var parts []string
	depth := 0
	from := 0
	quoted := byte(0)
	for i := range len(list) {
		switch c := list[i]; {
		case quoted != 0:
			if c == quoted {
				// A doubled quote needs no special case: its first half closes the quotes, and its second half
				// reopens them.
				quoted = 0
			}
		case c == '"' || c == '\'':
			quoted = c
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
	return append(parts, strings.TrimSpace(list[from:])), depth == 0 && quoted == 0
}

// CutName splits a STRUCT's field into its name, which may be quoted, and its type.
func CutName(field string) (name, t string) {
	if !strings.HasPrefix(field, `"`) {
		name, t, _ = strings.Cut(field, " ")
		// The first word is part of a type, so the field has no name. Don't split it, because the space may be
		// inside the type.
		if strings.Contains(name, "(") {
			return field, ""
		}
		return name, t
	}
	end := 1
	for end < len(field) && (field[end] != '"' || strings.HasPrefix(field[end:], `""`)) {
		if field[end] == '"' {
			end++
		}
		end++
	}
	return strings.ReplaceAll(field[1:min(end, len(field))], `""`, `"`), field[min(end+1, len(field)):]
}
