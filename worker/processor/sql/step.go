// Package sql runs a query over each micro-batch with DuckDB. It decides how a batch's records
// reach DuckDB, as Arrow batches or as Parquet files, and what a query may see. Package derive
// decides how a query over the whole input is split.
package sql

import (
	"context"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/roots"
)

// Options are what a step needs beside the query.
type Options struct {
	// TempDir is the stage's folder: instances outlive attempts, so what they
	// spill lies here, not in an attempt's own folder. Queries can't spill when
	// it is empty.
	TempDir string
	// MaxTempBytes bounds what each instance spills; no bound of its own when
	// 0.
	MaxTempBytes int64
	// Idle is how many instances are kept while nobody uses them, though fewer were ever in
	// use at one time: queries that run in turns find their own again.
	Idle int
	// Folders are those in which queries over Parquet may read, as far as the
	// parse tree lets them: what a worker serves anyhow. None when empty.
	Folders []string
	// Roots open the input files that the step reads without DuckDB; nil allows every file.
	Roots *roots.Roots
}

// query is a stage's query.
type query struct {
	sql     string
	before  []string     // statements that run first
	columns []*pb.Column // of the table `batch`
	members []string     // see SqlStep
	tables  []*pb.Table  // beside the batch
	engine  *Engine
}

// Run runs the query over one batch.
func (q *query) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	r := &run{q: q, a: a, in: in, out: out, columns: q.columns}
	if in.Format == pb.Format_FORMAT_LINES {
		in.Columns = format.LineColumns()
	}
	if len(r.columns) == 0 {
		r.columns = in.Columns
	}
	return r.locate(ctx, r.failure(ctx, r.batch(ctx)))
}

// Close frees the instances that the step kept.
func (q *query) Close() error { return q.engine.closeStep() }

// run is one attempt at a batch.
type run struct {
	q       *query
	a       *processor.Attempt
	in      processor.Input
	out     processor.Output
	columns []*pb.Column
	request *format.Request // how the text was read; nil for other input
	places  placeQueue      // of the text's records that the query Table has not yet written
	written int64           // rows that went to out
}

// batch brings the batch's records to an instance by the way that suits their
// format, and runs the query.
func (r *run) batch(ctx context.Context) error {
	if len(r.in.Parts) == 0 {
		return r.empty(ctx)
	}
	switch r.in.Format {
	case pb.Format_FORMAT_CSV, pb.Format_FORMAT_JSON, pb.Format_FORMAT_LINES:
		return r.text(ctx)
	case pb.Format_FORMAT_PARQUET:
		if r.misnumbered() {
			return r.records(ctx, r.columns, r.parts(ctx))
		}
		return r.parquet(ctx)
	case pb.Format_FORMAT_ARROW:
		return r.records(ctx, r.columns, r.parts(ctx))
	}
	return processor.Fatal("SQL can't read the format %s", r.in.Format)
}

// empty runs the query over no records at all: an aggregate over nothing has an
// answer too.
func (r *run) empty(ctx context.Context) error {
	if len(r.columns) == 0 {
		return r.nothing(ctx)
	}
	return r.with(ctx, kind{}, func(i *instance) error {
		if err := i.store(ctx, "("+duckdb.ColumnList(r.columns)+")"); err != nil {
			return err
		}
		if err := r.query(ctx, i); err != nil {
			return err
		}
		return i.clear(ctx)
	})
}

// nothing runs the query over no records of unknown columns. A micro-batch has no answer then. A
// query over the whole input has statements that run before it, and gets a placeholder column.
func (r *run) nothing(ctx context.Context) error {
	if len(r.q.before) == 0 {
		return nil
	}
	r.columns = []*pb.Column{{Name: "json", Type: "JSON"}}
	if err := r.empty(ctx); err != nil {
		return processor.Fatal("the previous stage wrote no records, so its columns are unknown: declare them (columns: id BIGINT, name VARCHAR). %s", strings.TrimSpace(err.Error()))
	}
	return nil
}

// with lends an instance of a kind to use. An instance that failed is not used
// again: the next starts from a clean one.
func (r *run) with(ctx context.Context, k kind, use func(i *instance) error) error {
	k.beside = paths(r.q.tables)
	i, err := r.q.engine.get(ctx, k, r.a)
	if err != nil {
		return err
	}
	if err = i.load(ctx, r.a, r.q.tables); err == nil {
		err = use(i)
	}
	if err != nil {
		i.close()
		r.q.engine.drop()
		return err
	}
	r.q.engine.put(i)
	return nil
}

// query runs the query and writes its answer. An empty batch goes first, for the columns.
func (r *run) query(ctx context.Context, i *instance) error {
	i.dirty = i.dirty || len(r.q.before) > 0 || strings.Contains(strings.ToLower(r.q.sql), "setseed")
	for _, statement := range r.q.before {
		if err := i.db.Exec(ctx, statement); err != nil {
			return err
		}
	}
	result, err := i.db.Again(ctx, r.q.sql)
	if err != nil {
		return err
	}
	defer result.Close()
	none := processor.None(result.Schema())
	defer none.Release()
	if err := r.write(none); err != nil {
		return err
	}
	for batch, err := range result.Records() {
		if err == nil {
			err = r.write(batch)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (r *run) write(batch arrow.RecordBatch) error {
	out := batch
	if r.q.sql == Table {
		out = r.withPlaces(batch)
	}
	if err := r.out.WriteRecords(out); err != nil {
		return writeError{err}
	}
	r.written += batch.NumRows()
	return nil
}

// writeError is an error of the output, which is none of DuckDB's.
type writeError struct{ error }

func (e writeError) Unwrap() error { return e.error }

// read counts input.
func (r *run) read(records, bytes int64) {
	if r.a.Read != nil {
		r.a.Read(records, bytes)
	}
}
