package sql

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/sqlname"
)

// A query with SqlStep.row_by_row runs once for each record batch of a Python function. DuckDB gets only the columns
// that the query names. Each other column has a stand-in: a STRUCT whose one member names the column, and holds the
// row's number. So large values are not converted, and no type changes.

// standInName is the format of that member's name.
const standInName = "__column_%d"

// rowByRow runs the query over each record batch.
func (r *run) rowByRow(ctx context.Context) error {
	out := &restorer{Output: r.out}
	for batch, err := range format.InputRecords(ctx, r.a, r.in) {
		if err == nil && batch.NumCols()+batch.NumRows() > 0 {
			out.input = batch
			err = r.overBatch(ctx, batch, out)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// nullTypes are the types that a column without values gets, in the order in which they are tried. Some functions,
// such as year, refuse the type Null.
var nullTypes = []arrow.DataType{arrow.Null, &arrow.TimestampType{Unit: arrow.Microsecond}, arrow.ListOf(arrow.Null)}

// overBatch runs the query over a record batch, in which a missing column is NULL.
func (r *run) overBatch(ctx context.Context, batch arrow.RecordBatch, out processor.Output) (first error) {
	shown := withStandIns(batch, r.q.step.GetNames())
	defer shown.Release()
	settled, err := python.Settle(r.a, shown)
	if err != nil {
		return err
	}
	defer settled.Release()
	quiet := *r.a
	quiet.Read = func(int64, int64) {}
	for types := nullTypes; len(types) > 0; {
		complete := r.withNulls(settled, types[0])
		part := processor.Part{Records: func(context.Context) processor.Records {
			return func(yield func(arrow.RecordBatch, error) bool) { yield(complete, nil) }
		}}
		one := &run{q: r.q, a: &quiet, in: processor.Input{Format: r.in.Format, Parts: []processor.Part{part}}, out: out}
		err, schema := one.records(ctx), complete.Schema()
		complete.Release()
		if kind, ofDuckDB := duckdb.KindOf(err); !ofDuckDB || kind != duckdb.KindQuery || one.wrote {
			return err
		}
		if name := missingColumn(err); name != "" && format.FieldIndex(schema, name) < 0 {
			r.q.missing.Store(sqlname.Fold(name), name)
		} else if types = types[1:]; first == nil {
			first = err
		}
	}
	return first
}

var missingName = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`(?m)Binder Error: (?:Referenced column|Column|.* does not have a column named) "(.+?)"(?: (?:was )?not found| in \w+ list not found| does not exist on left| referenced that exists|$)`)
})

// missingColumn returns the column that a query's error says is missing; "" for other errors.
func missingColumn(err error) string {
	if match := missingName().FindStringSubmatch(fmt.Sprint(err)); match != nil {
		return match[1]
	}
	return ""
}

// withNulls adds the columns that earlier record batches have shown the query to need. Columns without values get
// the type null, since their own type is only a guess.
func (r *run) withNulls(batch arrow.RecordBatch, null arrow.DataType) arrow.RecordBatch {
	fields, columns, rows := batch.Schema().Fields(), slices.Clone(batch.Columns()), int(batch.NumRows())
	var missing []string
	for _, name := range r.q.missing.Range {
		missing = append(missing, name.(string))
	}
	for _, name := range slices.Sorted(slices.Values(missing)) {
		if format.FieldIndex(batch.Schema(), name) < 0 && rows > 0 {
			fields, columns = append(fields, arrow.Field{Name: name}), append(columns, array.NewNull(rows))
			if r.a.Note != nil {
				r.a.Note(note.MissingForQuery.New("column", name))
			}
		}
	}
	for i := 0; i < len(columns) && rows > 0; i++ {
		if columns[i].NullN() == rows {
			fields[i], columns[i] = arrow.Field{Name: fields[i].Name, Type: null, Nullable: true}, array.MakeArrayOfNull(memory.DefaultAllocator, null, rows)
		} else if list, ok := columns[i].(*array.List); ok && list.ListValues().NullN() == list.ListValues().Len() {
			fields[i].Type = arrow.ListOf(arrow.Null)
			columns[i] = format.Retyped(list.Data(), fields[i].Type)
			defer columns[i].Release()
		}
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows())
}

// withStandIns replaces the columns that have none of the names.
func withStandIns(batch arrow.RecordBatch, names []string) arrow.RecordBatch {
	numbers := array.NewInt64Builder(memory.DefaultAllocator)
	for row := range batch.NumRows() {
		numbers.Append(row)
	}
	fields, columns, rows := batch.Schema().Fields(), slices.Clone(batch.Columns()), numbers.NewArray()
	for i, name := range format.Distinct(batch.Schema()) {
		if !slices.Contains(names, sqlname.Fold(name)) {
			columns[i], _ = array.NewStructArray([]arrow.Array{rows}, []string{fmt.Sprintf(standInName, i)}) // one member can't fail
			fields[i] = arrow.Field{Name: fields[i].Name, Type: columns[i].DataType()}
		}
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows())
}

// restorer is an output that replaces stand-ins by the values of the input.
type restorer struct {
	processor.Output
	input arrow.RecordBatch
	wrote bool
}

// WriteRecords writes a part of the answer.
func (r *restorer) WriteRecords(batch arrow.RecordBatch) (err error) {
	if r.wrote && batch.NumRows() == 0 {
		return nil
	}
	r.wrote = true
	fields, columns := batch.Schema().Fields(), slices.Clone(batch.Columns())
	for i, f := range fields {
		standIn, ok := f.Type.(*arrow.StructType)
		if !ok || standIn.NumFields() != 1 {
			continue
		}
		var at int
		if _, err := fmt.Sscanf(standIn.Field(0).Name, standInName, &at); err != nil {
			continue
		}
		fields[i] = r.input.Schema().Field(at)
		fields[i].Name = f.Name
		if columns[i], err = exchange.Take(r.input.Column(at), columns[i].(*array.Struct).Field(0).(*array.Int64).Int64Values()); err != nil {
			return processor.Fatal("a query can't pass the column %q on: %v", f.Name, err)
		}
		defer columns[i].Release()
	}
	restored := array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows())
	defer restored.Release()
	return r.Output.WriteRecords(restored)
}
