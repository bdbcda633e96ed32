package sql

import (
	"context"
	"slices"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// text runs the query over CSV, JSON or lines. It converts only the columns that the query reads.
func (r *run) text(ctx context.Context) error {
	request := format.Request{
		Columns:  r.columns,
		Members:  r.q.step.GetMembers(),
		TimeZone: r.a.TimeZone,
		Threads:  r.a.Threads,
		Skip:     r.a.Skip,
		Count:    r.a.Read,
		Note:     r.a.Note,
	}
	if selected := r.selected(); selected != nil {
		request.Columns = selected
		request.Reuse = true
		return request.Copy(ctx, r.in, unplaced{r.out})
	}
	r.request = &request
	decoder, err := request.Decoder(r.in)
	if err != nil {
		return err
	}
	// Name the stream's columns c0, c1 and so on, so that they can be recognized in a query's plan.
	fields := decoder.Schema().Fields()
	v := newView(r.columns, decoder.Schema())
	for i := range fields {
		fields[i].Name = "c" + strconv.Itoa(i)
		v.names[i] = fields[i].Name
	}
	stream := duckdb.NewProjectedStream(ctx, arrow.NewSchema(fields, nil), func(ctx context.Context, columns []int) processor.Records {
		request.Columns = pick(r.columns, columns)
		if r.q.step.GetQuery() == Table {
			return r.places.note(format.Read(ctx, r.in, request))
		}
		reusing := request
		reusing.Reuse = true
		return format.Read(ctx, r.in, reusing)
	})
	return r.overStream(ctx, stream, v)
}

// sameInArrow are the types for which the text reader and DuckDB produce identical Arrow columns.
var sameInArrow = []string{"BIGINT", "DOUBLE", "VARCHAR", "BOOLEAN", "DATE", "TIMESTAMP", reader.TimestampTZ}

// selected returns the selected columns if the query does nothing but select columns. Such a query runs without
// DuckDB. For other queries, selected returns nil.
func (r *run) selected() (columns []*workpb.Column) {
	if !r.q.step.GetOnlySelects() {
		return nil
	}
	for _, want := range r.q.step.GetResult() {
		c := format.Find(r.columns, want.GetName())
		if c.GetName() != want.GetName() || c.GetType() != want.GetType() || !slices.Contains(sameInArrow, c.GetType()) {
			return nil
		}
		columns = append(columns, c)
	}
	return columns
}

// unplaced is an output that strips the rows' file offsets from the text reader's batches. These offsets become
// invalid when the reader reuses a batch.
type unplaced struct{ processor.Output }

// WriteRecords writes a batch.
func (u unplaced) WriteRecords(batch arrow.RecordBatch) error {
	if placed, ok := batch.(*reader.Batch); ok {
		batch = placed.RecordBatch
	}
	if err := u.Output.WriteRecords(batch); err != nil {
		return writeError{err}
	}
	return nil
}

// pick returns the columns at the given indexes.
func pick(all []*workpb.Column, indexes []int) []*workpb.Column {
	picked := make([]*workpb.Column, len(indexes))
	for i, at := range indexes {
		picked[i] = all[at]
	}
	return picked
}
