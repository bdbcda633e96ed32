package schema

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/twmb/avro"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
)

// Avro parses an Avro schema. The references are other schemas that define the named types it uses. Each reference
// must come after the references that it depends on.
func Avro(text string, references []Source) (*Schema, error) {
	var cache avro.SchemaCache
	// Skip the check of names, because schema registries accept names that Avro forbids, such as my-topic.
	anyName := avro.WithLaxNames(nil)
	for _, r := range references {
		if _, err := cache.Parse(essential(r.Text), anyName); err != nil {
			return nil, fmt.Errorf("its reference %.100q: %w", r.Name, err)
		}
	}
	parsed, err := cache.Parse(essential(text), anyName)
	if err != nil {
		return nil, err
	}
	c := &avroCompiler{named: map[string]*avroType{}}
	root := c.compile(parsed.Root(), "")
	typ := c.sqlType(root, nil)
	if c.err != nil {
		return nil, c.err
	}
	s := newSchema(typ, func(to, data []byte, limit int) ([]byte, []byte, error) {
		d := avroDecoder{to: to, data: data, limit: limit}
		d.value(root)
		return d.to, d.data, d.err
	})
	s.Ignored = c.ignored
	if s.isRecord {
		s.fields = avroFieldsIn(text)
	}
	// A reference counts as one more field, so that Unresolved compares the records that it defines.
	for _, r := range references {
		s.fields = append(s.fields, field{name: r.Name, parts: avroFieldsIn(r.Text)})
	}
	return s, nil
}

// essential returns a schema without the attributes that decoding doesn't need. Schema registries accept invalid
// attributes, such as a null default for a string, and the Avro library would refuse a schema that has them.
func essential(text string) string {
	var root any
	if json.Unmarshal([]byte(text), &root) != nil {
		return text // the Avro library reports the syntax error
	}
	dropAttributes(root)
	short, _ := json.Marshal(root) // can't fail: root was parsed from JSON
	return string(short)
}

func dropAttributes(node any) {
	switch n := node.(type) {
	case []any:
		for _, item := range n {
			dropAttributes(item)
		}
	case object:
		unneeded := []string{"default", "aliases", "order", "doc"}
		if n["logicalType"] == "decimal" && !isDecimal(n) {
			n["logicalType"] = "invalid decimal"
			unneeded = append(unneeded, "precision", "scale")
		}
		// Polars writes records with an empty name, so supply a name.
		if n["type"] == "record" && n["name"] == "" {
			n["name"] = "unnamed"
		}
		for _, key := range unneeded {
			delete(n, key)
		}
		for _, value := range n {
			dropAttributes(value)
		}
	}
}

// isDecimal reports whether a type has a valid precision and scale.
func isDecimal(n object) bool {
	precision, _ := n["precision"].(float64)
	scale, isNumber := cmp.Or(n["scale"], any(0.0)).(float64)
	if size, isFixed := n["size"].(float64); isFixed && precision > (8*size-1)*math.Log10(2) {
		return false
	}
	return isNumber && precision > 0 && scale >= 0 && scale <= precision
}

// avroFieldsIn is like avroFields, for the text of a schema.
func avroFieldsIn(text string) []field {
	var tree any
	_ = json.Unmarshal([]byte(text), &tree) // an invalid schema has no fields
	return avroFields(tree)
}

// avroFields returns the fields of the records that a type defines, also inside arrays, maps and unions. It doesn't
// follow references to named types.
func avroFields(typ any) (fields []field) {
	if branches, isUnion := typ.([]any); isUnion {
		for _, branch := range branches {
			fields = append(fields, avroFields(branch)...)
		}
	}
	n, isObject := typ.(object)
	if !isObject {
		return fields
	}
	list, _ := n["fields"].([]any)
	for _, item := range list {
		attributes, _ := item.(object)
		name, _ := attributes["name"].(string)
		f := field{name: name, id: name, parts: avroFields(attributes["type"])}
		aliases, _ := attributes["aliases"].([]any)
		for _, alias := range aliases {
			f.sources = append(f.sources, fmt.Sprint(alias))
		}
		if value := attributes["default"]; value != nil {
			text, _ := json.Marshal(value) // it came from JSON
			f.fallback = string(text)
		}
		fields = append(fields, f)
	}
	return slices.Concat(fields, avroFields(n["items"]), avroFields(n["values"]))
}

