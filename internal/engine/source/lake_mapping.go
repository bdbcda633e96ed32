package source

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/extensions"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The schema of a Delta or Iceberg table evolves without its data files being rewritten, so an older file may have
// columns that were since renamed, dropped or widened, and may lack newer ones. newColumnMapping pairs each of the
// table's fields with the field that is stored in one file, and convertToTableColumns applies that mapping to the
// file's records. A field that the file lacks is read as NULL.

// newColumnMapping matches the columns of a Delta or Iceberg table with the fields of one of its data files. It skips
// columns whose values come from the table's log, such as partition values.
func newColumnMapping(
	columns []*workpb.LakeField, stored []arrow.Field, values map[string]*string,
) (_ *processor.ColumnMapping, err error) {
	m := &processor.ColumnMapping{
		Columns:              make([]processor.FieldMapping, len(columns)),
		IsUnreadableByDuckDB: hasAmbiguousFieldNames(stored, "file_index", "file_row_number"),
	}
	for i, c := range columns {
		at := -1
		if _, inLog := values[c.GetName()]; !inLog {
			at = findStoredField(c, stored)
		}
		m.Columns[i], err = matchLakeField(c, stored, at)
		if err != nil {
			return nil, fmt.Errorf("in the column %q, %w", c.GetName(), err)
		}
	}
	return m, nil
}

// hasAmbiguousFieldNames reports whether any field, at any depth, has an empty name or the same name as a sibling. It
// also returns true if a top-level field has one of the names in taken.
func hasAmbiguousFieldNames(fields []arrow.Field, taken ...string) bool {
	seen := map[string]bool{"": true}
	for _, name := range taken {
		seen[name] = true
	}
	for _, f := range fields {
		if _, children := nestedKindAndFields(f.Type); seen[sqlname.FoldCase(f.Name)] || hasAmbiguousFieldNames(children) {
			return true
		}
		seen[sqlname.FoldCase(f.Name)] = true
	}
	return false
}

// findStoredField returns the index of a table's column or struct member among a file's stored fields, or -1 if it is
// missing. If both the table and the file have field IDs, it matches by ID alone, because a new field may reuse
// the name of a dropped field.
func findStoredField(f *workpb.LakeField, stored []arrow.Field) int {
	if f.GetId() != 0 && slices.ContainsFunc(stored, func(s arrow.Field) bool { return parquetFieldID(s) > 0 }) {
		return slices.IndexFunc(stored, func(s arrow.Field) bool { return parquetFieldID(s) == int(f.GetId()) })
	}

	// Match by name, and prefer an exact match to one that ignores case.
	names := f.GetStored()
	if len(names) == 0 {
		names = []string{f.GetName()}
	}
	if at := slices.IndexFunc(stored, func(s arrow.Field) bool { return slices.Contains(names, s.Name) }); at >= 0 {
		return at
	}
	return slices.IndexFunc(stored, func(s arrow.Field) bool {
		return slices.ContainsFunc(names, func(name string) bool { return sqlname.Equal(name, s.Name) })
	})
}

// parquetFieldID returns a field's ID in its Parquet file. The result is 0 or negative if the field has no ID.
func parquetFieldID(f arrow.Field) int {
	text, _ := f.Metadata.GetValue("PARQUET:field_id")
	id, _ := strconv.Atoi(text)
	return id
}

// nestedKindAndFields returns the kind and the fields of a nested type.
func nestedKindAndFields(t arrow.DataType) (kind string, fields []arrow.Field) {
	switch t := t.(type) {
	case *arrow.StructType:
		return "STRUCT", t.Fields()
	case *arrow.MapType:
		return "MAP", []arrow.Field{t.KeyField(), t.ItemField()}
	case *arrow.ListType:
		return "LIST", []arrow.Field{t.ElemField()}
	}
	return "", nil
}

// matchLakeField pairs a table's field with the stored field siblings[at], and recursively pairs their children. The
// index is negative if the file lacks the field.
func matchLakeField(f *workpb.LakeField, siblings []arrow.Field, at int) (processor.FieldMapping, error) {
	m := processor.FieldMapping{Name: f.GetName(), Type: LakeFieldSQLType(f), FileFieldIndex: -1}
	if at < 0 || siblings[at].Type.ID() == arrow.NULL {
		return m, nil
	}

	m.FileFieldIndex = at
	m.FileFieldName = siblings[at].Name
	m.FileFieldType = format.SQLTypeName(siblings[at].Type)
	kind, stored := nestedKindAndFields(siblings[at].Type)
	fits := kind == f.GetType() && (kind == "STRUCT" || len(stored) == len(f.GetChildren()))
	if kind == "" {
		fits = canWidenType(siblings[at].Type, m.Type)
	}
	if !fits {
		return m, fmt.Errorf("the file has the type %.200s where the table has %.200s", m.FileFieldType, m.Type)
	}

	m.NestedKind = kind
	for i, child := range f.GetChildren() {
		if kind == "STRUCT" { // struct members are matched by ID or name, and the children of lists and maps by position
			i = findStoredField(child, stored)
		}
		part, err := matchLakeField(child, stored, i)
		if err != nil {
			return m, err
		}
		m.Children = append(m.Children, part)
	}
	return m, nil
}

