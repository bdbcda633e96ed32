package function

import (
	"cmp"
	"fmt"
	"reflect"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fieldColumn describes how a struct field, or a value that is not a struct, maps to a column.
type fieldColumn struct {
	name         string
	isOptional   bool    // the input may lack this column
	structOffset uintptr // the field's offset in bytes from the start of the outermost struct
	columnCodec
}

func toArrowFields(columns []fieldColumn) []arrow.Field {
	fields := make([]arrow.Field, len(columns))
	for i, c := range columns {
		fields[i] = arrow.Field{Name: c.name, Type: c.arrowType, Nullable: true}
		if c.jsonShape != "" {
			fields[i].Metadata = textreader.JSONTypeTag
		}
	}
	return fields
}

func toProtoColumns(columns []fieldColumn) (described []*workpb.Column) {
	for _, f := range toArrowFields(columns) {
		described = append(described, &workpb.Column{Name: f.Name, Type: format.FieldSQLType(f)})
	}
	return described
}

// structColumns returns a column for each exported field of a struct, and of the structs that it embeds.
func structColumns(t reflect.Type) ([]fieldColumn, error) {
	var columns []fieldColumn
	seen := map[string]bool{}
	for _, f := range reflect.VisibleFields(t) {
		name, optional, ok := fieldColumnName(f)
		if !ok {
			continue
		}

		c := fieldColumn{name: name, isOptional: optional || f.Type.Kind() == reflect.Pointer, columnCodec: codecForType(f.Type)}

		// Add up the offsets along the path through the embedded structs.
		outer := t
		for _, i := range f.Index {
			if outer.Kind() != reflect.Struct {
				return nil, fmt.Errorf("%v embeds a pointer: embed the struct itself", t)
			}
			c.structOffset += outer.Field(i).Offset
			outer = outer.Field(i).Type
		}

		if seen[sqlname.FoldCase(name)] {
			return nil, fmt.Errorf("%v has two fields for the column %s", t, name)
		}
		columns = append(columns, c)
		seen[sqlname.FoldCase(name)] = true
	}
	if len(columns) == 0 {
		return nil, fmt.Errorf("%v has no exported field", t)
	}
	return columns, nil
}

// interfaceColumnNames returns the columns of a record type's fields that are interfaces.
func interfaceColumnNames[R any]() (names []string) {
	t := reflect.TypeFor[R]()
	if t.Kind() != reflect.Struct {
		return nil
	}
	for _, f := range reflect.VisibleFields(t) {
		if name, _, ok := fieldColumnName(f); ok && f.Type.Kind() == reflect.Interface {
			names = append(names, name)
		}
	}
	return names
}

// fieldColumnName returns the column name for a struct field, from its json tag, its csv tag or its own name. A field
// with omitempty or omitzero is optional. ok is false if the field has no column.
func fieldColumnName(f reflect.StructField) (name string, optional, ok bool) {
	tag, tagged := f.Tag.Lookup("json")
	if !tagged {
		tag = f.Tag.Get("csv")
	}
	name, options, _ := strings.Cut(tag, ",")
	embedded := f.Anonymous && f.Type.Kind() == reflect.Struct
	hasColumn := f.IsExported() && !embedded && name != "-"
	return cmp.Or(name, f.Name), strings.Contains(options, "omit"), hasColumn
}
