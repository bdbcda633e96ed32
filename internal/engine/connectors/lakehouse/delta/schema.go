package delta

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file converts between Delta's schema, a JSON document in the table's metadata, and lake.Field. With column
// mapping, a column has a physical name or an ID in the data files, so that it can be renamed without rewriting them.
// The JSON is handled as untyped maps, because a changed schema must preserve the members that Millrace doesn't know.

const (
	maxSchemaBytes = 16 << 20
	maxSchemaDepth = 64
)

// duckTypesByDeltaType maps each of Delta's primitive types, except decimals, to its DuckDB type.
var duckTypesByDeltaType = map[string]string{
	"boolean": "BOOLEAN", "byte": "TINYINT", "short": "SMALLINT", "integer": "INTEGER", "long": "BIGINT", "float": "FLOAT", "double": "DOUBLE",
	"string": "VARCHAR", "binary": "BLOB", "date": "DATE", "timestamp": "TIMESTAMP WITH TIME ZONE", "timestamp_ntz": "TIMESTAMP",
}

var decimalTypePattern = regexp.MustCompile(`^decimal\(\s*(\d\d?)\s*,\s*(\d\d?)\s*\)$`)

// schema is a table's columns.
type schema struct {
	fields                 []lake.Field
	partitionBy            []string
	partitionColumns       []*primitiveColumn          // in the order of partitionBy
	columnsByPhysicalName  map[string]*primitiveColumn // the other top-level columns of primitive types, by stored name
	statsStringPrefixBytes int                         // strings of this length may be truncated in statistics
	columnMappingMode      string                      // see tableMetadata.columnMappingMode
	whyNotWritable         string                      // names a rule that keeps Millrace from writing
}

// primitiveColumn describes a field of a primitive type, for use with partition values and statistics.
type primitiveColumn struct {
	name, physicalName string
	deltaType          string // Delta's type, or "decimal"
	precision, scale   int
	// wasWidenedFromFloat means that the column was widened from float to double. Text that was written before that
	// would now parse to a different value.
	wasWidenedFromFloat bool
}

// jsonObject is a JSON object of a schema. Its members have no fixed types.
type jsonObject = map[string]any

// jsonMember returns a member of an object, or the zero value if it is missing or has another type.
func jsonMember[T any](o any, name string) T {
	members, _ := o.(jsonObject)
	value, _ := members[name].(T)
	return value
}

// parseSchema reads the columns. Its error texts are meant to follow the words "the Delta table X".
func parseSchema(p *protocol, m *tableMetadata) (_ *schema, err error) {
	s := &schema{
		columnsByPhysicalName:  map[string]*primitiveColumn{},
		columnMappingMode:      m.columnMappingMode(),
		statsStringPrefixBytes: statsStringPrefixLength,
	}
	if n, err := strconv.Atoi(m.Configuration["delta.dataSkippingStringPrefixLength"]); err == nil {
		s.statsStringPrefixBytes = min(n, statsStringPrefixLength)
	}

	var root jsonObject
	switch allowsMapping := p.MinReaderVersion == 2 || slices.Contains(p.ReaderFeatures, "columnMapping"); {
	case !sqlname.Equal(m.Format.Provider, "parquet"):
		return nil, fmt.Errorf("has files of the format %.40q, and Millrace reads only parquet", m.Format.Provider)
	case !slices.Contains([]string{"none", "name", "id"}, s.columnMappingMode):
		return nil, fmt.Errorf("has the unknown column mapping %.40q", s.columnMappingMode)
	case s.columnMappingMode != "none" && !allowsMapping:
		return nil, errors.New("has a column mapping that its protocol doesn't allow")
	case len(m.SchemaJSON) > maxSchemaBytes:
		return nil, lake.LimitErrorf("its schema has more than %d MiB", maxSchemaBytes>>20)
	case json.Unmarshal([]byte(m.SchemaJSON), &root) != nil:
		return nil, errors.New("has a damaged log: its schema is not valid")
	}

	s.fields, err = s.parseStructFields(root, "", 0)
	if err != nil {
		return nil, err
	}

	// Index the top-level columns of primitive types, which can have statistics or be partition columns.
	byName := map[string]*primitiveColumn{}
	for i, f := range jsonMember[[]any](root, "fields") {
		if c := parsePrimitiveType(jsonMember[string](f, "type")); c != nil {
			c.name = s.fields[i].Name
			c.physicalName = cmp.Or(append(s.fields[i].PhysicalNames, c.name)...)
			c.wasWidenedFromFloat = slices.ContainsFunc(typeChanges(f), func(change any) bool { return jsonMember[string](change, "fromType") == "float" })
			s.columnsByPhysicalName[c.physicalName] = c
			byName[sqlname.FoldCase(c.name)] = c
		}
	}

	// Move the partition columns from columnsByPhysicalName to partitionColumns.
	for _, name := range m.PartitionColumns {
		c := byName[sqlname.FoldCase(name)]
		if c == nil || s.columnsByPhysicalName[c.physicalName] == nil {
			return nil, fmt.Errorf("can't be partitioned by %.200q", name)
		}
		s.partitionColumns = append(s.partitionColumns, c)
		s.partitionBy = append(s.partitionBy, c.name)
		delete(s.columnsByPhysicalName, c.physicalName)
	}
	return s, nil
}

