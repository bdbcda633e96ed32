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
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file compiles an Avro schema into a tree of avroTypes. The tree determines both the SQL type of the columns and
// how avroDecoder converts each value to JSON. The Avro library only parses the schema: it doesn't decode values.
//
// Records become STRUCTs. A union of null and one type becomes that type, and any other union becomes a STRUCT with one
// field per branch, of which at most one is set. A recursive type can't be expressed in SQL, so the recursive reference
// gets the type JSON.

// ParseAvro parses an Avro schema. The references are other schemas that define the named types it uses. Each reference
// must come after the references that it depends on.
func ParseAvro(text string, references []Reference) (*Schema, error) {
	var cache avro.SchemaCache
	// Skip the check of names, because schema registries accept names that Avro forbids, such as my-topic.
	anyName := avro.WithLaxNames(nil)
	for _, r := range references {
		if _, err := cache.Parse(stripUnneededAttributes(r.Text), anyName); err != nil {
			return nil, fmt.Errorf("its reference %.100q: %w", r.Name, err)
		}
	}
	parsed, err := cache.Parse(stripUnneededAttributes(text), anyName)
	if err != nil {
		return nil, err
	}

	c := &avroCompiler{typesByName: map[string]*avroType{}}
	root := c.compile(parsed.Root(), "")
	typ := c.sqlType(root, nil)
	if c.err != nil {
		return nil, c.err
	}

	s := newSchema(typ, func(to, data []byte, limit int) ([]byte, []byte, error) {
		d := avroDecoder{output: to, input: data, maxOutputBytes: limit}
		d.convertValue(root)
		return d.output, d.input, d.err
	})
	s.IgnoredLogicalTypes = c.ignoredLogicalTypes
	if s.isRecord {
		s.fields = parseAvroFields(text)
	}

	// A reference counts as one more field, so that FieldsReadAsNull compares the records that it defines.
	for _, r := range references {
		s.fields = append(s.fields, evolutionField{name: r.Name, nestedFields: parseAvroFields(r.Text)})
	}
	return s, nil
}

// stripUnneededAttributes returns a schema without the attributes that decoding doesn't need. Schema registries accept
// invalid attributes, such as a null default for a string, and the Avro library would refuse a schema that has them.
func stripUnneededAttributes(text string) string {
	var root any
	if json.Unmarshal([]byte(text), &root) != nil {
		return text // the Avro library reports the syntax error
	}
	dropUnneededAttributes(root)
	short, _ := json.Marshal(root) // can't fail: root was parsed from JSON
	return string(short)
}

// dropUnneededAttributes removes those attributes from a parsed schema in place, and neutralizes invalid decimals.
func dropUnneededAttributes(node any) {
	switch n := node.(type) {
	case []any:
		for _, item := range n {
			dropUnneededAttributes(item)
		}
	case jsonObject:
		unneeded := []string{"default", "aliases", "order", "doc"}
		if n["logicalType"] == "decimal" && !isValidDecimal(n) {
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
			dropUnneededAttributes(value)
		}
	}
}

// isValidDecimal reports whether a type has a valid precision and scale.
func isValidDecimal(n jsonObject) bool {
	precision, _ := n["precision"].(float64)
	scale, isNumber := cmp.Or(n["scale"], any(0.0)).(float64)
	// A fixed type has 8*size-1 bits besides the sign, and each bit holds log10(2) decimal digits.
	if size, isFixed := n["size"].(float64); isFixed && precision > (8*size-1)*math.Log10(2) {
		return false
	}
	return isNumber && precision > 0 && scale >= 0 && scale <= precision
}

// parseAvroFields is like avroEvolutionFields, for the text of a schema.
func parseAvroFields(text string) []evolutionField {
	var tree any
	_ = json.Unmarshal([]byte(text), &tree) // an invalid schema has no fields
	return avroEvolutionFields(tree)
}

