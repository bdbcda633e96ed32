package sql

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/python"
)

// A query with SqlStep.row_by_row runs once for each record batch from a Python function, whose columns are known only
// at run time and may differ between record batches. Each record batch passes through these steps:
//
//  1. replaceUnusedColumns replaces each column that the query doesn't name with a stand-in: a STRUCT with one member,
//     whose name identifies the column and whose value is the row number. This way, large values are not converted,
//     and no types change.
//  2. addTypedNullColumns adds the columns that the query needs but the record batch lacks, and picks a type for each
//     column that has only NULLs.
//  3. DuckDB runs the query. If it can't bind the query, step 2 is repeated with another column or other types.
//  4. columnRestoringOutput replaces the stand-ins in the result with the original values.
//
// The result must not depend on where record batches begin, so a column that the query names must have one type. An
// attempt fails when it meets a second type, and the coordinator compares the types of different attempts.

// standInFieldFormat is the format of the name of a stand-in's member.
const standInFieldFormat = "__column_%d"

// paddingColumnName is the name of an extra column, which ensures that the query has at least one column.
const paddingColumnName = "__spare"

// runPerRecordBatch runs the query over each record batch.
func (r *queryRun) runPerRecordBatch(ctx context.Context) error {
	out := &columnRestoringOutput{
		Output: r.out, readColumnTypes: note.ObservedColumnTypes{}, writtenColumnTypes: note.ObservedColumnTypes{},
	}
	records := format.ReadInputRecords(ctx, r.attempt, r.in)
	// Concatenate small record batches only if the input is stored. With a pipe, that could mean a long wait for
	// the next record.
	if isStored := len(r.in.Parts) > 1 || len(r.in.Parts) == 1 && r.in.Parts[0].EstimatedBytes > 0; isStored {
		records = exchange.CoalesceBatches(records)
	}

	for batch, err := range records {
		if err != nil {
			return err
		}
		if batch.NumCols() == 0 && batch.NumRows() == 0 {
			continue
		}
		out.originalBatch = batch
		if err := r.runOverRecordBatch(ctx, batch, out); err != nil {
			return err
		}
	}
	return nil
}

// nullColumnCandidateTypes are the types to try, in order, for a column that has no values. Several are needed because
// some functions, such as year, refuse the type Null.
var nullColumnCandidateTypes = []arrow.DataType{arrow.Null, &arrow.TimestampType{Unit: arrow.Microsecond}, arrow.ListOf(arrow.Null)}

// maxTypeGuessedColumns is the number of all-NULL columns for which every combination of nullColumnCandidateTypes is
// tried. Any further such columns get the first type.
const maxTypeGuessedColumns = 4

// runOverRecordBatch runs the query over one record batch. If the query needs a column that the record batch lacks, the
// column is added as NULLs.
func (r *queryRun) runOverRecordBatch(ctx context.Context, batch arrow.RecordBatch, out *columnRestoringOutput) (firstErr error) {
	queryInput := replaceUnusedColumns(batch, r.step.spec.GetNames())
	defer queryInput.Release()
	typedBatch, err := python.ResolveColumnTypes(r.attempt, queryInput)
	if err != nil {
		return err
	}
	defer typedBatch.Release()
	if err := r.checkConsistentTypes(queryInput, typedBatch, out.readColumnTypes); err != nil {
		return err
	}

	quiet := *r.attempt
	quiet.ReportRead = func(int64, int64) {}
	var guessed []string
	for try, tries := 0, 1; try < tries; {
		before := guessed
		tries = 1
		guessed = nil
		// The number `try` encodes a combination of candidate types. Written in base len(nullColumnCandidateTypes), it
		// has one digit for each column whose type is guessed. The callback also counts the combinations: with two such
		// columns, `tries` becomes 9, and try 5 selects type 2 for the first column and type 1 for the second.
		complete := r.addTypedNullColumns(typedBatch, func(name string) arrow.DataType {
			guessed = append(guessed, name)
			if len(guessed) > maxTypeGuessedColumns {
				return nullColumnCandidateTypes[0]
			}
			digit := try / tries % len(nullColumnCandidateTypes)
			tries *= len(nullColumnCandidateTypes)
			return nullColumnCandidateTypes[digit]
		})
		// Start over if the list of guessed columns has changed. That happens when the last try found another
		// missing column, or when another batch has revealed a column's type.
		if try > 0 && !slices.Equal(guessed, before) {
			complete.Release()
			try = 0
			continue
		}

		part := processor.Part{Records: func(context.Context) processor.Records {
			return func(yield func(arrow.RecordBatch, error) bool) { yield(complete, nil) }
		}}
		one := &queryRun{step: r.step, attempt: &quiet, in: processor.Input{Format: r.in.Format, Parts: []processor.Part{part}}, out: out}
		err := one.runOverArrow(ctx)
		schema := complete.Schema()
		complete.Release()

		kind, isDuckDBError := duckdb.KindOf(err)
		failedToBind := isDuckDBError && kind == duckdb.KindQuery && !one.hasWrittenRows
		if !failedToBind {
			r.reportColumnTypes(typedBatch, out, one.hasWrittenRows)
			return err
		}
		// Repeat the same try with the missing column added, or else move on to the next combination.
		if name := missingColumnName(err); name != "" && format.FieldIndex(schema, name) < 0 {
			r.step.missingColumns.Store(sqlname.FoldCase(name), name)
		} else {
			try++
			if firstErr == nil {
				firstErr = err
			}
		}
	}
	return firstErr
}

