// Package sql runs a query over each micro-batch with DuckDB. It decides whether a batch's records reach DuckDB as
// Arrow batches or as Parquet files, and which data a query may access. Package sqlsplit decides how a query over
// the whole input is split.
//
// A query reads its input as the table `batch`. Each run of a step follows the same path:
//
//  1. runForInputFormat prepares the input as text (text.go), Parquet (parquet.go) or Arrow records (records.go).
//  2. withInstanceAndTables takes a DuckDB instance from the Engine, and provides the query's other tables (tables.go).
//  3. executeAndWriteResult runs the query, and streams its result to the output.
//  4. If the query fails, classifyError decides what is to blame, and locateBadRecord looks for the failing record.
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
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
	"github.com/millrace/millrace/internal/engine/source/uploads"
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
	// BroadcastCacheBytes is the memory for the copies of broadcast tables. Data beyond that goes to TempDir.
	BroadcastCacheBytes int64
	// MinIdleInstances is the minimum number of idle instances to keep. It lets each of several alternating queries
	// keep its own instance.
	MinIdleInstances int
	// DataRoots are the folders from which queries may read tables and Parquet files. Nil allows every file.
	DataRoots *dataroots.Roots
	// SingleUser means that all jobs belong to one user. A batch may then take over the planner's instance, even
	// though that instance's duckdb.Settings aren't locked. Batches that read Parquet files never do so.
	SingleUser bool
	// Disabled makes the engine return ErrDisabled instead of opening DuckDB.
	Disabled bool
}

// queryStep is a stage's query.
type queryStep struct {
	spec           *workpb.SqlStep
	sql            string                                  // the step's query, adapted for Arrow
	uploads        func(context.Context) *uploads.JobFiles // returns the job's uploads; may be nil
	engine         *Engine
	broadcastCache *broadcastCache
	isClosed       atomic.Bool

	lastInferredResult atomic.Pointer[inferredResult] // the cached result columns for the latest input columns
	// missingColumns has the columns that the query needs but some record batch lacked, by lower-case name.
	missingColumns sync.Map
	// lastNonNullFields maps each lower-case column name to its arrow.Field in the last record batch where the column
	// had values.
	lastNonNullFields sync.Map

	remoteParquetFolder *remoteparquet.CacheFolder
	// fetchesAllColumns is set once the query has needed a column of a remote Parquet file that the plan didn't select.
	fetchesAllColumns atomic.Bool
}

// Run runs the query over one batch.
func (q *queryStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	r := &queryRun{
		step: q, attempt: a, in: in, out: out,
		inputColumns: q.spec.GetColumns(), remoteParquetFiles: q.remoteParquetFolder.NewBatchFetcher(),
	}
	defer r.remoteParquetFiles.Close()
	defer func() { r.tensorStash.close() }()

	if q.spec.GetRowByRow() {
		return r.classifyError(ctx, r.runPerRecordBatch(ctx))
	}

	if in.Format == pb.Format_FORMAT_LINES {
		in.Columns = format.LineColumns()
	}
	if len(r.inputColumns) == 0 {
		r.inputColumns = in.Columns
	}
	if q.spec.GetQuery() == IdentityQuery && formats.Lookup(in.Format).IsBinary() {
		r.rowPositions.addPartRanges(in.Parts)
	}

	err := r.classifyError(ctx, r.runWithPruningFallback(ctx))
	return r.locateBadRecord(ctx, err)
}

// Close frees the instances and the tables that the step kept.
func (q *queryStep) Close() error {
	q.isClosed.Store(true)
	q.broadcastCache.close()
	return errors.Join(q.engine.closeStep(), q.remoteParquetFolder.Close())
}

// queryRun is one attempt at a batch.
type queryRun struct {
	step                 *queryStep
	attempt              *processor.Attempt
	in                   processor.Input
	out                  processor.Output
	inputColumns         []*workpb.Column
	textReadRequest      *format.ReadRequest // how the text was read; nil for other input
	inferredInputColumns []*workpb.Column    // the input's columns, if they are known only at run time
	resultColumns        []*workpb.Column    // the result columns of the running query
	rowPositions         rowPositionQueue    // for IdentityQuery: the file and offset of each unwritten record
	hasWrittenRows       bool                // at least one row has been written

	remoteParquetFiles *remoteparquet.BatchFetcher
	tensorStash        *tensorStash
}

