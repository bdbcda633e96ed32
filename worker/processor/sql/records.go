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

// parts streams the records of all parts that hold Arrow records, and counts them.
func (r *run) parts(ctx context.Context) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		virtual := r.virtual()
		for _, part := range r.in.Parts {
			for batch, err := range part.Records(ctx) {
				if err != nil {
					yield(nil, err)
					return
				}
				r.read(batch.NumRows(), 0)
				placed := located(batch, part, virtual)
				more := yield(placed, nil)
				placed.Release()
				if !more {
					return
				}
			}
			r.read(0, part.Bytes)
		}
	}
}

// records runs the query over a stream of records. Their columns are cast to the given types,
// since Arrow lacks some that DuckDB has.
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
	return r.overStream(ctx, stream, newView(columns, stream.Schema()))
}

// overStream runs the query over a stream, and closes that.
func (r *run) overStream(ctx context.Context, stream *duckdb.Stream, v view) error {
	err := r.with(ctx, kind{stream: v.sql()}, func(i *instance) error { return r.stream(ctx, i, v, stream) })
	stream.Close()
	if err != nil && stream.Err() != nil && ctx.Err() == nil && stream.Err() != context.Canceled { // else it ended because the query had failed
		return stream.Err()
	}
	return err
}

// stream attaches the stream as the table `batch` and runs the query. A stream can be read only
// once, so it is stored first for a query that reads it more often.
func (r *run) stream(ctx context.Context, i *instance, v view, stream *duckdb.Stream) error {
	if err := i.db.Attach(stream); err != nil {
		return err
	}
	if from := v.sql(); i.view != from || !stream.Schema().Equal(i.schema) {
		if err := i.define(ctx, from); err != nil {
			return err
		}
		i.view, i.schema = from, stream.Schema()
	}
	once, err := r.q.readsOnce(i)
	if err != nil {
		return err
	}
	if once {
		return r.query(ctx, i)
	}
	if err := i.store(ctx, "AS "+r.narrow(ctx, i, v).sql()); err != nil {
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