// checkConsistentTypes adds the types of the named columns to those of the attempt's earlier record batches. It fails
// if a column has two. The record batch typedBatch is the result of python.ResolveColumnTypes for queryInput.
func (r *queryRun) checkConsistentTypes(queryInput, typedBatch arrow.RecordBatch, read note.ObservedColumnTypes) error {
	distinct := format.UniqueColumnNames(queryInput.Schema())
	for i, f := range queryInput.Schema().Fields() {
		if variants := python.MixedColumnVariants(f, queryInput.Column(i)); len(variants) > 1 {
			for _, variant := range variants {
				read.Add(sqlname.FoldCase(distinct[i]), topLevelTypeName(variant))
			}
		}
	}

	for i, f := range typedBatch.Schema().Fields() {
		if name := sqlname.FoldCase(f.Name); slices.Contains(r.step.spec.GetNames(), name) {
			recordColumnTypes(read, name, f, typedBatch.Column(i))
		}
	}

	if mixed := read.MixedTypesError(); mixed != nil {
		return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, mixed)
	}
	return nil
}

// maxReportedHiddenColumns keeps the report about a wide table small enough for a note. Hidden columns are the input
// columns of a record batch for which the query wrote no rows; see note.NewColumnReport.
const maxReportedHiddenColumns = 100

// reportColumnTypes sends the coordinator a note with the types of the columns that the query has read and written.
func (r *queryRun) reportColumnTypes(batch arrow.RecordBatch, out *columnRestoringOutput, hasRows bool) {
	if r.attempt.EmitNote == nil || batch.NumRows() == 0 {
		return
	}

	for name := range r.step.missingColumns.Range {
		out.readColumnTypes.Add(name.(string), note.TypeAbsent)
	}
	for _, f := range batch.Schema().Fields() {
		// The query may mention a column that it doesn't read, as in EXCLUDE.
		if name := sqlname.FoldCase(f.Name); strings.Contains(sqlname.FoldCase(r.step.sql), strings.ReplaceAll(name, `"`, `""`)) {
			out.readColumnTypes.Add(name, note.TypeOnlyNulls)
		}
	}

	var hidden []string
	for i, column := range out.originalBatch.Columns() {
		name := sqlname.FoldCase(out.originalBatch.ColumnName(i))
		// A column with only NULLs may not be real, because an earlier query may have added it for a missing name.
		mayBeAdded := column.NullN() == column.Len()
		if !hasRows && !mayBeAdded && len(hidden) < maxReportedHiddenColumns {
			hidden = append(hidden, name)
		}
	}

	columnNames := strings.Join(format.UniqueColumnNames(out.originalBatch.Schema()), ", ")
	r.attempt.EmitNote(note.NewColumnReport(
		fmt.Sprint(r.attempt.StepIndex), fmt.Sprintf("%.300s", columnNames), out.readColumnTypes, out.writtenColumnTypes, hidden...))
}