// runForInputFormat runs the query in the way that suits the input's format.
func (r *queryRun) runForInputFormat(ctx context.Context) error {
	// Decide now whether large values should bypass DuckDB (see tensorStash). For Arrow input, this is decided later,
	// based on the first record batch.
	if r.in.Format != pb.Format_FORMAT_ARROW {
		if err := r.maybeOpenTensorStash(ctx, r.inputColumns, nil); err != nil {
			return err
		}
	}

	switch {
	case len(r.in.Parts) == 0:
		return r.runOverEmptyInput(ctx, nil)
	case r.in.Format == pb.Format_FORMAT_PARQUET:
		return r.runOverParquet(ctx)
	case r.in.Format == pb.Format_FORMAT_ARROW:
		return r.runOverArrow(ctx)
	}
	return r.runOverText(ctx)
}

// runOverEmptyInput runs the query over no records, because an aggregate has a result even then. If the input's columns
// are unknown, there are two cases. A query over a micro-batch outputs nothing. A query over the whole input, which has
// Before statements, runs over an empty table that has every column the query names. That table begins with the
// columns in knownNames, such as those of a CSV header, so that `*` keeps them.
func (r *queryRun) runOverEmptyInput(ctx context.Context, knownNames []string) error {
	if len(r.inputColumns) > 0 {
		return r.withInstanceAndTables(ctx, instanceRequirements{}, func(i *instance) error {
			return r.runOverTempTable(ctx, i, "("+duckdb.ColumnDefinitionsSQL(r.tensorStash.withRefColumnTypes(r.inputColumns))+")")
		})
	}
	if len(r.step.spec.GetBefore()) == 0 {
		return nil
	}

	var named []*workpb.Column
	for _, name := range knownNames {
		named = append(named, &workpb.Column{Name: name, Type: NullType})
	}

	// Discover the other columns that the query names from DuckDB's errors, adding one column in each round.
	for {
		r.inferredInputColumns = named
		if len(named) == 0 {
			r.inferredInputColumns = []*workpb.Column{format.PlaceholderColumn}
		}
		err := r.withInstanceAndTables(ctx, instanceRequirements{}, func(i *instance) error {
			if err := i.createBatchView(ctx, duckdb.SelectNullsSQL(r.inferredInputColumns)+" WHERE false"); err != nil {
				return err
			}
			return r.executeAndWriteResult(ctx, i)
		})

		switch name := missingColumnName(err); {
		case err == nil:
			return nil
		case strings.Contains(err.Error(), "SELECT list is empty") && !slices.Contains(r.inferredInputColumns, format.PlaceholderColumn):
			named = append(named, format.PlaceholderColumn)
		case name != "" && format.FindColumn(r.inferredInputColumns, name) == nil:
			named = append(named, &workpb.Column{Name: name, Type: NullType})
		case len(r.resultColumns) > 0 && !strings.Contains(err.Error(), "Binder Error"): // e.g., the next step has failed
			return err
		default:
			return processor.Fatal("the query's input has no records, so its columns are unknown: declare them, as in --types 'id BIGINT' "+
				"for files, or --columns 'id BIGINT' for a program or function. %s", strings.TrimSpace(err.Error()))
		}
	}
}

// runOverTempTable creates `batch` as a real table from the given definition, runs the query, and frees the table's
// memory.
func (r *queryRun) runOverTempTable(ctx context.Context, i *instance, definition string) error {
	if err := i.createBatchObject(ctx, "TABLE", definition); err != nil {
		return err
	}
	if err := r.executeAndWriteResult(ctx, i); err != nil {
		return err
	}
	i.batchObjectType = ""
	return i.db.Exec(ctx, "DROP TABLE batch")
}