// avroKind says how a value is encoded in Avro and how it is converted to JSON.
type avroKind uint8

const (
	avroNull avroKind = iota
	avroBoolean
	avroLong // Avro's long or int
	avroFloat
	avroDouble
	avroString
	avroBytes // Avro's bytes or fixed
	avroEnum
	avroArray
	avroMap
	avroRecord
	avroUnion
	avroDate
	avroTime
	avroTimestamp
	avroDecimal
	avroBigDecimal
	avroUUID // a UUID that is stored in Avro's "fixed" type
	avroDuration
)

// avroType is an Avro type, compiled into the form that the decoder uses.
type avroType struct {
	kind avroKind
	name string // the type's name when it is a branch of a union
	sql  string // the SQL type; empty for nested types

	isFixed bool
	size    int   // the size of a fixed type, in bytes
	scale   int64 // a decimal's digits after the point
	tick    int64 // the unit of a time or timestamp, in nanoseconds
	zoned   bool

	// parts holds a record's fields or a union's branches. For an array or a map, it holds only the type of the
	// values.
	parts []*avroType
	names []string // the parts' names; nil for a union of null and one other type
	// texts holds JSON text that is prepared in advance. For an enum, these are the quoted symbols. For a record
	// or a union, they are the text before each part's value, such as `,"name":`.
	texts []string
}

// avroPrimitives has the primitive and logical types that need no parameter.
var avroPrimitives = map[string]avroType{
	"null":                   {kind: avroNull, sql: "VARCHAR"},
	"boolean":                {kind: avroBoolean, sql: "BOOLEAN"},
	"int":                    {kind: avroLong, sql: "INTEGER"},
	"long":                   {kind: avroLong, sql: "BIGINT"},
	"float":                  {kind: avroFloat, sql: "FLOAT"},
	"double":                 {kind: avroDouble, sql: "DOUBLE"},
	"string":                 {kind: avroString, sql: "VARCHAR"},
	"bytes":                  {kind: avroBytes, sql: "BLOB"},
	"fixed":                  {kind: avroBytes, sql: "BLOB"},
	"uuid":                   {kind: avroString, sql: "UUID"},
	"big-decimal":            {kind: avroBigDecimal, sql: "VARCHAR"},
	"duration":               {kind: avroDuration, sql: "INTERVAL"},
	"date":                   {kind: avroDate, sql: "DATE"},
	"time-millis":            {kind: avroTime, sql: "TIME", tick: 1e6},
	"time-micros":            {kind: avroTime, sql: "TIME", tick: 1e3},
	"timestamp-millis":       {kind: avroTimestamp, sql: reader.TimestampTZ, tick: 1e6, zoned: true},
	"timestamp-micros":       {kind: avroTimestamp, sql: reader.TimestampTZ, tick: 1e3, zoned: true},
	"timestamp-nanos":        {kind: avroTimestamp, sql: "TIMESTAMP_NS", tick: 1, zoned: true},
	"local-timestamp-millis": {kind: avroTimestamp, sql: "TIMESTAMP", tick: 1e6},
	"local-timestamp-micros": {kind: avroTimestamp, sql: "TIMESTAMP", tick: 1e3},
	"local-timestamp-nanos":  {kind: avroTimestamp, sql: "TIMESTAMP_NS", tick: 1},
}

// avroCompiler compiles one schema. If it reports an error, the types that it returned must not be used.
type avroCompiler struct {
	size
	named map[string]*avroType // by full name
	err   error

	path    []string // the names of the fields that enclose the current type
	ignored []string // see Schema.Ignored
}

