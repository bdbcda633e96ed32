package iceberg

import (
	"encoding/json"
	"fmt"
	"math"
	"strings"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file converts between Iceberg's JSON schemas and lake.Field. Every field, including a list's element and a map's
// key and value, has a unique ID by which it is found in data files. The JSON is handled as untyped maps, because an
// extended schema must preserve the members that Millrace doesn't know.

const (
	// maxSchemaDepth limits the nesting of types.
	maxSchemaDepth = 100
	// maxDecimalPrecision is the maximum number of digits in a decimal.
	maxDecimalPrecision = 38
	timestampTZ         = "TIMESTAMP WITH TIME ZONE"
)

// duckTypesByIcebergType maps Iceberg's primitive types to DuckDB's. It omits the types that have parameters.
var duckTypesByIcebergType = map[string]string{
	"boolean": "BOOLEAN", "int": "INTEGER", "long": "BIGINT", "float": "FLOAT", "double": "DOUBLE", "date": "DATE", "time": "TIME",
	"timestamp": "TIMESTAMP", "timestamptz": timestampTZ, "timestamp_ns": "TIMESTAMP_NS", "string": "VARCHAR", "uuid": "UUID", "binary": "BLOB",
}

// primitiveType is one of Iceberg's primitive types, as opposed to a struct, a list or a map.
type primitiveType struct {
	name             string // Iceberg's name for the type, without parameters; empty if it isn't primitive
	precision, scale int    // of a decimal
}

// primitiveFromDuckType returns the Iceberg primitive type for a DuckDB type.
func primitiveFromDuckType(duck string) primitiveType {
	t := primitiveType{name: "decimal"}
	_, err := fmt.Sscanf(duck, "DECIMAL(%d,%d)", &t.precision, &t.scale)
	if err == nil && isBetween(0, t.scale, t.precision) && isBetween(1, t.precision, maxDecimalPrecision) {
		return t
	}
	for name, known := range duckTypesByIcebergType {
		if duck == known || duck == "TIMESTAMPTZ" && known == timestampTZ {
			return primitiveType{name: name}
		}
	}
	return primitiveType{}
}

func isBetween(low, n, high int) bool { return low <= n && n <= high }

func (t primitiveType) isFloat() bool     { return t.name == "float" || t.name == "double" }
func (t primitiveType) isTimestamp() bool { return strings.HasPrefix(t.name, "timestamp") }

// schema is one of a table's schemas.
type schema struct {
	id      int
	rawJSON json.RawMessage
	columns []lake.Field
	// fixedTypeColumn names a field of Iceberg's type "fixed", which is read as BLOB. It is empty if there is no such
	// field.
	fixedTypeColumn string

	tableMetadata        *tableMetadata
	mappedNamesByFieldID map[int32][]string // the name mapping; nil if the table has none
}

// nameMappingEntry is one entry of Iceberg's name mapping. The mapping assigns field IDs to the columns of imported
// files, which have only names.
type nameMappingEntry struct {
	ID     int32 `json:"field-id"`
	Names  []string
	Fields []nameMappingEntry
}

// parseSchema parses the table's schema with the given ID. It fails if the schema uses an unsupported feature.
func (m *tableMetadata) parseSchema(id int) (_ *schema, err error) {
	s := &schema{id: id, tableMetadata: m}
	if len(m.Schemas) == 0 {
		s.rawJSON = m.V1Schema
	}
	for _, candidate := range m.Schemas {
		if parseSchemaID(candidate) == id {
			s.rawJSON = candidate
		}
	}
	var root jsonObject
	if json.Unmarshal(s.rawJSON, &root) != nil {
		return nil, corruptFileError(m.filePath, fmt.Errorf("it lacks the schema %d", id))
	}

	if text, has := m.Properties["schema.name-mapping.default"]; has {
		var mapping []nameMappingEntry
		if err := json.Unmarshal([]byte(text), &mapping); err != nil {
			return nil, corruptFileError(m.filePath, fmt.Errorf("its name mapping: %w", err))
		}
		s.mappedNamesByFieldID = map[int32][]string{}
		s.addNameMapping(mapping)
	}

	s.columns, err = s.parseChildFields(root, "", 0, map[int32]bool{})
	return s, err
}

// parseSchemaID returns the ID in a schema's text, or -1 if the text is invalid.
func parseSchemaID(text json.RawMessage) int {
	var head struct {
		ID int `json:"schema-id"`
	}
	if json.Unmarshal(text, &head) != nil {
		return -1
	}
	return head.ID
}

// withAddedFields returns a new schema of the table. The columns must begin with those of s at every depth, as
// lake.UnifyFields returns them. The old fields keep their comments and their other properties.
func (s *schema) withAddedFields(columns []lake.Field) (*schema, error) {
	next := new(*s)
	next.columns = columns
	for _, text := range s.tableMetadata.Schemas {
		next.id = max(next.id, parseSchemaID(text))
	}
	next.id++ // catalogs number a new schema in the same way

	var root jsonObject
	_ = json.Unmarshal(s.rawJSON, &root) // can't fail: s was parsed from this text
	root["schema-id"] = next.id
	if err := appendMissingFields(root, columns); err != nil {
		return nil, err
	}
	next.rawJSON, _ = json.Marshal(root) // can't fail: it has only JSON's own values
	return next, nil
}

// appendMissingFields appends the children that a nested type lacks, at every depth. It ignores a nil type.
func appendMissingFields(t jsonObject, children []lake.Field) error {
	parts := childFieldsJSON(t)
	for i, part := range parts {
		nested, _ := part.(jsonObject)["type"].(jsonObject)
		if err := appendMissingFields(nested, children[i].Children); err != nil {
			return err
		}
	}
	for _, f := range children[len(parts):] {
		typ, err := toIcebergType(f)
		if err != nil {
			return err
		}
		parts = append(parts, jsonObject{"id": f.ID, "name": f.Name, "required": f.IsRequired, "type": typ})
		t["fields"] = parts
	}
	return nil
}

// column is a top-level field.
type column struct {
	name string
	typ  primitiveType
}

func (s *schema) columnByFieldID(id int32) (c column, exists bool) {
	for _, f := range s.columns {
		if f.ID == id {
			return column{f.Name, primitiveFromDuckType(f.Type)}, true
		}
	}
	return column{}, false
}

func (s *schema) addNameMapping(mapping []nameMappingEntry) {
	for _, f := range mapping {
		s.mappedNamesByFieldID[f.ID] = f.Names
		s.addNameMapping(f.Fields)
	}
}

// childFieldsJSON returns the children of a struct, list or map type. It describes each child as if it were a field of
// a struct.
func childFieldsJSON(t jsonObject) (parts []any) {
	part := func(name string) any {
		return jsonObject{"name": name, "id": t[name+"-id"], "type": t[name], "required": name == "key" || t[name+"-required"] == true}
	}
	switch t["type"] {
	case "struct":
		parts, _ = t["fields"].([]any)
	case "list":
		parts = []any{part("element")}
	case "map":
		parts = []any{part("key"), part("value")}
	}
	return parts
}

// parseChildFields converts the children of a nested type to lake.Fields. seenIDs holds the field IDs that were
// already seen.
func (s *schema) parseChildFields(t jsonObject, parent string, depth int, seenIDs map[int32]bool) (list []lake.Field, err error) {
	if depth > maxSchemaDepth {
		return nil, limitExceededError(s.tableMetadata.filePath, lake.LimitErrorf("its schema is nested more than %d deep", maxSchemaDepth), useSparkAdvice)
	}

	for _, part := range childFieldsJSON(t) {
		fieldJSON, _ := part.(jsonObject)
		id, _ := fieldJSON["id"].(float64)
		name, _ := fieldJSON["name"].(string)
		if isValid := 1 <= id && id <= math.MaxInt32; !isValid || seenIDs[int32(id)] || name == "" {
			return nil, corruptFileError(s.tableMetadata.filePath, fmt.Errorf("the field %q lacks a name or an ID of its own", parent+name))
		}
		if fieldJSON["initial-default"] != nil {
			return nil, s.tableMetadata.unsupportedError(fmt.Sprintf("a default value for the column %q", parent+name), "read it with Spark")
		}

		f := lake.Field{Name: name, IsRequired: fieldJSON["required"] == true, ID: int32(id), PhysicalNames: s.mappedNamesByFieldID[int32(id)]}
		seenIDs[f.ID] = true
		if s.mappedNamesByFieldID != nil && len(f.PhysicalNames) == 0 {
			// The name mapping doesn't list this field, so make it match no name. If an imported file has a column
			// with the same name, that column is a different field.
			f.PhysicalNames = []string{""}
		}

		if nested, isNested := fieldJSON["type"].(jsonObject); isNested {
			f.Type = strings.ToUpper(fmt.Sprint(nested["type"]))
			f.Children, err = s.parseChildFields(nested, parent+name+".", depth+1, seenIDs)
		} else {
			f.Type, err = s.parsePrimitiveType(fmt.Sprint(fieldJSON["type"]), parent+name)
		}
		if err != nil {
			return nil, err
		}
		list = append(list, f)
	}

	if len(list) == 0 {
		return nil, s.tableMetadata.unsupportedError(fmt.Sprintf("an empty struct or an unknown nested type in %q", parent), "read it with Spark")
	}
	return list, nil
}

// parsePrimitiveType returns the DuckDB type for an Iceberg type. It records a column of the type "fixed" in s.
func (s *schema) parsePrimitiveType(name, column string) (string, error) {
	duck := strings.ToUpper(strings.ReplaceAll(name, " ", ""))
	switch {
	case duckTypesByIcebergType[name] != "":
		return duckTypesByIcebergType[name], nil
	case strings.HasPrefix(name, "fixed["):
		s.fixedTypeColumn = column
		return "BLOB", nil
	}
	if t := primitiveFromDuckType(duck); t.name == "decimal" {
		return fmt.Sprintf("DECIMAL(%d,%d)", t.precision, t.scale), nil
	}
	return "", s.tableMetadata.unsupportedError(fmt.Sprintf("the type %.40q in the column %q", duck, column), "read it with Spark")
}

// toIcebergSchema returns the Iceberg schema, in format version 2, for a table with the given columns.
func toIcebergSchema(columns []lake.Field) (jsonObject, error) {
	t, err := toIcebergType(lake.Field{Type: "STRUCT", Children: columns})
	root, _ := t.(jsonObject)
	return root, err
}

func toIcebergType(f lake.Field) (any, error) {
	var parts []jsonObject
	for _, child := range f.Children {
		t, err := toIcebergType(child)
		if err != nil {
			return nil, err
		}
		parts = append(parts, jsonObject{"id": child.ID, "name": child.Name, "required": child.IsRequired, "type": t})
	}

	switch t := primitiveFromDuckType(f.Type); {
	case f.Type == "STRUCT":
		return jsonObject{"type": "struct", "fields": parts}, nil
	case f.Type == "LIST" && len(parts) == 1:
		return jsonObject{"type": "list", "element-id": parts[0]["id"], "element": parts[0]["type"], "element-required": parts[0]["required"]}, nil
	case f.Type == "MAP" && len(parts) == 2:
		key := parts[0]
		value := parts[1]
		return jsonObject{
			"type": "map", "key-id": key["id"], "key": key["type"], "value-id": value["id"], "value": value["type"], "value-required": value["required"],
		}, nil
	case t.name == "decimal":
		return fmt.Sprintf("decimal(%d, %d)", t.precision, t.scale), nil
	case t.name != "" && t.name != "timestamp_ns":
		return t.name, nil
	}
	return nil, processor.Fatal("Iceberg lacks the type %s of the column %q: cast it, for example to BIGINT, TIMESTAMP or VARCHAR", f.Type, f.Name)
}