// withInstanceAndTables acquires an instance that meets the requirements, loads the query's tables into it, and passes
// it to `use`.
func (r *queryRun) withInstanceAndTables(ctx context.Context, needs instanceRequirements, use func(i *instance) error) error {
	needs.parquetFiles = ctimesByPath{}
	tables, err := r.openTables(ctx)
	err = cmp.Or(err, r.addFileRequirements(&needs, r.in))
	for _, t := range tables {
		err = cmp.Or(err, r.addFileRequirements(&needs, t.input))
	}

	if err == nil {
		err = r.step.engine.withInstance(ctx, needs, r.attempt, func(i *instance) error {
			if err := i.freezeClocks(ctx, frozenClockMicros(r.step.spec)); err != nil {
				return err
			}
			return r.withTables(ctx, i, tables, use)
		})
	}

	// Close the tables even after an error. A changed file takes precedence, because it may explain any other error.
	for _, t := range tables {
		changed := t.checkFilesUnchanged()
		// If reading a table failed, report that error. The query's error is then only a consequence of it.
		if failed := t.close(); err != nil && ctx.Err() == nil {
			err = cmp.Or(t.toTableFailure(failed), err)
		}
		err = cmp.Or(changed, err)
	}
	return err
}

// executeAndWriteResult runs the query and writes its result. It writes an empty batch first, so that the next step
// learns the columns.
func (r *queryRun) executeAndWriteResult(ctx context.Context, i *instance) (err error) {
	i.isExclusiveToJob = i.isExclusiveToJob || len(r.step.spec.GetBefore()) > 0 || r.step.spec.GetSetsSeed()
	for _, statement := range r.step.spec.GetBefore() {
		if err := i.db.Exec(ctx, statement); err != nil {
			return err
		}
	}

	query := r.step.sql
	columns := r.step.spec.GetResult()
	if len(columns) == 0 { // the planner didn't know the result columns, so determine them now
		if query, columns, err = r.inferResultColumns(ctx, i); err != nil {
			return err
		}
	}
	r.resultColumns = columns

	// A query such as `FROM input` only passes the placeholder on, so its result has no columns either.
	if slices.Contains(r.inferredInputColumns, format.PlaceholderColumn) && r.isPlaceholderResult(ctx, i, query) {
		none := processor.NewEmptyBatch(arrow.NewSchema(nil, nil))
		defer none.Release()
		r.resultColumns = nil
		return r.writeResultBatch(none)
	}

	result, err := i.db.QueryCached(ctx, query)
	if err != nil {
		return err
	}
	defer result.Close()
	result.AnnotateColumnTypes(columns)

	none := processor.NewEmptyBatch(result.Schema())
	defer none.Release()
	if err := r.tensorStash.restoreAndWrite(none, r.writeResultBatch); err != nil {
		return err
	}
	for batch, err := range result.Records() {
		if err != nil {
			return err
		}
		if err := r.tensorStash.restoreAndWrite(batch, r.writeResultBatch); err != nil {
			return err
		}
	}
	return nil
}

func (r *queryRun) writeResultBatch(batch arrow.RecordBatch) (err error) {
	if format.HasFieldMetadata(r.resultColumns) {
		if batch, err = format.RestoreFieldMetadata(batch, r.resultColumns); err != nil {
			return outputWriteError{err}
		}
		defer batch.Release()
	}

	// IdentityQuery keeps the order of the records, so each output row can be given its file and offset in the
	// input.
	if r.step.spec.GetQuery() == IdentityQuery {
		batch = batchWithPositions{batch, r.rowPositions.dequeueRows(batch.NumRows())}
	}

	r.hasWrittenRows = r.hasWrittenRows || batch.NumRows() > 0
	if err := r.out.WriteRecords(batch); err != nil {
		return outputWriteError{err}
	}
	return nil
}

// outputWriteError marks an error as coming from the output rather than from DuckDB.
type outputWriteError struct{ error }

func (e outputWriteError) Unwrap() error { return e.error }

// ClockAtQueryStart is a special value of SqlStep.now_unix_micros. It makes the clock functions return the time at
// which each run of the query starts.
const ClockAtQueryStart = -1

// frozenClockMicros returns the time that a query's clock functions should return, or 0 if the query uses no such
// function.
func frozenClockMicros(step *workpb.SqlStep) int64 {
	if now := step.GetNowUnixMicros(); now != ClockAtQueryStart {
		return now
	}
	return time.Now().UnixMicro()
}