// parsePrimitiveType returns a column of the named primitive type, or nil if Delta has no such type.
func parsePrimitiveType(name string) *primitiveColumn {
	if duckTypesByDeltaType[name] != "" {
		return &primitiveColumn{deltaType: name}
	}
	if match := decimalTypePattern.FindStringSubmatch(name); match != nil {
		precision, _ := strconv.Atoi(match[1])
		scale, _ := strconv.Atoi(match[2])
		if max(scale, 1) <= precision && precision <= 38 {
			return &primitiveColumn{deltaType: "decimal", precision: precision, scale: scale}
		}
	}
	return nil
}

func (c *primitiveColumn) duckType() string {
	return cmp.Or(duckTypesByDeltaType[c.deltaType], fmt.Sprintf("DECIMAL(%d,%d)", c.precision, c.scale))
}

// parseStructFields reads the fields of a struct. The prefix is the struct's path, for messages.
func (s *schema) parseStructFields(structType any, prefix string, depth int) (fields []lake.Field, _ error) {
	taken := map[any]bool{} // the names, stored names and IDs that were seen so far
	type storedName string
	for _, f := range jsonMember[[]any](structType, "fields") {
		name := jsonMember[string](f, "name")
		fieldMetadata := jsonMember[jsonObject](f, "metadata")
		field, err := s.parseField(name, jsonMember[any](f, "type"), jsonMember[any](f, "nullable"), prefix+name, depth)
		if err != nil {
			return nil, err
		}

		// The field's name, and its physical name and ID if they are used, must be present and unique.
		keys := []any{sqlname.FoldCase(name)}
		isValid := name != ""
		if stored := jsonMember[string](fieldMetadata, "delta.columnMapping.physicalName"); s.columnMappingMode != "none" {
			field.PhysicalNames = []string{stored}
			keys = append(keys, storedName(stored))
			isValid = isValid && stored != ""
		}
		if id, ok := fieldMetadata["delta.columnMapping.id"].(float64); s.columnMappingMode == "id" {
			field.ID = int32(id)
			keys = append(keys, int32(id))
			isValid = isValid && ok && math.Abs(id) <= math.MaxInt32
		}

		for _, key := range keys {
			isValid = isValid && !taken[key]
			taken[key] = true
		}
		if !isValid {
			return nil, fmt.Errorf("has the column %.200q, which lacks a name or an ID of its own", prefix+name)
		}
		if err := s.applyFieldMetadata(f, prefix+name); err != nil {
			return nil, err
		}
		fields = append(fields, field)
	}

	if len(fields) == 0 {
		return nil, fmt.Errorf("has no columns in %.200s", cmp.Or(strings.TrimSuffix(prefix, "."), "its schema"))
	}
	return fields, nil
}

// applyFieldMetadata records the rules that a field's metadata imposes on writers. It returns an error if the field's
// type was changed other than by widening.
func (s *schema) applyFieldMetadata(field any, path string) error {
	for _, key := range slices.Sorted(maps.Keys(jsonMember[jsonObject](field, "metadata"))) {
		if rule := unsupportedColumnRules[key]; rule != "" {
			s.whyNotWritable = fmt.Sprintf("%s in the column %s", rule, path)
		}
	}
	for _, change := range typeChanges(field) {
		from := jsonMember[string](change, "fromType")
		to := jsonMember[string](change, "toType")
		if !isLosslessWidening(parsePrimitiveType(from), parsePrimitiveType(to)) {
			return fmt.Errorf("has the column %.200q, whose type was changed from %.40q to %.40q, which Millrace can't read", path, from, to)
		}
	}
	return nil
}

func typeChanges(field any) []any {
	return jsonMember[[]any](jsonMember[jsonObject](field, "metadata"), "delta.typeChanges")
}

// isLosslessWidening reports whether a change of a column's type keeps all values. Delta's dates end with the year
// 9999, so every date fits a timestamp.
func isLosslessWidening(from, to *primitiveColumn) bool {
	if from == nil || to == nil {
		return false
	}
	keepsNumbers := sqltype.IsNumber(to.duckType()) && sqltype.CastCompatibility(to.duckType(), from.duckType()) == sqltype.AlwaysFits
	return keepsNumbers || from.deltaType == "date" && to.deltaType == "timestamp_ntz"
}