// recordColumnTypes records a column's type. The parts of a nested column count as columns of their own, such as tags[]
// or user.id, so that a part that has only NULLs has no type either.
func recordColumnTypes(types note.ObservedColumnTypes, name string, f arrow.Field, column arrow.Array) {
	if column.NullN() == column.Len() {
		types.Add(name, note.TypeOnlyNulls)
		return
	}

	types.Add(name, topLevelTypeName(f))
	switch nested := column.(type) {
	case *array.Struct:
		for k, member := range format.ChildFields(f) {
			recordColumnTypes(types, name+"."+member.Name, member, nested.Field(k))
		}
	case array.ListLike:
		recordColumnTypes(types, name+"[]", nested.DataType().(arrow.ListLikeType).ElemField(), nested.ListValues())
	case array.ExtensionArray:
		if storage := nested.Storage(); arrow.IsNested(storage.DataType().ID()) {
			recordColumnTypes(types, name, arrow.Field{Type: storage.DataType()}, storage)
		}
	}
}

// topLevelTypeName returns a field's type without the types of its parts. It leaves out the width of an exact number,
// which limits a query's results but doesn't change them.
func topLevelTypeName(f arrow.Field) string {
	typ := format.FieldSQLType(f)
	nested := textreader.ParseNestedType(typ)
	_, scale, isDecimal := sqltype.ParseDecimal(typ)

	switch {
	case sqltype.IsInteger(typ):
		typ = "BIGINT"
	case isDecimal:
		typ = sqltype.FormatDecimal(sqltype.MaxDecimalPrecision, scale)
	case nested.Kind == "STRUCT":
		names := make([]string, len(nested.FieldNamePrefixes))
		for i := range names {
			names[i] = nested.FieldName(i)
		}
		typ = "STRUCT(" + strings.Join(names, ", ") + ")"
	case nested.Kind != "":
		typ = nested.Kind
	}
	// Remove line breaks, which note.ObservedColumnTypes uses to separate types.
	return fmt.Sprintf("%.200s", strings.ReplaceAll(typ, "\n", " "))
}

// hasNonNullValues reports whether a column contains anything other than NULLs and lists of NULLs.
func hasNonNullValues(column arrow.Array) bool {
	if list, ok := column.(*array.List); ok && list.NullN() < list.Len() {
		column = list.ListValues()
	}
	return column.NullN() < column.Len()
}

var missingColumnPattern = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`(?m)Binder Error: (?:Referenced column|Column|.* does not have a column named) "(.+?)"(?: (?:was )?not found| in \w+ list not found| does not exist on left| referenced that exists|$)`)
})

// missingColumnName returns the name of the missing column if err is DuckDB's error about an unknown column. Otherwise
// it returns "".
func missingColumnName(err error) string {
	if match := missingColumnPattern().FindStringSubmatch(fmt.Sprint(err)); match != nil {
		// In an error about EXCLUDE, a name that needs quotes in SQL has a second pair of quotes. Remove them.
		if name := match[1]; len(name) > 2 && name[0] == '"' {
			return strings.ReplaceAll(name[1:len(name)-1], `""`, `"`)
		}
		return match[1]
	}
	return ""
}

