package sql

import (
	"context"
	"fmt"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
)

// part are the records of a part, which are lines where it is text. What they are
// read from is counted.
func (r *run) part(ctx context.Context, part processor.Part) processor.Records {
	if part.Open != nil {
		skip := func(bad *processor.BadRecord) error {
			r.gaps.Store(true)
			return r.a.Skip(bad)
		}
		return format.LineRecords(ctx, part, r.in.MaxRecordBytes, skip, r.read)
	}
	return func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range part.Records(ctx) {
			if err == nil {
				r.read(batch.NumRows(), 0)
			}
			if !yield(batch, err) {
				return
			}
		}
		r.read(0, part.Bytes)
	}
}

// parts streams the records of all parts.
func (r *run) parts(ctx context.Context) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		virtual := r.virtual()
		for _, part := range r.in.Parts {
			for batch, err := range r.part(ctx, part) {
				if err != nil {
					yield(nil, err)
					return
				}
				placed := located(batch, part, virtual)
				more := yield(placed, nil)
				placed.Release()
				if !more {
					return
				}
			}
		}
	}
}

// records runs the query over a stream of records. Their columns get the types
// that are given: Arrow lacks some that DuckDB has.
func (r *run) records(ctx context.Context, columns []*pb.Column, records processor.Records) error {
	stream, err := duckdb.NewStream(ctx, records)
	if err != nil {
		return err
	}
	if stream.Schema() == nil {
		return r.empty(ctx)
	}
	if len(columns) == 0 {
		columns = columnsOf(stream.Schema())
	}
	from := fmt.Sprintf("SELECT %s FROM %s()", castList(columns), duckdb.StreamFunction)
	err = r.with(ctx, kind{stream: from}, func(i *instance) error { return r.stream(ctx, i, from, stream) })
	stream.Close()
	if err != nil && stream.Err() != nil && ctx.Err() == nil && !isCancel(stream.Err()) {
		return stream.Err()
	}
	return err
}

// isCancel says that a stream was closed because its query had failed.
func isCancel(err error) bool { return err == context.Canceled }

// stream attaches the stream as the table `batch` and runs the query. A query
// that reads its batch more than once gets it as a table.
func (r *run) stream(ctx context.Context, i *instance, from string, stream *duckdb.Stream) error {
	if err := i.db.Attach(stream); err != nil {
		return err
	}
	if i.text != from || !stream.Schema().Equal(i.schema) {
		if err := i.define(ctx, from); err != nil {
			return err
		}
		i.text, i.schema = from, stream.Schema()
	}
	once, err := r.q.readsOnce(i)
	if err != nil {
		return err
	}
	if once {
		return r.query(ctx, i)
	}
	if err := i.store(ctx, "AS "+from); err != nil {
		return err
	}
	if err := r.query(ctx, i); err != nil {
		return err
	}
	return i.clear(ctx)
}

// exported is a query that answers in types that Arrow has: a VARIANT becomes
// its text, as in what DuckDB writes to files.
func exported(query string, result []*pb.Column) string {
	var texts []string
	for _, c := range result {
		if strings.Contains(unquoted(c.GetType()), "VARIANT") {
			texts = append(texts, fmt.Sprintf("CAST(%s AS VARCHAR) AS %[1]s", duckdb.QuoteName(c.GetName())))
		}
	}
	if len(texts) == 0 {
		return query
	}
	return fmt.Sprintf("SELECT * REPLACE (%s) FROM (%s\n)", strings.Join(texts, ", "), query)
}

// unquoted is a type without the names of its fields that are quoted.
func unquoted(t string) string {
	parts := strings.Split(t, `"`)
	for i := 1; i < len(parts); i += 2 {
		parts[i] = ""
	}
	return strings.Join(parts, "")
}

// readsOnce says whether the query reads its batch once at most. Statements that
// run first may read it, too, and a recursive query again and again.
func (q *query) readsOnce(i *instance) (bool, error) {
	if len(q.before) > 0 || strings.Contains(strings.ToLower(q.sql), "recursive") {
		return false, nil
	}
	reads, err := i.db.Reads(q.sql)
	return reads < 2, err
}

// columnsOf are the columns of records that a query has made, with the types that Arrow lacks.
func columnsOf(schema *arrow.Schema) []*pb.Column {
	var columns []*pb.Column
	for i, name := range format.Distinct(schema) {
		c := &pb.Column{Name: name}
		if schema.Field(i).Metadata.Equal(reader.HugeInt) {
			c.Type = "HUGEINT"
		}
		columns = append(columns, c)
	}
	return columns
}

// castList selects the columns by name, in their types; as they are where nothing is known of
// those. Casts to the type that a column has cost nothing.
func castList(columns []*pb.Column) string {
	list := make([]string, len(columns))
	for i, column := range columns {
		name := duckdb.QuoteName(column.GetName())
		list[i] = name
		if column.GetType() != "" {
			list[i] = fmt.Sprintf("CAST(%s AS %s) AS %[1]s", name, column.GetType())
		}
	}
	return strings.Join(list, ", ")
}
