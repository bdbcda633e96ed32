// Package sql runs a query over each micro-batch with DuckDB. It decides whether a batch's records reach DuckDB as
// Arrow batches or as Parquet files, and which data a query may access. Package derive decides how a query over
// the whole input is split.
package sql

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/remoteparquet"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Options configure an Engine.
type Options struct {
	// TempDir is the folder to which DuckDB instances spill. It must outlive attempts, as the instances do. If it
	// is empty, they can't spill.
	TempDir string
	// MaxTempBytes limits disk space. It applies to each instance's spill files, to the downloaded parts of remote
	// Parquet files, and to the copies of broadcast tables. 0 means no limit.
	MaxTempBytes int64
	// SharedBytes is the memory for the copies of broadcast tables. Data beyond that goes to TempDir.
	SharedBytes int64
	// Idle is the minimum number of idle instances to keep. It lets each of several alternating queries keep its
	// own instance.
	Idle int
	// Roots are the folders from which queries may read tables and Parquet files. A nil Roots allows every file.
	Roots *roots.Roots
	// SingleUser means that all jobs belong to one user. A batch may then take over the planner's instance, even
	// though that instance's duckdb.Settings aren't locked. Batches that read Parquet files never do so.
	SingleUser bool
	// Off makes the engine return ErrOff instead of opening DuckDB.
	Off bool
}

// query is a stage's query.
type query struct {
	step    *workpb.SqlStep
	sql     string                               // the step's query, adapted for Arrow
	uploads func(context.Context) *uploads.Files // returns the job's uploads; may be nil
	engine  *Engine
	shared  *sharedTables
	closed  atomic.Bool

	described atomic.Pointer[described] // the cached result columns for the latest input columns
	// missing has the columns that the query needs but some record batch lacked, by lower-case name.
	missing sync.Map
	// latest maps each lower-case column name to its arrow.Field in the last record batch where the column had
	// values.
	latest sync.Map

	excerpts *remoteparquet.Folder
	// fetchesAll is set once the query has needed a column of a remote Parquet file that the plan didn't select.
	fetchesAll atomic.Bool
}

// Run runs the query over one batch.
func (q *query) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	r := &run{q: q, a: a, in: in, out: out, columns: q.step.GetColumns(), excerpts: q.excerpts.Batch()}
	defer r.excerpts.Close()
	defer func() { r.stash.close() }()
	if q.step.GetRowByRow() {
		return r.failure(ctx, r.rowByRow(ctx))
	}
	if in.Format == pb.Format_FORMAT_LINES {
		in.Columns = format.LineColumns()
	}
	if len(r.columns) == 0 {
		r.columns = in.Columns
	}
	if q.step.GetQuery() == Table && formats.Of(in.Format).Binary() {
		r.places.addRows(in.Parts)
	}
	return r.locate(ctx, r.failure(ctx, r.withExcerpts(ctx)))
}

// Close frees the instances and the tables that the step kept.
func (q *query) Close() error {
	q.closed.Store(true)
	q.shared.close()
	return errors.Join(q.engine.closeStep(), q.excerpts.Close())
}

// run is one attempt at a batch.
type run struct {
	q       *query
	a       *processor.Attempt
	in      processor.Input
	out     processor.Output
	columns []*workpb.Column
	request *format.Request  // how the text was read; nil for other input
	found   []*workpb.Column // the input's columns, if they are known only at run time
	result  []*workpb.Column // the result columns of the running query
	places  placeQueue       // for the query Table: the file and offset of each unwritten record
	wrote   bool             // at least one row has been written

	excerpts *remoteparquet.Batch
	stash    *stash
}

// batch runs the query in the way that suits the input's format.
func (r *run) batch(ctx context.Context) error {
	// Decide now whether large values should bypass DuckDB (see stash). For Arrow input, this is decided later,
	// based on the first record batch.
	if r.in.Format != pb.Format_FORMAT_ARROW {
		if err := r.openStash(ctx, r.columns, nil); err != nil {
			return err
		}
	}
	switch {
	case len(r.in.Parts) == 0:
		return r.empty(ctx)
	case r.in.Format == pb.Format_FORMAT_PARQUET:
		return r.parquet(ctx)
	case r.in.Format == pb.Format_FORMAT_ARROW:
		return r.records(ctx)
	}
	return r.text(ctx)
}

// placeholder is the only column of a table that would otherwise have no columns.
var placeholder = &workpb.Column{Name: "json", Type: "JSON"}

