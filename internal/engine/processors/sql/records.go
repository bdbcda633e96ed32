package sql

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file runs a query over Arrow records, such as the output of another step. The records are attached to a DuckDB
// instance as a stream, and `batch` becomes a view that casts the stream's columns to their SQL types.

// readInputRecords yields the Arrow records of all input parts, and counts them as read. The record batches implement
// processor.RowLocator.
func (r *queryRun) readInputRecords(ctx context.Context) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		added := slices.DeleteFunc(slices.Clone(r.inputColumns), func(c *workpb.Column) bool { return !isPathColumn(r.in, c) })
		var first *arrow.Schema
		for _, part := range r.in.Parts {
			row := part.Offset
			for batch, err := range part.Records(ctx) {
				if err == nil {
					first = cmp.Or(first, batch.Schema())
					err = checkSameColumnNames(first, batch)
				}
				if err != nil {
					yield(nil, err)
					return
				}

				r.attempt.ReportRead(batch.NumRows(), 0)
				batch = withPathColumns(batch, part, added)
				more := yield(format.PositionedBatch{RecordBatch: batch, File: part.Name, FirstRowNumber: row}, nil)
				row += batch.NumRows()
				batch.Release()
				if !more {
					return
				}
			}
			r.attempt.ReportRead(0, part.EstimatedBytes)
		}
	}
}

// checkSameColumnNames refuses a batch whose column names differ from those of the first batch. The check is needed
// because a stream matches columns by position, and compares only their types.
func checkSameColumnNames(first *arrow.Schema, batch arrow.RecordBatch) error {
	schema := batch.Schema()
	if schema == first || batch.NumRows() == 0 {
		return nil
	}
	if !slices.EqualFunc(first.Fields(), schema.Fields(), haveSameFieldNames) {
		return processor.Fatal("a query's input changes its columns from %v to %v: declare the columns of the stage before it",
			first.Fields(), schema.Fields())
	}
	return nil
}

// haveSameFieldNames compares the names of two fields and of their nested STRUCT fields, ignoring case.
func haveSameFieldNames(a, b arrow.Field) bool {
	return sqlname.Equal(a.Name, b.Name) && slices.EqualFunc(structFields(a.Type), structFields(b.Type), haveSameFieldNames)
}

// structFields returns the fields of the outermost STRUCTs in a type, which may lie inside lists or maps.
func structFields(t arrow.DataType) []arrow.Field {
	switch t := t.(type) {
	case *arrow.StructType:
		return t.Fields()
	case *arrow.MapType:
		return append(structFields(t.KeyType()), structFields(t.ItemType())...)
	case arrow.ListLikeType:
		return structFields(t.Elem())
	}
	return nil
}

// withPathColumns adds `filename` and the columns from folder names to a part's records. The caller must release
// the result.
func withPathColumns(batch arrow.RecordBatch, part processor.Part, added []*workpb.Column) arrow.RecordBatch {
	if len(added) == 0 {
		batch.Retain()
		return batch
	}

	fields := batch.Schema().Fields()
	columns := slices.Clone(batch.Columns())
	for _, c := range added {
		value, ok := format.ColumnValueFromPath(part, c.GetName())
		values := array.NewStringBuilder(memory.DefaultAllocator)
		values.AppendValues(slices.Repeat([]string{value}, int(batch.NumRows())), slices.Repeat([]bool{ok}, int(batch.NumRows())))
		fields = append(fields, arrow.Field{Name: c.GetName(), Type: values.Type(), Nullable: true})
		columns = append(columns, values.NewArray())
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows())
}

// runOverArrow runs the query over Arrow records. It casts their columns to the step's types, because some DuckDB types
// have no Arrow equivalent.
func (r *queryRun) runOverArrow(ctx context.Context) error {
	records := r.readInputRecords(ctx)
	// If the first record batch decides the columns or which tensors to stash, it should be one with rows.
	isEmpty := false
	if len(r.inputColumns) == 0 || slices.ContainsFunc(r.inputColumns, isTensor) {
		records = skipEmptyBatches(records, func() { isEmpty = true })
	}

	// NewStream waits for the first record batch, so isEmpty and r.tensorStash are final once it returns.
	stream, err := duckdb.NewStream(ctx, r.stashLargeTensors(ctx, records, func(first arrow.RecordBatch) ([]*workpb.Column, error) {
		r.warnAboutLostNanoseconds(first.Schema())
		if len(r.inputColumns) > 0 {
			return r.inputColumns, r.maybeOpenTensorStash(ctx, r.inputColumns, first)
		}
		r.inferredInputColumns = typedColumnsFromSchema(first.Schema())
		return r.inferredInputColumns, r.maybeOpenTensorStash(ctx, r.inferredInputColumns, first)
	}))
	if err != nil {
		return err
	}

	if stream.Schema() == nil || isEmpty && (stream.Schema().NumFields() == 0 || format.IsPlaceholderSchema(r.inferredInputColumns)) {
		stream.Close()
		return r.runOverEmptyInput(ctx, nil)
	}

	columns := r.tensorStash.withRefColumnTypes(r.inputColumns)
	if len(columns) == 0 {
		columns = columnsFromSchema(stream.Schema())
	}
	err = r.runOverStream(ctx, stream, newStreamView(columns, stream.Schema()))
	// The query failed to bind, but the input has no rows, so its columns and types may not be the real ones.
	// Keep only their names.
	if err != nil && isEmpty && strings.Contains(err.Error(), "Binder Error") {
		return r.runOverEmptyInput(ctx, format.ColumnNames(columns))
	}
	return err
}