// avroEvolutionFields returns the fields of the records that a type defines, also inside arrays, maps and unions. It
// doesn't follow references to named types.
func avroEvolutionFields(typ any) (fields []evolutionField) {
	if branches, isUnion := typ.([]any); isUnion {
		for _, branch := range branches {
			fields = append(fields, avroEvolutionFields(branch)...)
		}
	}

	n, isObject := typ.(jsonObject)
	if !isObject {
		return fields
	}

	list, _ := n["fields"].([]any)
	for _, item := range list {
		attributes, _ := item.(jsonObject)
		name, _ := attributes["name"].(string)
		f := evolutionField{name: name, nameOrNumber: name, nestedFields: avroEvolutionFields(attributes["type"])}
		aliases, _ := attributes["aliases"].([]any)
		for _, alias := range aliases {
			f.formerIDs = append(f.formerIDs, fmt.Sprint(alias))
		}
		if value := attributes["default"]; value != nil {
			text, _ := json.Marshal(value) // it came from JSON
			f.defaultValue = string(text)
		}
		fields = append(fields, f)
	}
	return slices.Concat(fields, avroEvolutionFields(n["items"]), avroEvolutionFields(n["values"]))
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
	kind            avroKind
	unionBranchName string // the type's name when it is a branch of a union
	sqlType         string // the SQL type; empty for nested types

	isFixed        bool
	fixedSizeBytes int   // the size of a fixed type, in bytes
	decimalScale   int64 // a decimal's digits after the point
	timeUnitNanos  int64 // the unit of a time or timestamp, in nanoseconds
	hasTimeZone    bool

	// children holds a record's fields or a union's branches. For an array or a map, it holds only the type of the
	// values.
	children   []*avroType
	childNames []string // the children's names; nil for a union of null and one other type
	// precomputedJSON holds JSON text that is prepared in advance. For an enum, these are the quoted symbols. For a
	// record or a union, they are the text before each child's value, such as `,"name":`.
	precomputedJSON []string
}

// avroPrimitives has the primitive and logical types that need no parameter.
var avroPrimitives = map[string]avroType{
	"null":                   {kind: avroNull, sqlType: "VARCHAR"},
	"boolean":                {kind: avroBoolean, sqlType: "BOOLEAN"},
	"int":                    {kind: avroLong, sqlType: "INTEGER"},
	"long":                   {kind: avroLong, sqlType: "BIGINT"},
	"float":                  {kind: avroFloat, sqlType: "FLOAT"},
	"double":                 {kind: avroDouble, sqlType: "DOUBLE"},
	"string":                 {kind: avroString, sqlType: "VARCHAR"},
	"bytes":                  {kind: avroBytes, sqlType: "BLOB"},
	"fixed":                  {kind: avroBytes, sqlType: "BLOB"},
	"uuid":                   {kind: avroString, sqlType: "UUID"},
	"big-decimal":            {kind: avroBigDecimal, sqlType: "VARCHAR"},
	"duration":               {kind: avroDuration, sqlType: "INTERVAL"},
	"date":                   {kind: avroDate, sqlType: "DATE"},
	"time-millis":            {kind: avroTime, sqlType: "TIME", timeUnitNanos: 1e6},
	"time-micros":            {kind: avroTime, sqlType: "TIME", timeUnitNanos: 1e3},
	"timestamp-millis":       {kind: avroTimestamp, sqlType: textreader.TimestampTZ, timeUnitNanos: 1e6, hasTimeZone: true},
	"timestamp-micros":       {kind: avroTimestamp, sqlType: textreader.TimestampTZ, timeUnitNanos: 1e3, hasTimeZone: true},
	"timestamp-nanos":        {kind: avroTimestamp, sqlType: "TIMESTAMP_NS", timeUnitNanos: 1, hasTimeZone: true},
	"local-timestamp-millis": {kind: avroTimestamp, sqlType: "TIMESTAMP", timeUnitNanos: 1e6},
	"local-timestamp-micros": {kind: avroTimestamp, sqlType: "TIMESTAMP", timeUnitNanos: 1e3},
	"local-timestamp-nanos":  {kind: avroTimestamp, sqlType: "TIMESTAMP_NS", timeUnitNanos: 1},
}

// avroCompiler compiles one schema. If it reports an error, the types that it returned must not be used.
type avroCompiler struct {
	schemaSize
	typesByName map[string]*avroType // by full name
	err         error

	fieldPath           []string // the names of the fields that enclose the current type
	ignoredLogicalTypes []string // see Schema.IgnoredLogicalTypes
}