// empty runs the query over no records, because an aggregate has a result even then. If the input's columns are
// unknown, there are two cases. A query over a micro-batch outputs nothing. A query over the whole input, which
// has Before statements, runs over an empty table that has every column the query names.
func (r *run) empty(ctx context.Context) error {
	if len(r.columns) > 0 {
		return r.with(ctx, kind{}, func(i *instance) error {
			return r.overTable(ctx, i, "("+duckdb.ColumnList(r.stash.shown(r.columns))+")")
		})
	}
	if len(r.q.step.GetBefore()) == 0 {
		return nil
	}
	for named := []*workpb.Column{}; ; {
		r.found = named
		if len(named) == 0 {
			r.found = []*workpb.Column{placeholder}
		}
		err := r.with(ctx, kind{}, func(i *instance) error {
			if err := i.define(ctx, duckdb.SelectNulls(r.found)+" WHERE false"); err != nil {
				return err
			}
			return r.query(ctx, i)
		})
		switch name := missingColumn(err); {
		case err == nil:
			return nil
		case strings.Contains(err.Error(), "SELECT list is empty") && !slices.Contains(r.found, placeholder):
			named = append(named, placeholder)
		case name != "" && format.Find(r.found, name) == nil:
			named = append(named, &workpb.Column{Name: name, Type: NoType})
		default:
			return processor.Fatal("the previous stage wrote no records, so its columns are unknown: declare them (columns: id BIGINT, name VARCHAR). %s", strings.TrimSpace(err.Error()))
		}
	}
}

// overTable creates `batch` as a real table from the given definition, runs the query, and frees the table's
// memory.
func (r *run) overTable(ctx context.Context, i *instance, definition string) error {
	if err := i.create(ctx, "TABLE", definition); err != nil {
		return err
	}
	if err := r.query(ctx, i); err != nil {
		return err
	}
	i.batchIs = ""
	return i.db.Exec(ctx, "DROP TABLE batch")
}

// with gets an instance of the given kind, loads the query's tables into it, and passes it to `use`.
func (r *run) with(ctx context.Context, k kind, use func(i *instance) error) error {
	k.files = changeTimes{}
	tables, err := r.openTables(ctx)
	err = cmp.Or(err, r.allow(&k, r.in))
	for _, t := range tables {
		err = cmp.Or(err, r.allow(&k, t.in))
	}
	if err == nil {
		err = r.q.engine.use(ctx, k, r.a, func(i *instance) error {
			if err := i.freezeClocks(ctx, clockOf(r.q.step)); err != nil {
				return err
			}
			return r.withTables(ctx, i, tables, use)
		})
	}
	for _, t := range tables {
		changed := t.check()
		// If reading a table failed, report that error. The query's error is then only a consequence of it.
		if failed := t.close(); err != nil && ctx.Err() == nil {
			err = cmp.Or(t.failure(failed), err)
		}
		err = cmp.Or(changed, err)
	}
	return err
}

// query runs the query and writes its answer. It writes an empty batch first, so that the next step learns the
// columns.
func (r *run) query(ctx context.Context, i *instance) (err error) {
	i.dirty = i.dirty || len(r.q.step.GetBefore()) > 0 || r.q.step.GetSetsSeed()
	for _, statement := range r.q.step.GetBefore() {
		if err := i.db.Exec(ctx, statement); err != nil {
			return err
		}
	}
	query := r.q.sql
	columns := r.q.step.GetResult()
	if len(columns) == 0 { // the planner didn't know the result columns, so determine them now
		if query, columns, err = r.describe(ctx, i); err != nil {
			return err
		}
	}
	r.result = columns
	result, err := i.db.Again(ctx, query)
	if err != nil {
		return err
	}
	defer result.Close()
	result.Mark(columns)
	none := processor.None(result.Schema())
	defer none.Release()
	if err := r.stash.restore(none, r.write); err != nil {
		return err
	}
	for batch, err := range result.Records() {
		if err == nil {
			err = r.stash.restore(batch, r.write)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (r *run) write(batch arrow.RecordBatch) (err error) {
	if format.HasForms(r.result) {
		if batch, err = format.WithForms(batch, r.result); err != nil {
			return writeError{err}
		}
		defer batch.Release()
	}
	// The query Table keeps the order of the records, so each output row can be given its file and offset in the
	// input.
	if r.q.step.GetQuery() == Table {
		batch = placedBatch{batch, r.places.take(batch.NumRows())}
	}
	r.wrote = r.wrote || batch.NumRows() > 0
	if err := r.out.WriteRecords(batch); err != nil {
		return writeError{err}
	}
	return nil
}

// writeError marks an error as coming from the output rather than from DuckDB.
type writeError struct{ error }

func (e writeError) Unwrap() error { return e.error }

// RunningClock is a special value of SqlStep.now_unix_micros. It makes the clock functions return the time at
// which each run of the query starts.
const RunningClock = -1

// clockOf returns the time that a query's clock functions should return, or 0 if the query uses no such function.
func clockOf(step *workpb.SqlStep) int64 {
	if now := step.GetNowUnixMicros(); now != RunningClock {
		return now
	}
	return time.Now().UnixMicro()
}
