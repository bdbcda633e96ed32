package iceberg

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"

	ice "github.com/apache/iceberg-go"

	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// maxSchemaDepth limits the nesting of a schema's JSON, because the library parses each level again.
const maxSchemaDepth = 200

// The DuckDB types that need code of their own.
const (
	timestampTZ = "TIMESTAMP WITH TIME ZONE"
	decimalForm = "DECIMAL(%d,%d)"
)

// primitives maps DuckDB's types to Iceberg's, but for decimals.
var primitives = map[string]ice.Type{
	"BOOLEAN": ice.BooleanType{}, "INTEGER": ice.Int32Type{}, "BIGINT": ice.Int64Type{},
	"FLOAT": ice.Float32Type{}, "DOUBLE": ice.Float64Type{},
	"DATE": ice.DateType{}, "TIME": ice.TimeType{},
	"TIMESTAMP": ice.TimestampType{}, timestampTZ: ice.TimestampTzType{}, "TIMESTAMP_NS": ice.TimestampNsType{},
	"VARCHAR": ice.StringType{}, "UUID": ice.UUIDType{}, "BLOB": ice.BinaryType{},
}

// schema parses one of the table's schemas.
func (m *metadata) schema(id int) (*ice.Schema, error) {
	text := m.OnlySchema
	if len(m.Schemas) > 0 {
		text = nil
	}
	for _, candidate := range m.Schemas {
		var head struct {
			ID int `json:"schema-id"`
		}
		if json.Unmarshal(candidate, &head) == nil && head.ID == id {
			text = candidate
		}
	}
	schema := new(ice.Schema)
	return schema, decode(m.path, func() error {
		switch {
		case text == nil:
			return fmt.Errorf("it lacks the schema %d", id)
		case isDeeperThan(text, maxSchemaDepth):
			return errors.New("its schema is nested too deeply")
		}
		return json.Unmarshal(text, schema)
	})
}

func isDeeperThan(text []byte, limit int) bool {
	for d, depth := json.NewDecoder(bytes.NewReader(text)), 0; depth <= limit; {
		switch token, err := d.Token(); {
		case err != nil:
			return false
		case token == json.Delim('{') || token == json.Delim('['):
			depth++
		case token == json.Delim('}') || token == json.Delim(']'):
			depth--
		}
	}
	return true
}

// columns returns the columns of a schema.
func (m *metadata) columns(schemaID int) ([]lake.Field, error) {
	schema, err := m.schema(schemaID)
	if err != nil {
		return nil, err
	}
	var mapping ice.NameMapping
	var stored map[int][]string
	if text, has := m.Properties["schema.name-mapping.default"]; has {
		if err := json.Unmarshal([]byte(text), &mapping); err != nil {
			return nil, damaged(m.path, fmt.Errorf("its name mapping: %w", err))
		}
		stored = map[int][]string{}
		collectNames(mapping, stored)
	}
	return m.fields(schema.Fields(), "", stored)
}

func collectNames(mapping []ice.MappedField, stored map[int][]string) {
	for _, f := range mapping {
		stored[f.ID()] = f.Names
		collectNames(f.Fields, stored)
	}
}

// fields converts columns, or the parts of a nested type. Stored is the name mapping, or nil if there is none.
func (m *metadata) fields(fields []ice.NestedField, parent string, stored map[int][]string) ([]lake.Field, error) {
	if len(fields) == 0 {
		return nil, m.unsupported("a schema or a struct without fields", "add a field")
	}
	list := make([]lake.Field, len(fields))
	for i, f := range fields {
		name := parent + f.Name
		if f.ID <= 0 || f.ID > math.MaxInt32 || f.Name == "" || f.Type == nil {
			return nil, damaged(m.path, fmt.Errorf("the field %q lacks a name, a type or a valid ID", name))
		}
		if f.InitialDefault != nil {
			return nil, m.unsupported(fmt.Sprintf("a default value for the column %q", name), "read it with Spark")
		}
		list[i] = lake.Field{Name: f.Name, Type: duckType(f.Type), Required: f.Required, ID: int32(f.ID), Stored: stored[f.ID]}
		if stored != nil && len(list[i].Stored) == 0 {
			list[i].Stored = []string{""} // a column with this field's name in an imported file is another field
		}
		if list[i].Type == "" {
			return nil, m.unsupported(fmt.Sprintf("the type %s in the column %q", strings.ToUpper(f.Type.String()), name), "read it with Spark")
		}
		if nested, is := f.Type.(ice.NestedType); is {
			var err error
			if list[i].Children, err = m.fields(nested.Fields(), name+".", stored); err != nil {
				return nil, err
			}
		}
	}
	return list, nil
}

// duckType returns a type as lake.Field spells it, or "" if it is not supported.
func duckType(t ice.Type) string {
	switch t := t.(type) {
	case ice.NestedType:
		return strings.ToUpper(t.Type())
	case ice.DecimalType:
		return fmt.Sprintf(decimalForm, t.Precision(), t.Scale())
	case ice.FixedType:
		return "BLOB"
	}
	for name, primitive := range primitives {
		if primitive.Equals(t) {
			return name
		}
	}
	return ""
}

// icebergFields converts the columns of a table of version 2, or the parts of a nested type.
func icebergFields(fields []lake.Field) ([]ice.NestedField, error) {
	list := make([]ice.NestedField, len(fields))
	for i, f := range fields {
		parts, err := icebergFields(f.Children)
		if err != nil {
			return nil, err
		}
		t := primitive(f.Type)
		switch {
		case f.Type == "STRUCT":
			t = &ice.StructType{FieldList: parts}
		case f.Type == "LIST" && len(parts) == 1:
			t = &ice.ListType{ElementID: parts[0].ID, Element: parts[0].Type, ElementRequired: parts[0].Required}
		case f.Type == "MAP" && len(parts) == 2:
			t = &ice.MapType{KeyID: parts[0].ID, KeyType: parts[0].Type, ValueID: parts[1].ID, ValueType: parts[1].Type, ValueRequired: parts[1].Required}
		case t == nil || f.Type == "TIMESTAMP_NS":
			return nil, processor.Fatal("Iceberg lacks the type %s of the column %q: cast it, for example to BIGINT, TIMESTAMP or VARCHAR", f.Type, f.Name)
		}
		list[i] = ice.NestedField{ID: int(f.ID), Name: f.Name, Type: t, Required: f.Required}
	}
	return list, nil
}

// primitive returns Iceberg's type for one of DuckDB's, or nil.
func primitive(duck string) ice.Type {
	if duck == "TIMESTAMPTZ" {
		duck = timestampTZ
	}
	var precision, scale int
	if _, err := fmt.Sscanf(duck, decimalForm, &precision, &scale); err == nil {
		return ice.DecimalTypeOf(precision, scale)
	}
	return primitives[duck]
}
