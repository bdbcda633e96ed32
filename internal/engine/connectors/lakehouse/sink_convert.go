package lakehouse

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file converts a result's records to the columns of the output table, before they are written to data files.
// Whenever the records' schema changes, adaptToSchema decides the table's columns and maps the input to them. Then
// convertBatch casts each column, fills missing ones with NULLs, and checks the values against the table's constraints.
// A cast that would change a value is an error.

// recordConverter converts records to the columns of a table. It matches columns by name, and changes no value. Records
// may change the columns; see sink_schema_evolution.go.
type recordConverter struct {
	table       *TableSink
	baseColumns []lake.Field   // the columns that records may extend; for a new table, nil until the first records arrive
	columns     []lake.Field   // baseColumns, with the fields that records have added
	onNote      func(*pb.Note) // receives the notes; may be nil
	// shouldReplaceColumns means that the columns of the next records replace the table's.
	shouldReplaceColumns bool

	inputSchema, outputSchema *arrow.Schema // the last batch's schema before and after conversion
	inferredFields            []arrow.Field // the last batch's inferFieldsFromValues
	inputIndexByColumn        []int         // each table column's index in inputSchema; -1 if the records lack it
}

// newRecordConverter returns a converter for the planned columns.
func (t *TableSink) newRecordConverter() *recordConverter {
	planned := fieldsFromProto(t.plannedTable.GetColumns())
	return &recordConverter{table: t, baseColumns: planned, columns: planned}
}

func (rc *recordConverter) emitNote(n *pb.Note) {
	if rc.onNote != nil {
		rc.onNote(n)
	}
}

// PlanColumns implements sink.LakehouseTable. For an append, it returns the table's columns without the result's new
// ones. The attempts add those, so that a result without rows adds none.
func (t *TableSink) PlanColumns(
	result []*workpb.Column, mayBeNull func(typ string) bool, onNote func(*pb.Note),
) ([]*workpb.LakeField, error) {
	converter := t.newRecordConverter()
	isAppend := converter.columns != nil && !t.OverwritesSchema()
	if !isAppend {
		converter.shouldReplaceColumns = true
		converter.onNote = onNote
	}

	resultSchema := format.ToArrowSchema(result)
	if err := converter.adaptToSchema(resultSchema, fieldsWithUniqueNames(resultSchema)); err != nil {
		return nil, err
	}

	// Report a type mismatch now, unless the column may turn out to contain only NULLs, which fit every type.
	for i, at := range converter.inputIndexByColumn {
		if at < 0 {
			continue
		}
		mayConvert := format.MayConvertToSimpleType(converter.inputSchema.Field(at), converter.outputSchema.Field(i))
		if !mayConvert && !mayBeNull(result[at].GetType()) {
			return nil, converter.typeMismatchError(i, "")
		}
	}

	if isAppend {
		return t.plannedTable.GetColumns(), nil
	}
	return fieldsToProto(converter.columns), nil
}

// adaptToSchema prepares the converter for records with the given schema, and updates rc.columns if the records change
// them. The inferred fields are the schema's fields as inferFieldsFromValues returns them.
func (rc *recordConverter) adaptToSchema(inputSchema *arrow.Schema, inferredFields []arrow.Field) (err error) {
	fields := fieldsWithUniqueNames(inputSchema)
	before := rc.columns
	switch {
	case rc.baseColumns == nil:
		rc.columns, err = rc.table.columnsForNewTable(fields)
		rc.baseColumns = rc.columns
	case rc.shouldReplaceColumns:
		err = rc.replaceColumns(inferredFields)
		rc.baseColumns = rc.columns
	default:
		err = rc.extendColumns(inferredFields)
	}
	if err != nil {
		return err
	}
	if !lake.SameFields(before, rc.columns) {
		if err := rc.table.checkFieldNamesUnique(rc.columns, "", map[string]string{}); err != nil {
			return err
		}
	}

	rc.shouldReplaceColumns = false
	rc.inferredFields = inferredFields

	// Find each of the table's columns in the input.
	inputIndexes := make([]int, len(rc.columns))
	outputFields := make([]arrow.Field, len(rc.columns))
	for i, c := range rc.columns {
		outputFields[i] = toArrowField(c)
		inputIndexes[i] = slices.IndexFunc(fields, func(field arrow.Field) bool { return sqlname.Equal(field.Name, c.Name) })
		if inputIndexes[i] >= 0 {
			continue
		}
		if c.IsRequired || rc.table.isPartitionColumn(c.Name) {
			return rc.missingColumnError(c.Name)
		}
		rc.warnColumnChange(c.Name, "is in the table, but not in the result, so it is NULL in the new rows")
	}

	rc.inputSchema = inputSchema
	rc.outputSchema = arrow.NewSchema(outputFields, nil)
	rc.inputIndexByColumn = inputIndexes
	return checkPartitionColumns(rc.columns, rc.table.partitionBy())
}

