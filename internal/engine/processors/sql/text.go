package sql

import (
	"context"
	"slices"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// runOverText runs the query over CSV, JSON or lines. It converts only the columns that the query reads.
func (r *queryRun) runOverText(ctx context.Context) error {
	var unread []string
	if r.step.spec.GetQuery() == IdentityQuery {
		unread = r.step.spec.GetUnread()
	}
	decoded := acceptAnyValue(r.inputColumns, unread, r.in.Format)
	request := format.ReadRequest{
		Columns:       decoded,
		ClosedColumns: r.step.spec.GetMembers(),
		TimeZone:      r.attempt.TimeZone,
		Threads:       r.attempt.Threads,
		OnBadRecord:   r.attempt.SkipBadRecord,
		OnProgress:    r.attempt.ReportRead,
		OnNote:        r.attempt.EmitNote,
	}
	if selected := r.projectionOnlyColumns(); selected != nil {
		request.Columns = selected
		request.ReuseBuffers = true
		return request.DecodeTo(ctx, r.in, positionStrippingOutput{r.out})
	}

	r.textReadRequest = &request
	decoder, err := request.NewDecoder(r.in)
	if err != nil {
		return err
	}

	// Name the stream's columns c0, c1 and so on, so that they can be recognized in a query's plan.
	fields := decoder.Schema().Fields()
	v := newStreamView(r.inputColumns, decoder.Schema())
	for i := range fields {
		fields[i].Name = "c" + strconv.Itoa(i)
		v.streamColumnNames[i] = fields[i].Name
	}

	v = v.withColumnsAsNull(unread)

	stream, err := duckdb.NewProjectedStream(ctx, arrow.NewSchema(fields, nil), func(ctx context.Context, columns []int) processor.Records {
		// This runs when the query starts. The change to the request also reaches r.textReadRequest, so that a search
		// for a bad record decodes the same columns.
		request.Columns = columnsAtIndexes(decoded, columns)
		if r.step.spec.GetQuery() == IdentityQuery {
			return r.rowPositions.recordPositions(format.DecodeText(ctx, r.in, request))
		}
		reusing := request
		reusing.ReuseBuffers = true
		return format.DecodeText(ctx, r.in, reusing)
	})
	if err != nil {
		return err
	}
	return r.runOverStream(ctx, stream, v)
}

// acceptAnyValue gives the named columns a type that every value fits. DuckDB scans the first column even if a query
// only counts rows, so replacing a column with NULL doesn't always keep it from being decoded.
func acceptAnyValue(columns []*workpb.Column, names []string, f pb.Format) []*workpb.Column {
	typ := "VARCHAR"
	if f == pb.Format_FORMAT_JSON {
		typ = "JSON"
	}
	columns = slices.Clone(columns)
	for i, c := range columns {
		if slices.Contains(names, c.GetName()) {
			columns[i] = &workpb.Column{Name: c.GetName(), Type: typ}
		}
	}
	return columns
}

// typesSameInReaderAndDuckDB are the types for which the text reader and DuckDB produce identical Arrow columns.
var typesSameInReaderAndDuckDB = []string{"BIGINT", "DOUBLE", "VARCHAR", "BOOLEAN", "DATE", "TIMESTAMP", textreader.TimestampTZ}

// projectionOnlyColumns returns the selected columns if the query does nothing but select columns. Such a query runs
// without DuckDB. For other queries, it returns nil.
func (r *queryRun) projectionOnlyColumns() (columns []*workpb.Column) {
	if !r.step.spec.GetOnlySelects() {
		return nil
	}
	for _, want := range r.step.spec.GetResult() {
		c := format.FindColumn(r.inputColumns, want.GetName())
		if c.GetName() != want.GetName() || c.GetType() != want.GetType() || !slices.Contains(typesSameInReaderAndDuckDB, c.GetType()) {
			return nil
		}
		columns = append(columns, c)
	}
	return columns
}

// positionStrippingOutput is an output that strips the rows' file offsets from the text reader's batches. These offsets
// become invalid when the reader reuses a batch.
type positionStrippingOutput struct{ processor.Output }

// WriteRecords writes a batch.
func (o positionStrippingOutput) WriteRecords(batch arrow.RecordBatch) error {
	if placed, ok := batch.(*textreader.Batch); ok {
		batch = placed.RecordBatch
	}
	if err := o.Output.WriteRecords(batch); err != nil {
		return outputWriteError{err}
	}
	return nil
}

// columnsAtIndexes returns the columns at the given indexes.
func columnsAtIndexes(all []*workpb.Column, indexes []int) []*workpb.Column {
	picked := make([]*workpb.Column, len(indexes))
	for i, at := range indexes {
		picked[i] = all[at]
	}
	return picked
}
