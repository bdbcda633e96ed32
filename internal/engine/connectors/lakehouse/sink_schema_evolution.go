package lakehouse

import (
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file decides how a result changes the columns of an existing table. An append adds the result's new fields, but
// only to a table that Millrace has created. An overwrite replaces the columns. See "Changing columns" in the package's
// comment for how such a change is committed.

const (
	// maxTableFields limits the fields of a table that gains some. A result whose keys are data, such as a dict with a
	// key for each user, would otherwise add fields without end.
	maxTableFields = 10_000
	// maxTypeTextBytes limits a type in a message.
	maxTypeTextBytes = 200
	// placeholderNullType is the type of a new field that has had only NULLs. The field keeps its position while IDs
	// are assigned, so that attempts with and without values for it give the same IDs to the fields after it.
	placeholderNullType = "NULL"
)

// addedField is a field that a result has, and its table lacks.
type addedField struct {
	path []string // from the column down to the field itself
	lake.Field
}

func (a addedField) String() string { return strings.Join(a.path, ".") }

// extendColumns adds the new columns and fields of a result to rc.columns.
func (rc *recordConverter) extendColumns(resultFields []arrow.Field) error {
	t := rc.table
	columns, added, err := t.extendFields(rc.baseColumns, resultFields, nil)
	switch {
	case err != nil || len(added) == 0:
		return err
	case !t.plannedTable.GetOwn():
		return processor.Fatal("the table %s has no column %.100q, and Millrace adds columns only to tables that it has created"+note.LineBreak+
			"first run this in Spark: %.2000s"+note.LineBreak+"or leave the column out, or rename it with AS", t.folderOrURL, added[0], t.formatSparkAlterTable(added))
	case !slices.ContainsFunc(resultFields, func(c arrow.Field) bool { return lake.FieldIndex(rc.baseColumns, c.Name) >= 0 }):
		return processor.Fatal("the table %s has no column %.100q, nor any other column of the result: check the output's name; "+
			"or rename the columns with AS", t.folderOrURL, added[0])
	case countFields(columns) > maxTableFields:
		return processor.Fatal("the field %.100q would give the table %s more than the limit of %d fields: make its column a MAP or JSON",
			added[len(added)-1], t.folderOrURL, maxTableFields)
	}

	if t.isIceberg() {
		assignFieldIDs(columns, new(max(t.plannedTable.GetLastFieldId(), lake.MaxFieldID(columns))))
	}
	columns, ok := lake.UnifyFields(rc.columns, withoutNullTypedFields(columns))
	if !ok {
		return inconsistentColumnsError()
	}

	for _, a := range added {
		rc.warnColumnChange(a.String(), "is new in the table, as "+formatTypeForMessage(a.Field)+": it is NULL in the earlier rows")
	}
	rc.columns = columns
	return nil
}

// withoutNullTypedFields returns the fields without those of placeholderNullType, at every depth.
func withoutNullTypedFields(fields []lake.Field) (kept []lake.Field) {
	for _, f := range fields {
		if f.Type != placeholderNullType {
			f.Children = withoutNullTypedFields(f.Children)
			kept = append(kept, f)
		}
	}
	return kept
}

// inferFieldsFromValues returns a batch's fields, with types corrected by the values. Readers and functions declare a
// column or a struct's member as text if it has only NULLs. Here it gets the type NULL, so that the table doesn't gain
// a text column for values whose real type is still unknown.
func inferFieldsFromValues(batch arrow.RecordBatch) []arrow.Field {
	fields := fieldsWithUniqueNames(batch.Schema())
	for i := range fields {
		fields[i] = inferFieldFromValues(fields[i], batch.Column(i))
	}
	return fields
}

func inferFieldFromValues(f arrow.Field, values arrow.Array) arrow.Field {
	if f.Type.ID() == arrow.STRING && values.NullN() == values.Len() {
		f.Type = arrow.Null
	} else if structs, ok := values.(*array.Struct); ok {
		members := format.ChildFields(f)
		for i := range members {
			members[i] = inferFieldFromValues(members[i], structs.Field(i))
		}
		f.Type = arrow.StructOf(members...)
	}
	return f
}

// fieldsWithUniqueNames returns a schema's fields, each with a name of its own.
func fieldsWithUniqueNames(schema *arrow.Schema) []arrow.Field {
	fields := schema.Fields()
	for i, name := range format.UniqueColumnNames(schema) {
		fields[i].Name = name
	}
	return fields
}

// extendFields returns a copy of tableFields, with the fields that only resultFields has, at every depth. The path
// leads to the struct that has these fields, and is empty for the columns. A new field whose type is NULL gets
// placeholderNullType, and doesn't count as added, because a later result will show its real type.
func (t *TableSink) extendFields(
	tableFields []lake.Field, resultFields []arrow.Field, path []string,
) (all []lake.Field, added []addedField, _ error) {
	all = slices.Clone(tableFields)
	for _, field := range resultFields {
		field = format.SimplifyFieldType(field)
		fieldPath := append(slices.Clone(path), field.Name)
		if at := lake.FieldIndex(tableFields, field.Name); at >= 0 {
			children, more, err := t.extendChildren(tableFields[at], field, fieldPath)
			if err != nil {
				return nil, nil, err
			}
			all[at].Children = children
			added = append(added, more...)
		} else if field.Type.ID() == arrow.NULL {
			all = append(all, lake.Field{Name: field.Name, Type: placeholderNullType})
		} else {
			newField, unsupportedType := t.toTableField(field.Name, field)
			if unsupportedType != "" {
				return nil, nil, t.unsupportedTypeError(strings.Join(fieldPath, "."), format.FieldSQLType(field), unsupportedType)
			}
			all = append(all, newField)
			added = append(added, addedField{fieldPath, newField})
		}
	}
	return all, added, nil
}

// extendChildren is like extendFields, for the children of a field that both the table and the result have.
func (t *TableSink) extendChildren(tableField lake.Field, resultField arrow.Field, path []string) ([]lake.Field, []addedField, error) {
	children := format.ChildFields(resultField)
	switch {
	case resultField.Type.ID() != toArrowField(tableField).Type.ID(): // the conversion reports that the types differ
		return tableField.Children, nil, nil
	case tableField.Type == "STRUCT" && !haveUniqueNames(children):
		return nil, nil, t.unsupportedTypeError(strings.Join(path, "."), format.FieldSQLType(resultField), format.FieldSQLType(resultField))
	case tableField.Type != "STRUCT": // the children of a list or a map match by position
		for i := range children {
			children[i].Name = tableField.Children[i].Name
		}
	}

	all, added, err := t.extendFields(tableField.Children, children, path)
	if err == nil && tableField.Type == "MAP" && !lake.SameFields(withoutNullTypedFields(all[:1]), tableField.Children[:1]) {
		err = processor.Fatal("the table %s has no column %.100q, and the keys of a map can't gain fields: leave it out", t.folderOrURL, added[0])
	}
	return all, added, err
}

func countFields(fields []lake.Field) int {
	n := len(fields)
	for _, f := range fields {
		n += countFields(f.Children)
	}
	return n
}

// replaceColumns sets rc.columns to a result's columns, as an overwrite does. A column stays as it is in the table if
// the result has the same type for it, or only the type NULL.
func (rc *recordConverter) replaceColumns(resultFields []arrow.Field) error {
	columns, err := rc.table.columnsForNewTable(resultFields)
	if err != nil {
		return err
	}

	for i, c := range columns {
		switch at := lake.FieldIndex(rc.columns, c.Name); {
		case at < 0:
			rc.warnColumnChange(c.Name, "is new in the table, as "+formatTypeForMessage(c))
		case resultFields[i].Type.ID() == arrow.NULL, fullDuckDBType(c) == fullDuckDBType(rc.columns[at]):
			columns[i] = rc.columns[at]
			columns[i].Name = c.Name
		default:
			rc.warnColumnChange(c.Name, "was "+formatTypeForMessage(rc.columns[at])+" in the table, and becomes "+formatTypeForMessage(c))
		}
		if at := slices.IndexFunc(rc.table.partitionBy(), matchesSQLName(c.Name)); at >= 0 { // the log spells these names too
			columns[i].Name = rc.table.partitionBy()[at]
		}
	}

	// Report the columns that the table loses.
	for _, c := range rc.columns {
		if lake.FieldIndex(columns, c.Name) >= 0 {
			continue
		} else if rc.table.isPartitionColumn(c.Name) {
			return rc.missingColumnError(c.Name)
		}
		rc.warnColumnChange(c.Name, "is not in the result, so the table loses it")
	}
	rc.columns = columns
	return nil
}

// fullDuckDBType returns a field's DuckDB type, with the types of its children.
func fullDuckDBType(f lake.Field) string { return format.FieldSQLType(toArrowField(f)) }

// formatTypeForMessage is like fullDuckDBType, for a message.
func formatTypeForMessage(f lake.Field) string {
	return protocol.Truncate(fullDuckDBType(f), maxTypeTextBytes)
}

func (rc *recordConverter) warnColumnChange(column, change string) {
	rc.emitNote(note.ChangedOnWrite.New("column", protocol.Truncate(column, maxTypeTextBytes), "change", change))
}

// formatSparkAlterTable returns the statement by which Spark adds fields to the table.
func (t *TableSink) formatSparkAlterTable(added []addedField) string {
	var name string
	if t.isIceberg() {
		address, _, _ := strings.Cut(t.folderOrURL, "?")
		_, path, _ := strings.Cut(strings.TrimPrefix(address, "iceberg://"), "/")
		name = quoteSparkName(strings.FieldsFunc(path, func(c rune) bool { return c == '/' })...)
	} else {
		folder, _ := location.Abs(location.Clean(t.folderOrURL)) // Describe has reported any error
		name = "delta." + quoteSparkName(folder)
	}

	var fields []string
	for _, a := range added {
		fields = append(fields, quoteSparkName(a.path...)+" "+formatSparkType(a.Field))
	}
	return fmt.Sprintf("ALTER TABLE %s ADD COLUMNS (%s)", name, strings.Join(fields, ", "))
}

// quoteSparkName joins the parts of a name for Spark's SQL. It quotes each part that is not a plain identifier.
func quoteSparkName(parts ...string) string {
	quoted := slices.Clone(parts)
	for i, part := range parts {
		if jobspec.QuoteIdentifierIfNeeded(part) != part {
			quoted[i] = "`" + strings.ReplaceAll(part, "`", "``") + "`"
		}
	}
	return strings.Join(quoted, ".")
}

// sparkTypesByDuckType has the stored types that Spark's SQL spells differently.
var sparkTypesByDuckType = map[string]string{
	"VARCHAR": "STRING", "UUID": "STRING", "BLOB": "BINARY", "TIMESTAMP": "TIMESTAMP_NTZ", textreader.TimestampTZ: "TIMESTAMP", "LIST": "ARRAY",
}

func formatSparkType(f lake.Field) string {
	name := f.Type
	if other := sparkTypesByDuckType[name]; other != "" {
		name = other
	}
	if len(f.Children) == 0 {
		return name
	}
	parts := make([]string, len(f.Children))
	for i, child := range f.Children {
		parts[i] = formatSparkType(child)
		if f.Type == "STRUCT" {
			parts[i] = quoteSparkName(child.Name) + ": " + parts[i]
		}
	}
	return name + "<" + strings.Join(parts, ", ") + ">"
}

// formatWideningAdvice tells the user how to widen a column of the table, so that it can hold the values of a result's
// field. It returns "" if the column's type is the widest there is.
func (t *TableSink) formatWideningAdvice(column lake.Field, resultField arrow.Field) string {
	if t.isIceberg() {
		return "to keep the values in a new column, rename it with AS"
	}

	stored, _ := t.toTableField(column.Name, format.SimplifyFieldType(resultField))
	wanted := fullDuckDBType(widenField(column, stored))
	effect := "keep its rows"
	switch {
	case wanted == fullDuckDBType(column):
		return ""
	case wanted == "DOUBLE" && t.isPartitionColumn(column.Name): // see checkPartitionColumns
		wanted = "DECIMAL(38,18)"
	case strings.Count(wanted, "DOUBLE") > strings.Count(fullDuckDBType(column), "DOUBLE"):
		effect += ", with numbers rounded to about 16 digits"
	}

	query := fmt.Sprintf("SELECT * REPLACE (CAST(%s AS %s) AS %[1]s) FROM input", jobspec.QuoteIdentifierIfNeeded(column.Name), wanted)
	return fmt.Sprintf("to change the table's type and %s, run this before the job: millrace run %s %s -o %[3]s --overwrite",
		effect, shellword.Quote(query), shellword.Quote(t.folderOrURL))
}

// widenField returns a table's field with a type that holds both its own values and those of the result's field. For
// example, INTEGER and BIGINT give BIGINT, and BIGINT and FLOAT give DOUBLE. The last resort is text.
func widenField(tableField, resultField lake.Field) lake.Field {
	if len(tableField.Children) > 0 && tableField.Type == resultField.Type {
		tableField.Children = slices.Clone(tableField.Children)
		for i, child := range tableField.Children {
			if at := lake.FieldIndex(resultField.Children, child.Name); at >= 0 {
				tableField.Children[i] = widenField(child, resultField.Children[at])
			}
		}
		return tableField
	}

	holdsBoth := func(typ string) bool {
		return sqltype.CastCompatibility(typ, tableField.Type) == sqltype.AlwaysFits &&
			sqltype.CastCompatibility(typ, resultField.Type) == sqltype.AlwaysFits
	}
	areNumbers := sqltype.IsNumber(tableField.Type) && sqltype.IsNumber(resultField.Type)
	switch {
	case holdsBoth(tableField.Type):
		return tableField
	case holdsBoth(resultField.Type), tableField.Type == "DATE" && resultField.Type == "TIMESTAMP":
		return lake.Field{Name: tableField.Name, Type: resultField.Type}
	case areNumbers && sqltype.IsExactNumeric(tableField.Type) && sqltype.IsExactNumeric(resultField.Type):
		_, tableScale, _ := sqltype.ParseDecimal(tableField.Type)
		_, resultScale, _ := sqltype.ParseDecimal(resultField.Type)
		return lake.Field{Name: tableField.Name, Type: sqltype.FormatDecimal(sqltype.MaxDecimalPrecision, max(tableScale, resultScale))}
	case areNumbers:
		return lake.Field{Name: tableField.Name, Type: "DOUBLE"}
	}
	return lake.Field{Name: tableField.Name, Type: "VARCHAR"}
}