// parseField converts one field with its children. The path is the field's full name, for messages.
func (s *schema) parseField(name string, deltaType, nullable any, path string, depth int) (f lake.Field, err error) {
	f = lake.Field{Name: name, IsRequired: nullable == false}
	if depth > maxSchemaDepth {
		return f, fmt.Errorf("has the column %.200q, which is nested more than %d deep", path, maxSchemaDepth)
	}
	child := func(name, typeKey string, nullable any) lake.Field { // sets err if it fails
		field, failed := s.parseField(name, jsonMember[any](deltaType, typeKey), nullable, path, depth+1)
		err = cmp.Or(err, failed)
		return field
	}

	named, _ := deltaType.(string)
	switch c, nested := parsePrimitiveType(named), jsonMember[string](deltaType, "type"); {
	case c != nil:
		f.Type = c.duckType()
	// Files don't store a void column, so it is always NULL.
	case named == "void":
		f.Type = "INTEGER"
		s.whyNotWritable = "the type void in the column " + path
	case nested == "struct":
		f.Type = "STRUCT"
		f.Children, err = s.parseStructFields(deltaType, path+".", depth+1)
	case nested == "array":
		f.Type = "LIST"
		f.Children = []lake.Field{child("element", "elementType", jsonMember[any](deltaType, "containsNull"))}
	case nested == "map":
		f.Type = "MAP"
		f.Children = []lake.Field{child("key", "keyType", false), child("value", "valueType", jsonMember[any](deltaType, "valueContainsNull"))}
	default:
		err = fmt.Errorf("has the column %.200q of the type %.40q, which Millrace can't read", path, cmp.Or(named, nested))
	}
	return f, err
}

// newMetadata returns the metadata of a new table, without its ID and its columns.
func newMetadata(partitionBy []string) *tableMetadata {
	m := &tableMetadata{
		PartitionColumns: append([]string{}, partitionBy...),
		Configuration:    map[string]string{lake.CreatedByMillraceProperty: "true"},
	}
	m.Format.Provider = "parquet"
	m.Format.Options = map[string]string{}
	return m
}

// withColumns returns a table's protocol and metadata with the given columns. It returns p itself unless the
// columns need a new feature.
func withColumns(p *protocol, m *tableMetadata, columns []lake.Field) (*protocol, *tableMetadata, error) {
	if len(m.PartitionColumns) >= len(columns) {
		return nil, nil, processor.Fatal("a Delta table needs a column that it is not partitioned by")
	}

	var old any
	_ = json.Unmarshal([]byte(m.SchemaJSON), &old) // a new table has no schema, and any other was parsed before
	root, err := toDeltaType(lake.Field{Type: "STRUCT", Children: columns}, old)
	if err != nil {
		return nil, nil, err
	}
	text, _ := json.Marshal(root) // can't fail: it has only JSON's own values
	m = new(*m)
	m.SchemaJSON = string(text)

	if hasTimestampNTZ(columns) {
		p = p.withFeature("timestampNtz")
	}
	return p, m, nil
}

func hasTimestampNTZ(fields []lake.Field) bool {
	return slices.ContainsFunc(fields, func(f lake.Field) bool { return f.Type == "TIMESTAMP" || hasTimestampNTZ(f.Children) })
}

// toDeltaField returns a member of a struct in the form of a Delta schema. The member keeps the comment and the other
// metadata that it has in the old struct.
func toDeltaField(f lake.Field, oldStruct any) (any, error) {
	var old any
	for _, candidate := range jsonMember[[]any](oldStruct, "fields") {
		if sqlname.Equal(jsonMember[string](candidate, "name"), f.Name) {
			old = candidate
		}
	}

	typ, err := toDeltaType(f, jsonMember[any](old, "type"))
	fieldMetadata := jsonObject{}
	maps.Copy(fieldMetadata, jsonMember[jsonObject](old, "metadata"))
	if !reflect.DeepEqual(typ, jsonMember[any](old, "type")) && len(f.Children) == 0 {
		delete(fieldMetadata, "delta.typeChanges") // they lead to the old type, which no file has any more
	}
	return jsonObject{"name": f.Name, "type": typ, "nullable": !f.IsRequired, "metadata": fieldMetadata}, err
}

// toDeltaType returns a field's type in the form of a Delta schema. The argument old is the type that the field had in
// that form, or nil.
func toDeltaType(f lake.Field, old any) (_ any, err error) {
	children := make([]any, len(f.Children))
	for i, child := range f.Children {
		if f.Type == "STRUCT" {
			children[i], err = toDeltaField(child, old)
		} else {
			children[i], err = toDeltaType(child, jsonMember[any](old, child.Name+"Type"))
		}
		if err != nil {
			return nil, err
		}
	}

	switch f.Type {
	case "STRUCT":
		return jsonObject{"type": "struct", "fields": children}, nil
	case "LIST":
		return jsonObject{"type": "array", "elementType": children[0], "containsNull": !f.Children[0].IsRequired}, nil
	case "MAP":
		return jsonObject{"type": "map", "keyType": children[0], "valueType": children[1], "valueContainsNull": !f.Children[1].IsRequired}, nil
	}

	for name, duckType := range duckTypesByDeltaType {
		if duckType == f.Type {
			return name, nil
		}
	}
	if c := parsePrimitiveType(sqlname.FoldCase(f.Type)); c != nil && c.deltaType == "decimal" {
		return sqlname.FoldCase(c.duckType()), nil
	}
	return nil, processor.Fatal("Delta has no type for the column %s, which is %s", f.Name, f.Type)
}