// compile compiles a type that appears in the given namespace.
func (c *avroCompiler) compile(n *avro.SchemaNode, namespace string) *avroType {
	t := &avroType{name: n.Type}
	if slices.Contains([]string{"record", "error", "enum", "fixed"}, n.Type) {
		t.name = strings.TrimPrefix(n.Namespace+"."+shortName(n.Name), ".")
		c.named[t.name] = t
	}
	switch n.Type {
	case "record", "error":
		t.kind = avroRecord
		for i, f := range n.Fields {
			c.path = append(c.path, f.Name)
			t.parts = append(t.parts, c.compile(&n.Fields[i].Type, n.Namespace))
			c.path = c.path[:len(c.path)-1]
			t.addName(f.Name, i == 0)
		}
	case "enum":
		t.kind = avroEnum
		t.sql = "VARCHAR"
		for _, symbol := range n.Symbols {
			t.texts = append(t.texts, string(format.AppendJSONString(nil, symbol)))
		}
	case "array":
		t.kind, t.parts = avroArray, []*avroType{c.compile(n.Items, namespace)}
	case "map":
		t.kind, t.parts = avroMap, []*avroType{c.compile(n.Values, namespace)}
	case "union":
		t.kind = avroUnion
		for i := range n.Branches {
			t.parts = append(t.parts, c.compile(&n.Branches[i], namespace))
		}
		t.nameBranches()
	case "null", "boolean", "int", "long", "float", "double", "string", "bytes", "fixed":
		t.setPrimitive(n)
		if n.LogicalType != "" && !n.OkLogicalType() && n.Type != "string" {
			c.ignored = append(c.ignored, fmt.Sprintf("%.200s (%.60s)", cmp.Or(strings.Join(c.path, "."), valueColumn), n.LogicalType))
		}
	default:
		t = cmp.Or(c.named[namespace+"."+n.Type], c.named[n.Type])
		if t == nil {
			t = &avroType{}
			c.err = fmt.Errorf("it uses the type %.100q before its definition", n.Type)
		}
	}
	return t
}

func shortName(name string) string { return name[strings.LastIndexByte(name, '.')+1:] }

// addName names the next part of a record or a union.
func (t *avroType) addName(name string, opensObject bool) {
	before := ","
	if opensObject {
		before = "{"
	}
	t.names = append(t.names, name)
	t.texts = append(t.texts, before+string(format.AppendJSONString(nil, name))+":")
}

// nameBranches names the branches of a union with several non-null types, so that the union becomes a record with
// one field per branch. A name includes its namespace only if the short name is ambiguous.
func (t *avroType) nameBranches() {
	uses := map[string]int{}
	values := 0
	for _, branch := range t.parts {
		uses[shortName(branch.name)]++
		if branch.kind != avroNull {
			values++
		}
	}
	for _, branch := range t.parts {
		if short := shortName(branch.name); values > 1 && uses[short] == 1 {
			t.addName(short, true)
		} else if values > 1 {
			t.addName(branch.name, true)
		}
	}
}

// setPrimitive compiles a type without parts. As Avro prescribes, an unknown or invalid logical type is ignored.
func (t *avroType) setPrimitive(n *avro.SchemaNode) {
	row, isLogical := avroPrimitives[n.LogicalType]
	switch {
	case n.LogicalType == "decimal" && n.OkLogicalType():
		row = avroType{kind: avroDecimal, sql: decimalType(n.Precision, n.Scale), scale: int64(n.Scale)}
	case !isLogical || !n.OkLogicalType():
		row = avroPrimitives[n.Type]
	case n.LogicalType == "uuid" && n.Type == "fixed":
		row.kind = avroUUID
	}
	row.name = t.name
	row.isFixed = n.Type == "fixed"
	row.size = n.Size
	*t = row
}

// sqlType returns the SQL type of t. The slice outer lists the enclosing types. A recursive reference gets the
// type JSON.
func (c *avroCompiler) sqlType(t *avroType, outer []*avroType) string {
	c.types++
	if c.tooLarge() {
		c.err = errTooManyTypes
	}
	if t.sql != "" {
		return t.sql
	}
	if c.err != nil || len(outer) >= maxTypeDepth || slices.Contains(outer, t) {
		return "JSON"
	}
	var names, types []string
	for i, part := range t.parts {
		if t.kind == avroUnion && part.kind == avroNull {
			continue
		}
		types = append(types, c.sqlType(part, append(outer, t)))
		if t.names != nil {
			names = append(names, t.names[i])
			c.nameBytes += len(t.names[i])
		}
	}
	switch {
	case c.tooLarge():
		c.err = errTooManyTypes
		return "JSON"
	case t.kind == avroArray:
		return types[0] + "[]"
	case t.kind == avroMap:
		return "MAP(VARCHAR, " + types[0] + ")"
	case t.kind == avroUnion && len(types) == 1:
		return types[0]
	}
	return structOf(names, types)
}