// canWidenType reports whether values stored with the type from may be read as the table's type typ. If so, the cast
// either preserves a value or fails. The one exception is that a timestamp may lose its nanoseconds.
func canWidenType(from arrow.DataType, typ string) bool {
	to := textreader.ToArrowType(typ)
	switch name := format.SQLTypeName(from); {
	case name == typ:
		return true
	case sqltype.IsNumber(name):
		return sqltype.IsNumber(typ) && sqltype.CastIsExactOrFails(typ, name)
	// The other cases are one kind of value, which writers store in different ways.
	case from.ID() == arrow.TIMESTAMP, from.ID() == arrow.DATE32:
		return to.ID() == arrow.TIMESTAMP
	case typ == "UUID":
		return arrow.TypeEqual(from, extensions.NewUUIDType().StorageType())
	case name == "BLOB", name == "VARCHAR", name == "JSON":
		return typ == "BLOB" || typ == "VARCHAR"
	}
	return false
}

// convertToTableColumns converts the records of a data file to the columns of its Delta or Iceberg table. It is used
// when Millrace reads the file itself. When DuckDB reads the file, a projection in package sql does the same
// conversion.
func convertToTableColumns(ctx context.Context, file *processor.LakehouseFile, b arrow.RecordBatch) (_ arrow.RecordBatch, err error) {
	var stored []arrow.ArrayData
	for _, column := range b.Columns() {
		stored = append(stored, column.Data())
	}

	fields := make([]arrow.Field, len(file.Mapping.Columns))
	columns := make([]arrow.Array, len(file.Mapping.Columns))
	for i, m := range file.Mapping.Columns {
		if text := file.ConstantsByColumn[m.Name]; text != nil {
			columns[i], err = textreader.NewConstantArray(*text, m.Type, int(b.NumRows()))
		} else {
			columns[i], err = convertToTableType(ctx, m, stored, int(b.NumRows()))
		}
		if err != nil {
			return nil, fmt.Errorf("in the column %q, %w", m.Name, err)
		}
		fields[i] = arrow.Field{Name: m.Name, Type: columns[i].DataType(), Nullable: true}
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, b.NumRows()), nil
}

// convertToTableType returns a field's values in the table's type. The argument rows is the length of the arrays in
// siblings.
func convertToTableType(ctx context.Context, m processor.FieldMapping, siblings []arrow.ArrayData, rows int) (arrow.Array, error) {
	to := textreader.ToArrowType(m.Type)
	if m.IsMissing() {
		return array.MakeArrayOfNull(memory.DefaultAllocator, to, rows), nil
	}

	stored := siblings[m.FileFieldIndex]
	if m.NestedKind == "" {
		return castPrimitiveArray(ctx, array.MakeFromData(stored), m.Type)
	}

	// A child that the file lacks becomes an array of NULLs, which must be long enough for the parent's offsets.
	parent := stored
	if m.NestedKind == "MAP" { // Arrow stores a map as a list of key-value structs
		parent = stored.Children()[0]
	}
	rows = parent.Offset() + parent.Len()
	if m.NestedKind == "LIST" {
		rows = stored.Children()[0].Len()
	}

	children := make([]arrow.ArrayData, len(m.Children))
	for i, child := range m.Children {
		values, err := convertToTableType(ctx, child, parent.Children(), rows)
		if err != nil {
			return nil, err
		}
		children[i] = values.Data()
	}

	// Rebuild the nested array around the converted children, reusing its validity and offset buffers.
	withChildren := func(d arrow.ArrayData, t arrow.DataType, children []arrow.ArrayData) arrow.ArrayData {
		return array.NewData(t, d.Len(), d.Buffers(), children, d.NullN(), d.Offset())
	}
	if m.NestedKind == "MAP" {
		children = []arrow.ArrayData{withChildren(parent, to.(*arrow.MapType).Elem(), children)}
	}
	return array.MakeFromData(withChildren(stored, to, children)), nil
}

// castPrimitiveArray casts an array of a non-nested type to the type typ.
func castPrimitiveArray(ctx context.Context, values arrow.Array, typ string) (arrow.Array, error) {
	switch c := values.(type) {
	case *array.FixedSizeBinary:
		if typ == "UUID" {
			values = array.NewExtensionArrayWithStorage(extensions.NewUUIDType(), c)
		}
	case *array.Timestamp:
		if typ != "TIMESTAMP_NS" && hasNanoseconds(c) {
			return nil, errNanosecondTimestamp
		}
	}
	return format.Cast(ctx, values, textreader.ToArrowType(typ))
}

// errNanosecondTimestamp is the error for a timestamp that can't be converted to microseconds exactly. It also covers
// Spark's INT96 timestamps that overflow when Arrow's reader converts them to nanoseconds, because the last three
// digits of such a value are not 0.
var errNanosecondTimestamp = errors.New("a timestamp has nanoseconds, or is outside the years 1678 to 2261: only SQL can read it")

// hasNanoseconds reports whether any timestamp is not a whole number of microseconds.
func hasNanoseconds(c *array.Timestamp) bool {
	if c.DataType().(*arrow.TimestampType).Unit != arrow.Nanosecond {
		return false
	}
	for i, t := range c.Values() {
		if t%1000 != 0 && c.IsValid(i) {
			return true
		}
	}
	return false
}

// LakeFieldSQLType returns a field's type as DuckDB spells it.
func LakeFieldSQLType(f *workpb.LakeField) string {
	var parts []string
	for _, child := range f.GetChildren() {
		if f.GetType() == "STRUCT" {
			parts = append(parts, textreader.QuoteFieldNameIfNeeded(child.GetName())+" "+LakeFieldSQLType(child))
		} else {
			parts = append(parts, LakeFieldSQLType(child))
		}
	}

	switch list := strings.Join(parts, ", "); f.GetType() {
	case "LIST":
		return list + "[]"
	case "STRUCT", "MAP":
		return f.GetType() + "(" + list + ")"
	}
	return f.GetType()
}