// addTypedNullColumns adds a column of NULLs for each column that the query is known to need but the record batch
// lacks. It also picks a type for each column that has only NULLs. That is the column's type in the latest record batch
// where it had values, or else the type that guess returns.
func (r *queryRun) addTypedNullColumns(batch arrow.RecordBatch, guess func(name string) arrow.DataType) arrow.RecordBatch {
	fields := batch.Schema().Fields()
	columns := slices.Clone(batch.Columns())
	rows := int(batch.NumRows())

	var missing []string
	for _, name := range r.step.missingColumns.Range {
		missing = append(missing, name.(string))
	}
	for _, name := range slices.Sorted(slices.Values(missing)) {
		if format.FieldIndex(batch.Schema(), name) < 0 && rows > 0 {
			fields = append(fields, arrow.Field{Name: name})
			columns = append(columns, array.NewNull(rows))
			if r.attempt.EmitNote != nil {
				r.attempt.EmitNote(note.MissingForQuery.New("column", name))
			}
		}
	}

	for i := 0; i < len(columns) && rows > 0; i++ {
		switch name := sqlname.FoldCase(fields[i].Name); {
		case hasNonNullValues(columns[i]):
			// Remember the type for later record batches, unless it is nested. A column of NULLs of a nested type
			// would take up memory.
			if slices.Contains(r.step.spec.GetNames(), name) && !arrow.IsNested(fields[i].Type.ID()) {
				r.step.lastNonNullFields.Store(name, fields[i])
			}
		case columns[i].NullN() == rows:
			var like arrow.Field
			if latest, ok := r.step.lastNonNullFields.Load(name); ok {
				like = latest.(arrow.Field)
			} else {
				like.Type = guess(name)
			}
			like.Name = fields[i].Name
			like.Nullable = true
			fields[i], columns[i] = like, array.MakeArrayOfNull(memory.DefaultAllocator, like.Type, rows)
		default: // the column has only lists of NULLs
			fields[i].Type = arrow.ListOf(arrow.Null)
			columns[i] = format.ReinterpretAs(columns[i].Data(), fields[i].Type)
			defer columns[i].Release()
		}
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows())
}

// replaceUnusedColumns replaces each column that is not listed in names with a stand-in: a small STRUCT that holds only
// the row number. It also adds the column paddingColumnName.
func replaceUnusedColumns(batch arrow.RecordBatch, names []string) arrow.RecordBatch {
	numbers := array.NewInt64Builder(memory.DefaultAllocator)
	for row := range batch.NumRows() {
		numbers.Append(row)
	}

	fields := batch.Schema().Fields()
	columns := slices.Clone(batch.Columns())
	rows := numbers.NewArray()
	for i, name := range format.UniqueColumnNames(batch.Schema()) {
		if !slices.Contains(names, sqlname.FoldCase(name)) {
			// Ignore the error, because creating a struct with a single member can't fail.
			columns[i], _ = array.NewStructArray([]arrow.Array{rows}, []string{fmt.Sprintf(standInFieldFormat, i)})
			fields[i] = arrow.Field{Name: fields[i].Name, Type: columns[i].DataType()}
		}
	}

	fields = append(fields, arrow.Field{Name: paddingColumnName, Type: rows.DataType()})
	columns = append(columns, rows)
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows())
}

// columnRestoringOutput is an output that undoes replaceUnusedColumns. It replaces each stand-in column of the query's
// result with the original input values.
type columnRestoringOutput struct {
	processor.Output
	originalBatch arrow.RecordBatch
	// readColumnTypes and writtenColumnTypes have the types of the columns that the query has read and computed in this
	// attempt.
	readColumnTypes, writtenColumnTypes note.ObservedColumnTypes
	hasWritten                          bool
}

// WriteRecords restores the original values in a record batch of the query's result, and writes it.
func (o *columnRestoringOutput) WriteRecords(batch arrow.RecordBatch) (err error) {
	if o.hasWritten && batch.NumRows() == 0 {
		return nil
	}
	o.hasWritten = true

	fields := batch.Schema().Fields()
	columns := slices.Clone(batch.Columns())
	for i, f := range slices.Backward(fields) {
		if strings.HasPrefix(f.Name, paddingColumnName) {
			fields = slices.Delete(fields, i, i+1)
			columns = slices.Delete(columns, i, i+1)
			continue
		}

		standIn, ok := f.Type.(*arrow.StructType)
		if !ok || standIn.NumFields() != 1 {
			recordColumnTypes(o.writtenColumnTypes, f.Name, f, columns[i])
			continue
		}

		var at int
		if _, err := fmt.Sscanf(standIn.Field(0).Name, standInFieldFormat, &at); err != nil {
			continue
		}
		fields[i] = o.originalBatch.Schema().Field(at)
		fields[i].Name = f.Name
		rowNumbers := columns[i].(*array.Struct).Field(0).(*array.Int64).Int64Values()
		columns[i], err = exchange.TakeColumnRows(o.originalBatch.Column(at), rowNumbers)
		if err != nil {
			return processor.Fatal("a query can't pass the column %q on: %v", f.Name, err)
		}
		defer columns[i].Release()
	}

	restored := array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows())
	defer restored.Release()
	return o.Output.WriteRecords(restored)
}