// compile compiles a type that appears in the given namespace.
func (c *avroCompiler) compile(n *avro.SchemaNode, namespace string) *avroType {
	t := &avroType{unionBranchName: n.Type}
	if slices.Contains([]string{"record", "error", "enum", "fixed"}, n.Type) {
		t.unionBranchName = strings.TrimPrefix(n.Namespace+"."+stripNamespace(n.Name), ".")
		c.typesByName[t.unionBranchName] = t
	}

	switch n.Type {
	case "record", "error":
		t.kind = avroRecord
		for i, f := range n.Fields {
			c.fieldPath = append(c.fieldPath, f.Name)
			t.children = append(t.children, c.compile(&n.Fields[i].Type, n.Namespace))
			c.fieldPath = c.fieldPath[:len(c.fieldPath)-1]
			t.addChildName(f.Name, i == 0)
		}
	case "enum":
		t.kind = avroEnum
		t.sqlType = "VARCHAR"
		for _, symbol := range n.Symbols {
			t.precomputedJSON = append(t.precomputedJSON, string(format.AppendJSONString(nil, symbol)))
		}
	case "array":
		t.kind, t.children = avroArray, []*avroType{c.compile(n.Items, namespace)}
	case "map":
		t.kind, t.children = avroMap, []*avroType{c.compile(n.Values, namespace)}
	case "union":
		t.kind = avroUnion
		for i := range n.Branches {
			t.children = append(t.children, c.compile(&n.Branches[i], namespace))
		}
		t.nameUnionBranches()
	case "null", "boolean", "int", "long", "float", "double", "string", "bytes", "fixed":
		t.setPrimitive(n)
		if n.LogicalType != "" && !n.OkLogicalType() && n.Type != "string" {
			c.ignoredLogicalTypes = append(c.ignoredLogicalTypes, fmt.Sprintf("%.200s (%.60s)", cmp.Or(strings.Join(c.fieldPath, "."), scalarColumnName), n.LogicalType))
		}
	default: // a reference to a named type
		t = cmp.Or(c.typesByName[namespace+"."+n.Type], c.typesByName[n.Type])
		if t == nil {
			t = &avroType{}
			c.err = fmt.Errorf("it uses the type %.100q before its definition", n.Type)
		}
	}
	return t
}

func stripNamespace(name string) string { return name[strings.LastIndexByte(name, '.')+1:] }

// addChildName names the next child of a record or a union.
func (t *avroType) addChildName(name string, opensObject bool) {
	before := ","
	if opensObject {
		before = "{"
	}
	t.childNames = append(t.childNames, name)
	t.precomputedJSON = append(t.precomputedJSON, before+string(format.AppendJSONString(nil, name))+":")
}

// nameUnionBranches names the branches of a union with several non-null types, so that the union becomes a record with
// one field per branch. A name includes its namespace only if the short name is ambiguous.
func (t *avroType) nameUnionBranches() {
	uses := map[string]int{}
	nonNullCount := 0
	for _, branch := range t.children {
		uses[stripNamespace(branch.unionBranchName)]++
		if branch.kind != avroNull {
			nonNullCount++
		}
	}

	for _, branch := range t.children {
		if short := stripNamespace(branch.unionBranchName); nonNullCount > 1 && uses[short] == 1 {
			t.addChildName(short, true)
		} else if nonNullCount > 1 {
			t.addChildName(branch.unionBranchName, true)
		}
	}
}

// setPrimitive compiles a type without children. As Avro prescribes, an unknown or invalid logical type is ignored.
func (t *avroType) setPrimitive(n *avro.SchemaNode) {
	primitive, isLogical := avroPrimitives[n.LogicalType]
	switch {
	case n.LogicalType == "decimal" && n.OkLogicalType():
		primitive = avroType{kind: avroDecimal, sqlType: decimalType(n.Precision, n.Scale), decimalScale: int64(n.Scale)}
	case !isLogical || !n.OkLogicalType():
		primitive = avroPrimitives[n.Type]
	case n.LogicalType == "uuid" && n.Type == "fixed":
		primitive.kind = avroUUID
	}

	primitive.unionBranchName = t.unionBranchName
	primitive.isFixed = n.Type == "fixed"
	primitive.fixedSizeBytes = n.Size
	*t = primitive
}

// sqlType returns the SQL type of t. The slice outer lists the enclosing types. A recursive reference gets the
// type JSON.
func (c *avroCompiler) sqlType(t *avroType, outer []*avroType) string {
	c.typeCount++
	if c.isTooLarge() {
		c.err = errSchemaTooLarge
	}

	if t.sqlType != "" {
		return t.sqlType
	}
	if c.err != nil || len(outer) >= maxTypeDepth || slices.Contains(outer, t) {
		return "JSON"
	}

	var names, types []string
	for i, child := range t.children {
		if t.kind == avroUnion && child.kind == avroNull {
			continue
		}
		types = append(types, c.sqlType(child, append(outer, t)))
		if t.childNames != nil {
			names = append(names, t.childNames[i])
			c.fieldNameBytes += len(t.childNames[i])
		}
	}

	switch {
	case c.isTooLarge():
		c.err = errSchemaTooLarge
		return "JSON"
	case t.kind == avroArray:
		return types[0] + "[]"
	case t.kind == avroMap:
		return "MAP(VARCHAR, " + types[0] + ")"
	case t.kind == avroUnion && len(types) == 1:
		return types[0]
	}
	return structSQLType(names, types)
}
