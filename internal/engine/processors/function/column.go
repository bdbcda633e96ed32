package function

import (
	"cmp"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fieldColumn describes how a struct field, or a value that is not a struct, maps to a column.
type fieldColumn struct {
	name         string
	isOptional   bool         // the input may lack this column
	goType       reflect.Type // the type of the field or the value
	structOffset uintptr      // the field's offset in bytes from the start of the outermost struct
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

// structColumns returns a column for each field that encoding/json would write for a struct.
func structColumns(t reflect.Type) ([]fieldColumn, error) {
	fields := slices.DeleteFunc(strictjson.Fields(t), func(f strictjson.Field) bool {
		_, _, hasColumn := columnName(f.StructField)
		return !hasColumn
	})
	if len(fields) == 0 {
		return nil, fmt.Errorf("%v has no exported field", t)
	}

	columns := make([]fieldColumn, len(fields))
	for i, f := range fields {
		columns[i] = newFieldColumn(t, f)
	}

	// Unlike keys, the names of columns ignore case. If a field's name differs only in case from that of a field which
	// is less deeply embedded, it gets a suffix.
	for i, f := range fields {
		for _, other := range fields {
			name, _, _ := columnName(other.StructField)
			switch {
			case slices.Equal(f.Index, other.Index), !sqlname.Equal(name, columns[i].name):
			case len(other.Index) == len(f.Index):
				return nil, fmt.Errorf("%v has two fields for the column %s: rename one in a tag", t, name)
			case len(other.Index) < len(f.Index):
				columns[i].name = textreader.DeduplicateNames(append(columnNames(columns), columns[i].name))[len(columns)]
				columns[i].isOptional = true
			}
		}
	}
	return columns, nil
}

func columnNames(columns []fieldColumn) []string { return format.ColumnNames(toProtoColumns(columns)) }

// newFieldColumn returns the column for a field of the struct t.
func newFieldColumn(t reflect.Type, f strictjson.Field) fieldColumn {
	name, mayBeOmitted, _ := columnName(f.StructField)
	c := fieldColumn{name: name, goType: f.Type, columnCodec: codecForType(f.Type)}
	c.isOptional = mayBeOmitted || f.Type.Kind() == reflect.Pointer
	c.isNullable = c.isNullable || mayBeOmitted

	// Go from the field outwards through the embedded structs.
	for depth := len(f.Index); depth > 0; depth-- {
		step := t.FieldByIndex(f.Index[:depth])
		if depth < len(f.Index) && step.Type.Kind() == reflect.Pointer {
			c.columnCodec = newPointerCodec(step.Type.Elem(), c.structOffset, c.columnCodec)
			c.structOffset = 0
			c.isOptional = true
		}
		c.structOffset += step.Offset
	}
	return c
}

// columnName returns the name of a field's column, from its json tag, its csv tag or its own name. mayBeOmitted is true
// if that tag has omitempty or omitzero. ok is false if the tag excludes the field.
func columnName(f reflect.StructField) (name string, mayBeOmitted, ok bool) {
	tag, hasJSONTag := f.Tag.Lookup("json")
	if !hasJSONTag {
		tag = f.Tag.Get("csv")
	}
	name, options, _ := strings.Cut(tag, ",")
	isExcluded := tag == "-" || name == "-" && !hasJSONTag
	return cmp.Or(name, f.Name), strings.Contains(options, "omit"), !isExcluded
}

// flatStructColumns returns a struct's columns by Go's own rules for embedding: every embedded struct contributes its
// fields, whatever its tag says. Stored plans and existing outputs have these columns, so they must never change. The
// columns of a struct that its tag excludes are NULL. The result is nil if the struct has no such form.
func flatStructColumns(t reflect.Type) (columns []fieldColumn) {
	for _, f := range reflect.VisibleFields(t) {
		if !hasFlatColumn(f) {
			continue
		}

		c := newFieldColumn(t, strictjson.Field{StructField: f})
		for depth := 1; depth < len(f.Index); depth++ {
			switch embedded := t.FieldByIndex(f.Index[:depth]); {
			case embedded.Type.Kind() == reflect.Pointer:
				return nil
			case embedded.Tag.Get("json") == "-":
				c.appendValue = func(to array.Builder, _ unsafe.Pointer) error { to.AppendNull(); return nil }
			}
		}
		if slices.ContainsFunc(columns, func(other fieldColumn) bool { return sqlname.Equal(other.name, c.name) }) {
			return nil
		}
		columns = append(columns, c)
	}
	return columns
}

func hasFlatColumn(f reflect.StructField) bool {
	name, _, _ := columnName(f)
	isEmbeddedStruct := f.Anonymous && f.Type.Kind() == reflect.Struct
	return f.IsExported() && !isEmbeddedStruct && name != "-"
}
