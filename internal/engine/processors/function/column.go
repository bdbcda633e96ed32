package function

import (
	"cmp"
	"fmt"
	"reflect"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// column describes how a struct field, or a value that is not a struct, maps to a column.
type column struct {
	name     string
	optional bool // the input may lack this column
	offset   uintptr
	kind
}

func fieldsOf(columns []column) []arrow.Field {
	fields := make([]arrow.Field, len(columns))
	for i, c := range columns {
		fields[i] = arrow.Field{Name: c.name, Type: c.arrow, Nullable: true}
	}
	return fields
}

func describe(columns []column) []*workpb.Column {
	described := make([]*workpb.Column, len(columns))
	for i, c := range columns {
		described[i] = &workpb.Column{Name: c.name, Type: format.TypeName(c.arrow)}
	}
	return described
}

// columnsOf returns a column for each exported field of a struct, and of the structs that it embeds.
func columnsOf(t reflect.Type) ([]column, error) {
	var columns []column
	seen := map[string]bool{}
	for _, f := range reflect.VisibleFields(t) {
		name, optional, ok := nameOf(f)
		if !ok {
			continue
		}
		c := column{name: name, optional: optional || f.Type.Kind() == reflect.Pointer, kind: kindOf(f.Type)}
		outer := t
		for _, i := range f.Index {
			if outer.Kind() != reflect.Struct {
				return nil, fmt.Errorf("%v embeds a pointer: embed the struct itself", t)
			}
			c.offset += outer.Field(i).Offset
			outer = outer.Field(i).Type
		}
		if seen[sqlname.Fold(name)] {
			return nil, fmt.Errorf("%v has two fields for the column %s", t, name)
		}
		columns = append(columns, c)
		seen[sqlname.Fold(name)] = true
	}
	if len(columns) == 0 {
		return nil, fmt.Errorf("%v has no exported field", t)
	}
	return columns, nil
}

// nameOf returns the column name for a struct field. ok is false if the field has no column.
func nameOf(f reflect.StructField) (name string, optional, ok bool) {
	tag, tagged := f.Tag.Lookup("json")
	if !tagged {
		tag = f.Tag.Get("csv")
	}
	name, options, _ := strings.Cut(tag, ",")
	embedded := f.Anonymous && f.Type.Kind() == reflect.Struct
	return cmp.Or(name, f.Name), strings.Contains(options, "omit"), f.IsExported() && !embedded && name != "-"
}