func (rc *recordConverter) missingColumnError(column string) error {
	return processor.Fatal("the result lacks the column %.100q, which the table %s needs: select it", column, rc.table.folderOrURL)
}

func inconsistentColumnsError() error {
	return processor.Fatal("the result's columns differ from batch to batch, and a table has one schema: declare the last stage's columns, as with --columns")
}

// typeMismatchError returns the error for a result type that doesn't fit column i. The argument detail describes the
// offending value.
func (rc *recordConverter) typeMismatchError(i int, detail string) error {
	column := rc.columns[i]
	resultField := rc.inputSchema.Field(rc.inputIndexByColumn[i])
	remedies := fmt.Sprintf("to round or cut the values, select CAST(%s AS %s) AS %[1]s", duckdb.QuoteName(column.Name), formatTypeForMessage(column))
	if widening := rc.table.formatWideningAdvice(column, resultField); widening != "" {
		remedies = widening + note.LineBreak + "or " + remedies
	}
	return processor.Fatal("the column %.60q is %s in the table %s, but %.200s in the result%s%s",
		column.Name, formatTypeForMessage(column), rc.table.folderOrURL, format.FieldSQLType(resultField), detail, note.LineBreak+remedies)
}

// convertBatch converts a batch. The caller releases the result.
func (rc *recordConverter) convertBatch(batch arrow.RecordBatch) (_ arrow.RecordBatch, err error) {
	if err := format.CheckFitsEmptyText(batch, rc.table.job.GetPlan().GetFileEncoding().GetExisting().GetEmptyText()); err != nil {
		return nil, err
	}

	inferredFields := inferFieldsFromValues(batch)
	isAdapted := rc.inputSchema != nil && format.SameSchema(rc.inputSchema, batch.Schema()) &&
		slices.EqualFunc(rc.inferredFields, inferredFields, arrow.Field.Equal)
	if !isAdapted {
		if err := rc.adaptToSchema(batch.Schema(), inferredFields); err != nil {
			return nil, err
		}
	}

	columns := make([]arrow.Array, len(rc.inputIndexByColumn))
	for i, at := range rc.inputIndexByColumn {
		if field := rc.outputSchema.Field(i); at < 0 {
			columns[i], err = format.ConvertToSimpleType(array.NewNull(int(batch.NumRows())), arrow.Field{Type: arrow.Null}, field)
		} else {
			columns[i], err = format.ConvertToSimpleType(batch.Column(at), rc.inputSchema.Field(at), field)
		}
		if err != nil {
			return nil, rc.typeMismatchError(i, " ("+err.Error()+")")
		}
		defer columns[i].Release()
		if err := rc.checkValues(rc.columns[i], columns[i]); err != nil {
			return nil, err
		}
	}
	return rc.withComputedPartitions(columns, batch.NumRows())
}

// checkValues refuses values that the table can't hold. A stream can't leave this check to the table's commit,
// because its epoch is already committed by then.
func (rc *recordConverter) checkValues(c lake.Field, values arrow.Array) error {
	if hasNullInRequiredField(c, values, 0, values.Len()) {
		return processor.Fatal("the table %s allows no NULL in the column %.60q, or in a part of it: filter such rows out, or use coalesce()", rc.table.folderOrURL, c.Name)
	}

	if !rc.table.isPartitionColumn(c.Name) {
		return nil
	}
	for row := range values.Len() {
		if values.IsValid(row) && !rc.table.isValidPartitionValue(values, row) {
			return processor.Fatal("%s tables can't have the value %q in the partition column %.60q: make it NULL, as with nullif()",
				rc.table.formatDisplayName(), format.NewTextAppender(values)(nil, row), c.Name)
		}
	}
	return nil
}

func matchesSQLName(name string) func(string) bool {
	return func(other string) bool { return sqlname.Equal(name, other) }
}

// isValidPartitionValue reports whether a partition value would be read back unchanged from the table's log. An empty
// text is not: Delta reads it as NULL.
func (t *TableSink) isValidPartitionValue(values arrow.Array, row int) bool {
	switch c := values.(type) {
	case *array.String:
		return t.isIceberg() || c.Value(row) != ""
	case *array.Date32:
		return hasFourDigitYear(c.Value(row).ToTime())
	case *array.Timestamp:
		return hasFourDigitYear(time.UnixMicro(int64(c.Value(row))))
	}
	return true
}