// warnAboutLostNanoseconds emits a note about the columns that lose their nanoseconds. The planner can't emit this note
// for a function's results, because it doesn't know their types.
func (r *queryRun) warnAboutLostNanoseconds(schema *arrow.Schema) {
	for _, f := range schema.Fields() {
		isRead := len(r.inputColumns) == 0 || format.FindColumn(r.inputColumns, f.Name) != nil
		if isRead && r.attempt.EmitNote != nil && format.AnyNestedField(f, format.LosesNanoseconds) {
			r.attempt.EmitNote(note.ChangedOnRead.New("column", f.Name, "change", format.NanosecondLossWarning))
		}
	}
}

// skipEmptyBatches filters out empty batches. If all batches are empty, it calls onEmpty, and then yields one empty
// batch.
func skipEmptyBatches(records processor.Records, onEmpty func()) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		var schema *arrow.Schema
		hasRows := false
		for batch, err := range records {
			if err == nil && batch.NumRows() == 0 {
				schema = cmp.Or(schema, batch.Schema())
			} else {
				hasRows = true
				if !yield(batch, err) {
					return
				}
			}
		}

		if !hasRows && schema != nil {
			onEmpty()
			none := processor.NewEmptyBatch(schema)
			defer none.Release()
			yield(none, nil)
		}
	}
}

// runOverStream runs the query over a stream, and closes the stream.
func (r *queryRun) runOverStream(ctx context.Context, stream duckdb.Stream, v streamView) error {
	err := r.withInstanceAndTables(ctx, instanceRequirements{batchViewSQL: v.batchViewSQL()}, func(i *instance) error {
		return r.attachStreamAndRun(ctx, i, v, stream)
	})
	stream.Close()

	// Prefer the stream's error, unless the stream was only cancelled because the query had failed.
	hasStreamFailed := stream.Err() != nil && stream.Err() != context.Canceled
	if err != nil && hasStreamFailed && ctx.Err() == nil {
		return stream.Err()
	}
	return err
}

// attachStreamAndRun attaches an Arrow stream as the table `batch`, and runs the query. An Arrow stream can be read
// only once. So if the query scans `batch` more than once, the records are first copied into a real table.
func (r *queryRun) attachStreamAndRun(ctx context.Context, i *instance, v streamView, stream duckdb.Stream) error {
	stream.SetEstimatedRows(r.batchCardinalityHint())
	if err := i.db.AttachStream(stream); err != nil {
		return err
	}

	if from := v.batchViewSQL(); i.batchViewSQL != from || !stream.Schema().Equal(i.batchSchema) {
		if err := i.createBatchView(ctx, from); err != nil {
			return err
		}
		i.batchViewSQL = from
		i.batchSchema = stream.Schema()
	}

	// Count the query's scans of `batch`, except in two cases that always need a copy: the Before statements may
	// read the batch too, and a recursive query reads it repeatedly.
	if len(r.step.spec.GetBefore()) == 0 && !r.step.spec.GetRecursive() {
		switch reads, err := i.db.CountStreamScans(r.step.sql); {
		case err != nil:
			return err
		case reads < 2:
			return r.executeAndWriteResult(ctx, i)
		}
	}
	return r.runOverTempTable(ctx, i, "AS "+v.withColumnsAsNull(r.step.spec.GetUnread()).batchViewSQL())
}

// wrapWithArrowCasts wraps a query so that each result column has a type that converts to Arrow without loss.
func wrapWithArrowCasts(query string, result []*workpb.Column) string {
	inner := make([]string, len(result))
	items := make([]string, len(result))
	casts := false
	for i, c := range result {
		inner[i] = fmt.Sprint("c", i)
		value := inner[i]
		if typ := format.CastTypeForExport(c.GetType()); typ != c.GetType() {
			value = fmt.Sprintf("CAST(%s AS %s)", value, typ)
			casts = true
		}
		items[i] = value + " AS " + duckdb.QuoteName(c.GetName())
	}
	if !casts {
		return query
	}
	return fmt.Sprintf("SELECT %s FROM (%s\n) AS answer(%s)", strings.Join(items, ", "), query, strings.Join(inner, ", "))
}

// columnsFromSchema returns the columns for an Arrow schema. It sets a column's type only if the field's metadata names
// a DuckDB type that Arrow lacks.
func columnsFromSchema(schema *arrow.Schema) []*workpb.Column {
	var columns []*workpb.Column
	for i, name := range format.UniqueColumnNames(schema) {
		c := &workpb.Column{Name: name}
		if format.HasTypeTags(schema.Field(i)) {
			c.Type = format.FieldSQLType(schema.Field(i))
		}
		columns = append(columns, c)
	}
	return columns
}
