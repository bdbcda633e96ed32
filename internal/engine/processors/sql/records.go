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

// parts yields the Arrow records of all input parts, and counts them as read. The record batches implement
// processor.Placed.
func (r *run) parts(ctx context.Context) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		added := slices.DeleteFunc(slices.Clone(r.columns), func(c *workpb.Column) bool { return !fromPath(r.in, c) })
		var first *arrow.Schema
		for _, part := range r.in.Parts {
			row := part.Offset
			for batch, err := range part.Records(ctx) {
				if err == nil {
					first = cmp.Or(first, batch.Schema())
					err = checkNames(first, batch)
				}
				if err != nil {
					yield(nil, err)
					return
				}
				r.a.Read(batch.NumRows(), 0)
				batch = withPathColumns(batch, part, added)
				more := yield(format.Rows{RecordBatch: batch, File: part.Name, First: row}, nil)
				row += batch.NumRows()
				batch.Release()
				if !more {
					return
				}
			}
			r.a.Read(0, part.Bytes)
		}
	}
}

// checkNames refuses a batch whose column names differ from those of the first batch. The check is needed because
// a stream matches columns by position, and compares only their types.
func checkNames(first *arrow.Schema, batch arrow.RecordBatch) error {
	if schema := batch.Schema(); schema != first && batch.NumRows() > 0 && !slices.EqualFunc(first.Fields(), schema.Fields(), sameNames) {
		return processor.Fatal("a query's input changes its columns from %v to %v: declare the columns of the stage before it", first.Fields(), schema.Fields())
	}
	return nil
}

// sameNames compares the names of two fields and of their nested STRUCT fields, ignoring case.
func sameNames(a, b arrow.Field) bool {
	return sqlname.Equal(a.Name, b.Name) && slices.EqualFunc(structFields(a.Type), structFields(b.Type), sameNames)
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
		value, ok := format.PlaceValue(part, c.GetName())
		values := array.NewStringBuilder(memory.DefaultAllocator)
		values.AppendValues(slices.Repeat([]string{value}, int(batch.NumRows())), slices.Repeat([]bool{ok}, int(batch.NumRows())))
		fields = append(fields, arrow.Field{Name: c.GetName(), Type: values.Type(), Nullable: true})
		columns = append(columns, values.NewArray())
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows())
}

// records runs the query over Arrow records. It casts their columns to the step's types, because some DuckDB types
// have no Arrow equivalent.
func (r *run) records(ctx context.Context) error {
	records := r.parts(ctx)
	isEmpty := false
	if len(r.columns) == 0 || slices.ContainsFunc(r.columns, isTensor) {
		records = rowsFirst(records, func() { isEmpty = true })
	}
	stream, err := duckdb.NewStream(ctx, r.withTickets(ctx, records, func(first arrow.RecordBatch) ([]*workpb.Column, error) {
		r.noteNanoseconds(first.Schema())
		if len(r.columns) > 0 {
			return r.columns, r.openStash(ctx, r.columns, first)
		}
		r.found = typedColumns(first.Schema())
		return r.found, r.openStash(ctx, r.found, first)
	}))
	if err != nil {
		return err
	}
	if stream.Schema() == nil || isEmpty && stream.Schema().NumFields() == 0 {
		stream.Close()
		return r.empty(ctx)
	}
	columns := r.stash.shown(r.columns)
	if len(columns) == 0 {
		columns = columnsOf(stream.Schema())
	}
	err = r.overStream(ctx, stream, newView(columns, stream.Schema()))
	// The query failed to bind, but the input has no rows, so its columns and types may not be the real ones.
	// Treat the batch as if it had no input at all.
	if err != nil && isEmpty && strings.Contains(err.Error(), "Binder Error") {
		return r.empty(ctx)
	}
	return err
}

// noteNanoseconds emits a note about the columns that lose their nanoseconds. The planner can't emit this note for
// a function's results, because it doesn't know their types.
func (r *run) noteNanoseconds(schema *arrow.Schema) {
	for _, f := range schema.Fields() {
		isRead := len(r.columns) == 0 || format.Find(r.columns, f.Name) != nil
		if isRead && r.a.Note != nil && format.AnyField(f, format.LosesNanoseconds) {
			r.a.Note(note.ChangedOnRead.New("column", f.Name, "change", format.InMicroseconds))
		}
	}
}

// rowsFirst filters out empty batches. If all batches are empty, it calls onEmpty, and then yields one empty
// batch.
func rowsFirst(records processor.Records, onEmpty func()) processor.Records {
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
			none := processor.None(schema)
			defer none.Release()
			yield(none, nil)
		}
	}
}

// overStream runs the query over a stream, and closes the stream.
func (r *run) overStream(ctx context.Context, stream *duckdb.Stream, v view) error {
	err := r.with(ctx, kind{stream: v.sql()}, func(i *instance) error { return r.stream(ctx, i, v, stream) })
	stream.Close()
	// Prefer the stream's error, unless the stream was only cancelled because the query had failed.
	if err != nil && stream.Err() != nil && ctx.Err() == nil && stream.Err() != context.Canceled {
		return stream.Err()
	}
	return err
}

// stream attaches an Arrow stream as the table `batch`, and runs the query. An Arrow stream can be read only once.
// So if the query scans `batch` more than once, the records are first copied into a real table.
func (r *run) stream(ctx context.Context, i *instance, v view, stream *duckdb.Stream) error {
	stream.Rows = r.batchRows()
	if err := i.db.Attach(stream); err != nil {
		return err
	}
	if from := v.sql(); i.view != from || !stream.Schema().Equal(i.schema) {
		if err := i.define(ctx, from); err != nil {
			return err
		}
		i.view = from
		i.schema = stream.Schema()
	}
	// Count the query's scans of `batch`, except in two cases that always need a copy: the Before statements may
	// read the batch too, and a recursive query reads it repeatedly.
	if len(r.q.step.GetBefore()) == 0 && !r.q.step.GetRecursive() {
		switch reads, err := i.db.Reads(r.q.sql); {
		case err != nil:
			return err
		case reads < 2:
			return r.query(ctx, i)
		}
	}
	return r.overTable(ctx, i, "AS "+v.without(r.q.step.GetUnread()).sql())
}

// exported wraps a query so that each result column has a type that converts to Arrow without loss.
func exported(query string, result []*workpb.Column) string {
	inner := make([]string, len(result))
	items := make([]string, len(result))
	casts := false
	for i, c := range result {
		inner[i] = fmt.Sprint("c", i)
		value := inner[i]
		if typ := format.ExportedType(c.GetType()); typ != c.GetType() {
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

// columnsOf returns the columns for an Arrow schema. It sets a column's type only if the field's metadata names a
// DuckDB type that Arrow lacks.
func columnsOf(schema *arrow.Schema) []*workpb.Column {
	var columns []*workpb.Column
	for i, name := range format.Distinct(schema) {
		c := &workpb.Column{Name: name}
		if format.HasMarks(schema.Field(i)) {
			c.Type = format.FieldType(schema.Field(i))
		}
		columns = append(columns, c)
	}
	return columns
}