// hasNullInRequiredField reports whether a required field is NULL in any of the rows [from, to). A NULL doesn't count
// if the field's parent is NULL too.
func hasNullInRequiredField(f lake.Field, values arrow.Array, from, to int) bool {
	if !mayHaveNullInRequiredField(f, values) {
		return false
	}

	for row := from; row < to; row++ {
		if values.IsNull(row) && f.IsRequired {
			return true
		}
		for i, child := range f.Children {
			inner, start, end := childValuesOfRow(values, i, row)
			if values.IsValid(row) && hasNullInRequiredField(child, inner, start, end) {
				return true
			}
		}
	}
	return false
}

// mayHaveNullInRequiredField reports whether f, or a field nested in it, is required and has any NULL. It is a quick
// check before hasNullInRequiredField.
func mayHaveNullInRequiredField(f lake.Field, values arrow.Array) bool {
	for i, child := range f.Children {
		if values.Len() == 0 {
			break
		} else if inner, _, _ := childValuesOfRow(values, i, 0); mayHaveNullInRequiredField(child, inner) {
			return true
		}
	}
	return f.IsRequired && values.NullN() > 0
}

// childValuesOfRow returns a child array of a nested column, and the range [from, to) of its values that belong to a
// row.
func childValuesOfRow(values arrow.Array, child, row int) (inner arrow.Array, from, to int) {
	if structs, ok := values.(*array.Struct); ok {
		return structs.Field(child), row, row + 1
	}
	lists := values.(array.ListLike)
	start, end := lists.ValueOffsets(row)
	if maps, ok := values.(*array.Map); ok {
		return []arrow.Array{maps.Keys(), maps.Items()}[child], int(start), int(end)
	}
	return lists.ListValues(), int(start), int(end)
}

// attemptWriter is the output of one attempt.
type attemptWriter struct {
	*sink.TableWriter
	ctx       context.Context
	converter *recordConverter
}

// reloadTableColumns gives the converter the table's current columns, and reports whether they differ from the planned
// ones. A resumed job keeps its plan, although the user may have altered the table as an error advised. The commit
// checks that the job's earlier files still fit.
func (w *attemptWriter) reloadTableColumns() bool {
	converter := w.converter
	t := converter.table
	if t.OverwritesSchema() || !lake.SameFields(converter.columns, converter.baseColumns) {
		return false
	}

	s, _ := t.loadCurrentSnapshot(w.ctx) // after an error, the caller's own error stands
	if s == nil || s.TableID != t.plannedTable.GetId() || lake.SameFields(s.Columns, converter.baseColumns) {
		return false
	}

	converter.baseColumns = s.Columns
	converter.columns = s.Columns
	converter.inputSchema = nil
	return true
}

// OnNote implements sink.NoteReporter.
func (w *attemptWriter) OnNote(onNote func(*pb.Note)) { w.converter.onNote = onNote }

// WriteRecords implements sink.AttemptWriter.
func (w *attemptWriter) WriteRecords(batch arrow.RecordBatch) error {
	if batch.NumRows() == 0 { // skip an empty batch, because its columns may be placeholders
		return nil
	}

	before := w.converter.columns
	converted, err := w.converter.convertBatch(batch)
	if err != nil && w.reloadTableColumns() {
		converted, err = w.converter.convertBatch(batch)
	}
	if err != nil {
		return err
	}
	defer converted.Release()

	// The planner didn't know the columns, so the values have decided their types.
	if before == nil {
		var guessed []*workpb.Column
		for _, c := range w.converter.columns {
			guessed = append(guessed, &workpb.Column{Name: c.Name, Type: fullDuckDBType(c)})
		}
		w.converter.emitNote(sink.GuessedTypesNote(w.converter.table.folderOrURL, guessed))
	}

	// A data file has one schema, so new columns need a new file.
	if !lake.SameFields(before, w.converter.columns) {
		if err := w.EndFile(); err != nil {
			return err
		}
	}
	return w.TableWriter.WriteRecords(converted)
}

// Finish implements sink.AttemptWriter.
func (w *attemptWriter) Finish() (*workpb.Output, error) {
	if lake.SameFields(w.converter.columns, fieldsFromProto(w.converter.table.plannedTable.GetColumns())) {
		return w.TableWriter.Finish(nil)
	}
	return w.TableWriter.Finish(fieldsToProto(w.converter.columns))
}
