package lakehouse

import (
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file converts between the three descriptions of a column: the Arrow field of a result or a data file, the
// lake.Field of a table, and the workpb.LakeField of a plan. It also checks that a table can have the columns.

// storageTypesByDuckType maps each DuckDB type, except decimals, to its storage types in a new Delta table and in a new
// Iceberg table. An empty name means that the format can't store the type. If converting a value to the storage
// type would change it, writing that value fails.
var storageTypesByDuckType = map[string]struct{ delta, iceberg string }{
	"BOOLEAN": {"BOOLEAN", "BOOLEAN"}, "FLOAT": {"FLOAT", "FLOAT"}, "DOUBLE": {"DOUBLE", "DOUBLE"},
	"TINYINT": {"TINYINT", "INTEGER"}, "SMALLINT": {"SMALLINT", "INTEGER"}, "INTEGER": {"INTEGER", "INTEGER"}, "BIGINT": {"BIGINT", "BIGINT"},
	"UTINYINT": {"SMALLINT", "INTEGER"}, "USMALLINT": {"INTEGER", "INTEGER"}, "UINTEGER": {"BIGINT", "BIGINT"},
	"UBIGINT": {"DECIMAL(20,0)", "DECIMAL(20,0)"}, "HUGEINT": {"DECIMAL(38,0)", "DECIMAL(38,0)"},
	"VARCHAR": {"VARCHAR", "VARCHAR"}, `"NULL"`: {"VARCHAR", "VARCHAR"}, "UUID": {"VARCHAR", "UUID"}, "BLOB": {"BLOB", "BLOB"},
	"DATE": {"DATE", "DATE"}, "TIME": {"", "TIME"}, textreader.TimestampTZ: {textreader.TimestampTZ, textreader.TimestampTZ},
	"TIMESTAMP": {"TIMESTAMP", "TIMESTAMP"}, "TIMESTAMP_S": {"TIMESTAMP", "TIMESTAMP"},
	"TIMESTAMP_MS": {"TIMESTAMP", "TIMESTAMP"}, "TIMESTAMP_NS": {"TIMESTAMP", "TIMESTAMP"},
}

// columnsForNewTable returns the columns that a new table needs to store a result with the given ones.
func (t *TableSink) columnsForNewTable(resultFields []arrow.Field) ([]lake.Field, error) {
	columns := make([]lake.Field, len(resultFields))
	for i, field := range resultFields {
		var unsupportedType string
		columns[i], unsupportedType = t.toTableField(field.Name, format.SimplifyFieldType(field))
		if unsupportedType != "" {
			return nil, t.unsupportedTypeError(field.Name, format.FieldSQLType(field), unsupportedType)
		}
	}

	if t.isIceberg() {
		assignFieldIDs(columns, new(int32))
	}
	return columns, nil
}

// toTableField returns the table field that stores an Arrow field. If the table format doesn't support the field's
// type, or a type nested in it, the second result is the name of the unsupported type.
func (t *TableSink) toTableField(name string, resultField arrow.Field) (f lake.Field, unsupportedType string) {
	f = lake.Field{Name: name, Type: format.FieldSQLType(resultField)}
	children := format.ChildFields(resultField)
	names := format.UniqueColumnNames(arrow.NewSchema(children, nil))

	switch stored := storageTypesByDuckType[f.Type]; {
	case resultField.Type.ID() == arrow.LIST:
		f.Type = "LIST"
		names = []string{"element"}
	case resultField.Type.ID() == arrow.MAP:
		f.Type = "MAP"
		names = []string{"key", "value"}
	case len(children) > 0 && haveUniqueNames(children):
		f.Type = "STRUCT"
	case strings.HasPrefix(f.Type, "DECIMAL"): // both formats store decimals as they are
	case t.isIceberg() && stored.iceberg != "":
		f.Type = stored.iceberg
	case stored.delta != "":
		f.Type = stored.delta
	default:
		return f, f.Type
	}

	for i, child := range children {
		c, unsupportedType := t.toTableField(names[i], child)
		if unsupportedType != "" {
			return f, unsupportedType
		}
		c.IsRequired = f.Type == "MAP" && i == 0 // a map's key can't be NULL
		f.Children = append(f.Children, c)
	}
	return f, ""
}

// haveUniqueNames reports whether each member of a struct has a name of its own.
func haveUniqueNames(members []arrow.Field) bool {
	names := format.UniqueColumnNames(arrow.NewSchema(members, nil))
	return slices.EqualFunc(members, names, func(f arrow.Field, name string) bool { return f.Name == name })
}

// unsupportedTypeError returns the error for a column whose type the table format lacks. The message suggests a cast.
func (t *TableSink) unsupportedTypeError(column, typ, unsupportedType string) error {
	wanted := "VARCHAR"
	if strings.HasPrefix(unsupportedType, "STRUCT") { // a STRUCT is unsupported if its members have no names; suggest JSON
		wanted = "JSON"
	}
	return processor.Fatal("%s tables lack the type %.100s of the column %q: select CAST(%s AS %.300s) AS %[4]s",
		t.formatDisplayName(), unsupportedType, column,
		duckdb.QuoteName(column), strings.ReplaceAll(typ, unsupportedType, wanted))
}

func (t *TableSink) formatDisplayName() string {
	if t.isIceberg() {
		return "Iceberg"
	}
	return "Delta"
}

// assignFieldIDs gives an ID to each field that has none, in the order that lake.Change describes. It continues after
// *last, and leaves the highest ID there.
func assignFieldIDs(fields []lake.Field, last *int32) {
	for i := range fields {
		if fields[i].ID == 0 {
			*last++
			fields[i].ID = *last
		}
	}
	for _, f := range fields {
		assignFieldIDs(f.Children, last)
	}
}

// checkFieldNamesUnique fails if other programs can't tell two fields apart. They ignore the case of all letters, and
// not only of those in ASCII. Iceberg also joins the names of a nested field with dots. The map seen has the earlier
// fields' paths.
func (t *TableSink) checkFieldNamesUnique(fields []lake.Field, parent string, seen map[string]string) error {
	separator := " → "
	if t.isIceberg() {
		separator = "."
	}

	for _, f := range fields {
		path := parent + f.Name
		if other, isTaken := seen[strings.ToLower(path)]; isTaken {
			return processor.Fatal("%s tables can't have both %.100q and %.100q: rename the result's column with AS", t.formatDisplayName(), other, path)
		}
		seen[strings.ToLower(path)] = path
		if err := t.checkFieldNamesUnique(f.Children, path+separator, seen); err != nil {
			return err
		}
	}
	return nil
}

// checkPartitionColumns fails if a partition column's name or values can't be used in a folder name. It also fails if
// different readers would interpret such a folder name differently.
func checkPartitionColumns(columns []lake.Field, partitionBy []string) error {
	for _, name := range partitionBy {
		at := lake.FieldIndex(columns, name)
		switch {
		case at < 0: // skip a missing column: the partition step reports it
		case strings.ContainsAny(name, "/="):
			return processor.Fatal("a table can't be partitioned by the column %q: rename it without / and =", name)
		case slices.Contains([]string{"FLOAT", "DOUBLE", "BLOB", "STRUCT", "LIST", "MAP"}, columns[at].Type):
			return processor.Fatal("a table can't be partitioned by the %s column %q: CAST it to VARCHAR, or to a DECIMAL", columns[at].Type, name)
		}
	}
	return nil
}

// toArrowField returns the Arrow field that data files use for a table's field.
func toArrowField(f lake.Field) arrow.Field {
	children := make([]arrow.Field, len(f.Children))
	for i, child := range f.Children {
		children[i] = toArrowField(child)
	}

	field := arrow.Field{Name: f.Name}
	switch {
	case f.Type == "STRUCT":
		field.Type = arrow.StructOf(children...)
	case f.Type == "LIST" && len(children) == 1:
		children[0].Name = "element"
		field.Type = arrow.ListOfField(children[0])
	case f.Type == "MAP" && len(children) == 2:
		children[0].Name = "key"
		children[0].Nullable = false
		children[1].Name = "value"
		field.Type = arrow.MapOfFields(children[0], children[1])
	default:
		field = format.ToArrowSchema([]*workpb.Column{{Name: f.Name, Type: f.Type}}).Field(0)
	}

	// Match the table's nullability, because some readers refuse a file in which a required member is optional.
	field.Nullable = !f.IsRequired
	if f.ID != 0 {
		keys := append(field.Metadata.Keys(), "PARQUET:field_id")
		values := append(field.Metadata.Values(), strconv.Itoa(int(f.ID)))
		field.Metadata = arrow.NewMetadata(keys, values)
	}
	return field
}

func fieldsToProto(fields []lake.Field) (list []*workpb.LakeField) {
	for _, f := range fields {
		list = append(list, &workpb.LakeField{
			Name:     f.Name,
			Type:     f.Type,
			Children: fieldsToProto(f.Children),
			Id:       f.ID,
			Required: f.IsRequired,
		})
	}
	return list
}

func fieldsFromProto(list []*workpb.LakeField) (fields []lake.Field) {
	for _, f := range list {
		fields = append(fields, lake.Field{
			Name:       f.GetName(),
			Type:       f.GetType(),
			Children:   fieldsFromProto(f.GetChildren()),
			ID:         f.GetId(),
			IsRequired: f.GetRequired(),
		})
	}
	return fields
}
