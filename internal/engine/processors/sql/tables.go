package sql

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Besides `batch`, a query may read other tables, which consist of files or of the outputs of earlier stages. This file
// provides each of them to a DuckDB instance in one of two ways:
//
//   - A loaded table is copied into the instance, and stays there for later batches as long as its version is the
//     same. This is used for small tables, for tables that a recursive query rescans, and for those of a stream job.
//   - Any other table is a view, which lasts for one batch and reads the records at each scan.

// maxCSVHeaderBytes is how many bytes are read to find the header of a CSV file in a stream job's table.
const maxCSVHeaderBytes = 1 << 20

// maxLoadedTableBytes is the size of the largest table that is loaded into each instance. Loading a table lets the
// instance keep its prepared query. A larger table becomes a view instead. The view reads either the worker's
// shared copy, or Parquet files, in which DuckDB can skip columns and rows.
const maxLoadedTableBytes = 4 << 20

// queryTable is one of a query's tables during one batch. It is either loaded into the instance and kept for the
// next batches, or a view that reads its records at each scan.
type queryTable struct {
	*workpb.Table
	input                processor.Input
	dataVersion          string // identifies the records; empty if they differ for each batch
	isLoadedIntoInstance bool
	usesBroadcastCache   bool         // scans read the copy that all of the worker's slots share
	cachedRowCount       atomic.Int64 // the row count of the shared copy; 0 until a scan has begun
	openErr              error        // why a stream job's table can't be opened at the moment

	uploadedFiles *uploads.JobFiles
	arrowTable    duckdb.Table // nil unless DuckDB reads the table as Arrow streams
}

// openTables finds the records of the query's tables. The caller must close the tables, even after an error.
func (r *queryRun) openTables(ctx context.Context) (tables []*queryTable, err error) {
	for _, planned := range r.step.spec.GetTables() {
		t := &queryTable{Table: planned}
		tables = append(tables, t)
		if t.GetOfStages() {
			err = r.openStageOutputTable(t)
		} else {
			err = r.openFileTable(ctx, t)
		}
		if err != nil {
			return tables, err
		}

		reused := t.dataVersion != "" && !r.attempt.IsOnlyBatch && !slices.ContainsFunc(t.GetColumns(), r.tensorStash.holdsColumn)
		small := estimatedDecodedBytes(t.input) <= min(maxLoadedTableBytes, r.attempt.MemoryBytes/2)
		rescanned := r.step.spec.GetRecursive() && t.input.Format != pb.Format_FORMAT_PARQUET
		t.usesBroadcastCache = reused && !t.GetReloads()
		t.isLoadedIntoInstance = t.GetReloads() || reused && small || rescanned
	}
	return tables, nil
}

func (r *queryRun) openStageOutputTable(t *queryTable) error {
	at := slices.IndexFunc(r.attempt.UpstreamInputs, func(read processor.UpstreamInput) bool { return read.TableName == t.GetName() })
	if at < 0 {
		return processor.Fatal("the plan is invalid: the stage doesn't read the table %s", t.GetName())
	}

	read := r.attempt.UpstreamInputs[at]
	if slices.ContainsFunc(read.Parts, func(p processor.Part) bool { return p.Records == nil }) {
		return processor.Fatal("the table %s is text, and not records: declare the columns of the stage that writes it", t.GetName())
	}
	t.input = processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: read.Parts}
	t.dataVersion = read.BroadcastID
	return nil
}

func (r *queryRun) openFileTable(ctx context.Context, t *queryTable) (err error) {
	if r.step.uploads != nil {
		t.uploadedFiles = r.step.uploads(ctx).ForTable(t.Table)
	}
	t.input, t.dataVersion, err = source.OpenTable(ctx, t.Table, source.Options{
		Roots:            r.step.engine.opts.DataRoots,
		Uploads:          t.uploadedFiles,
		TempDir:          r.step.engine.opts.TempDir,
		MaxTempCopyBytes: r.step.engine.opts.MaxTempBytes,
		OnNote:           r.attempt.EmitNote,
	})
	if t.GetReloads() {
		// Give even a missing table a version. Without one, the instance would drop the table that it has already
		// loaded.
		t.dataVersion = cmp.Or(t.dataVersion, "missing")
		t.openErr = err
		err = nil
	}
	return err
}

// close stops a table's Arrow streams. If one of them failed, close returns its error.
func (t *queryTable) close() error {
	defer t.uploadedFiles.Close()
	return t.closeArrowTable()
}

func (t *queryTable) closeArrowTable() (err error) {
	if t.arrowTable != nil {
		err = t.arrowTable.Close()
		t.arrowTable = nil
	}
	return err
}

// checkFilesUnchanged returns an error if the table is a view of Parquet files and these files have changed.
func (t *queryTable) checkFilesUnchanged() error {
	if t.isLoadedIntoInstance || t.input.Format != pb.Format_FORMAT_PARQUET {
		return nil
	}
	for _, part := range t.input.Parts {
		if err := part.CheckUnchanged(); err != nil {
			return t.toTableFailure(err)
		}
	}
	return nil
}

// toTableFailure attributes an error to a table's files. If the table consists of stage outputs, or DuckDB itself has
// failed, the error is left unchanged, because a retry may help.
func (t *queryTable) toTableFailure(err error) error {
	if kind, _ := duckdb.KindOf(err); err == nil || t.GetOfStages() || kind == duckdb.KindInternal {
		return err
	}
	if failure := processor.AsIOFailure(err); failure != nil {
		err = failure
	} else if !errors.As(err, new(*processor.Failure)) {
		err = processor.Fatal("%v", err)
	}
	return source.AddTableNameToFailure(t.Table, err)
}

// withTables makes the tables available in the instance, and calls `use`. Afterwards only the loaded tables
// remain.
func (r *queryRun) withTables(ctx context.Context, i *instance, tables []*queryTable, use func(*instance) error) error {
	var drops []string
	for _, t := range tables {
		provide := r.ensureTableLoaded
		if !t.isLoadedIntoInstance {
			provide = r.createTableView
			drops = append(drops, "DROP VIEW "+duckdb.QuoteName(t.GetName()))
		} else if t.dataVersion == "" {
			drops = append(drops, "DROP TABLE "+duckdb.QuoteName(t.GetName()))
		}
		if err := provide(ctx, i, t); err != nil {
			return err
		}
	}

	if err := use(i); err != nil || len(drops) == 0 {
		return err
	}
	i.db.ClearPreparedQueries()
	return i.db.Exec(ctx, strings.Join(drops, "; "))
}

// createTableView creates a view for a table. The view reads the table's files, or the stage outputs that it consists
// of.
func (r *queryRun) createTableView(ctx context.Context, i *instance, t *queryTable) error {
	if err := i.dropLoadedTable(ctx, sqlname.FoldCase(t.GetName())); err != nil {
		return err
	}
	i.db.ClearPreparedQueries()
	return t.toTableFailure(r.createTableOrView(ctx, i, t, "VIEW"))
}

// ensureTableLoaded loads a table into the instance, unless the instance already has the current version. In a stream
// job, if the new version can't be read, the instance keeps the old version.
func (r *queryRun) ensureTableLoaded(ctx context.Context, i *instance, t *queryTable) error {
	name := sqlname.FoldCase(t.GetName())
	current := loadedTable{t.dataVersion, duckdb.ColumnDefinitionsSQL(t.GetColumns()), r.step, t.GetReloads()}
	before, loaded := i.loadedTables[name]
	mayKeepOldRows := before.reloadsOnChange && current.reloadsOnChange
	switch {
	case t.openErr != nil && !mayKeepOldRows:
		return t.openErr
	case t.openErr != nil:
		return nil
	case loaded && current.version == before.version && current.columnDefinitions == before.columnDefinitions:
		i.loadedTables[name] = current
		return nil
	}

	err := r.createTableOrView(ctx, i, t, "TABLE")
	closeErr := t.closeArrowTable()
	switch err = cmp.Or(closeErr, err); {
	case err == nil:
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case !mayKeepOldRows:
		return t.toTableFailure(err)
	case r.attempt.Log != nil:
		r.attempt.Log(fmt.Appendf(nil, "the table %s keeps its old rows, because it can't be read now: %v\n", t.GetName(), err))
	}

	delete(i.loadedTables, name)
	if t.dataVersion != "" {
		i.loadedTables[name] = current
	}
	// Discard the prepared query, because the table's new size may call for another join order.
	i.db.ClearPreparedQueries()
	return nil
}

// createTableOrView makes a TABLE or a VIEW of a table's records.
func (r *queryRun) createTableOrView(ctx context.Context, i *instance, t *queryTable, object string) error {
	query, err := r.prepareTableScan(ctx, i, t)
	if err != nil {
		return err
	}
	return i.db.Exec(ctx, fmt.Sprintf("CREATE OR REPLACE TEMP %s %s AS %s", object, duckdb.QuoteName(t.GetName()), query))
}

// prepareTableScan returns a query for a table's records. Unless DuckDB reads the table's files by path,
// prepareTableScan attaches the records to the instance as Arrow streams.
func (r *queryRun) prepareTableScan(ctx context.Context, i *instance, t *queryTable) (string, error) {
	columns := r.tensorStash.withRefColumnTypes(t.GetColumns())
	resolved, err := r.loadLakehouseMetadata(ctx, t.input)
	if err != nil {
		return "", err
	}

	needsOwnReader := hasFileDuckDBCannotRead(resolved) || hasColumnDuckDBMisreads(resolved, columns) ||
		slices.ContainsFunc(t.GetColumns(), r.tensorStash.holdsColumn)
	if t.input.Format == pb.Format_FORMAT_PARQUET && len(t.input.Parts) > 0 && !needsOwnReader {
		// A loaded table is fetched completely, because other steps may use it too.
		var request remoteparquet.FetchRequest
		var rows int64
		if !t.isLoadedIntoInstance {
			rows = estimatedRows(t.input)
			request = remoteparquet.FetchRequest{Selection: r.pushdownSelection(t.GetName()), WillBeReread: !r.attempt.IsOnlyBatch}
		}
		local, err := r.fetchRemoteParquet(ctx, resolved, request)
		if err != nil {
			return "", err
		}
		return parquetInputSQL(local, columns, rows)
	}

	open, err := r.newStreamOpener(ctx, t)
	if err != nil {
		return "", err
	}
	first, err := open()
	switch {
	case err != nil:
		return "", err
	case first.Schema() == nil && len(columns) == 0:
		return "", processor.Fatal("the table %s has no records, so its columns are unknown: declare the columns of the stage that writes it", t.GetName())
	case first.Schema() == nil:
		return duckdb.SelectNullsSQL(columns) + " WHERE false", nil
	case len(columns) == 0:
		columns = columnsFromSchema(first.Schema())
	}

	t.arrowTable = duckdb.NewTable(cmp.Or(t.cachedRowCount.Load(), estimatedRows(t.input)), first, open)
	query := newStreamView(columns, first.Schema()).selectSQL(duckdb.TableScanSQL(t.GetName()))
	return query, i.db.AttachTable(t.GetName(), t.arrowTable)
}

// newStreamOpener returns a function that opens a stream of a table for one scan.
func (r *queryRun) newStreamOpener(ctx context.Context, t *queryTable) (func() (duckdb.Stream, error), error) {
	if formats.Lookup(t.input.Format).IsBinary() || len(t.input.Parts) == 0 {
		// A table without a version holds the batch's own records. They count as input, but only once.
		counts := t.dataVersion == ""
		return func() (duckdb.Stream, error) {
			a := *r.attempt
			if !counts {
				a.ReportRead = func(int64, int64) {}
			}
			counts = false
			return duckdb.NewStream(ctx, r.step.broadcastCache.scanTable(ctx, t, "", func(ctx context.Context) processor.Records {
				records := (&queryRun{attempt: &a, in: t.input, inputColumns: t.GetColumns()}).readInputRecords(ctx)
				return r.stashLargeTensors(ctx, records, func(arrow.RecordBatch) ([]*workpb.Column, error) { return t.GetColumns(), nil })
			}))
		}, nil
	}

	request := format.ReadRequest{
		Columns:      t.GetColumns(),
		TimeZone:     r.attempt.TimeZone,
		Threads:      r.attempt.Threads,
		ReuseBuffers: true,
		OnBadRecord:  source.TableBadRecordHandler(t.Table),
		OnNote:       r.attempt.EmitNote,
	}

	// Refuse unknown JSON fields, except in a stream job. Its tables may gain fields over time, as its input may.
	if !t.GetReloads() {
		request.ClosedColumns = append(format.ColumnNames(t.GetColumns()), "")
	}
	for n := 0; n < len(t.input.Parts) && t.GetReloads(); n++ {
		if err := reloadCSVHeader(ctx, t.Table, t.input, &t.input.Parts[n]); err != nil {
			return nil, err
		}
	}

	// Unless the table is large, copy all of its columns before DuckDB plans the query, so that DuckDB knows the
	// number of rows.
	if t.usesBroadcastCache && estimatedDecodedBytes(t.input) <= r.attempt.MemoryBytes/2 {
		return func() (duckdb.Stream, error) {
			return duckdb.NewStream(ctx, r.step.broadcastCache.scanTable(ctx, t, "", t.textRecordsFunc(request)))
		}, nil
	}

	// Otherwise, decode only the columns that each scan reads.
	decoder, err := request.NewDecoder(t.input)
	return func() (duckdb.Stream, error) {
		return duckdb.NewProjectedStream(ctx, decoder.Schema(), func(ctx context.Context, columns []int) processor.Records {
			projected := request
			projected.Columns = columnsAtIndexes(request.Columns, columns)
			return r.step.broadcastCache.scanTable(ctx, t, fmt.Sprint(columns), t.textRecordsFunc(projected))
		})
	}, err
}

// textRecordsFunc returns a function that reads the table's text.
func (t *queryTable) textRecordsFunc(request format.ReadRequest) func(context.Context) processor.Records {
	return func(ctx context.Context) processor.Records { return format.DecodeText(ctx, t.input, request) }
}

// reloadCSVHeader reads the current header of a file in a stream's CSV table, and sets the file's columns from it.
func reloadCSVHeader(ctx context.Context, t *workpb.Table, in processor.Input, file *processor.Part) error {
	dialect, err := format.InputDialect(in)
	if err != nil || !dialect.Header || len(t.GetSource().GetCsv().GetNames()) > 0 {
		return err
	}

	text, err := file.OpenTextWithHeader(ctx)
	if err != nil {
		return err
	}
	defer text.Close()
	start, err := io.ReadAll(io.LimitReader(text, maxCSVHeaderBytes))
	file.CSVHeaderNames, _ = (&textreader.CSVDetection{Dialect: *dialect}).ColumnNames(textreader.Sample{Text: start, IsWholeFile: true})
	if err != nil || t.GetSource().GetUnionByName() {
		return err
	}

	for _, c := range t.GetColumns() {
		isStoredInFile := format.FindColumn(in.Columns, c.GetName()) != nil
		isInHeader := slices.ContainsFunc(file.CSVHeaderNames, func(name string) bool { return sqlname.Equal(name, c.GetName()) })
		if isStoredInFile && !isInHeader {
			return fmt.Errorf("the header of %s no longer has the column %q", file.Name, c.GetName())
		}
	}
	return nil
}

// DeclareTable creates an empty table with t's name and columns in the planner, so that queries can refer to it.
func (p *Planner) DeclareTable(ctx context.Context, t *workpb.Table) error {
	name := duckdb.QuoteName(t.GetName())
	if err := p.Exec(ctx, fmt.Sprintf("CREATE OR REPLACE TEMP TABLE %s (%s)", name, duckdb.ColumnDefinitionsSQL(t.GetColumns()))); err != nil {
		return processor.Fatal("%v", err)
	}
	p.dropStatements = append(p.dropStatements, "DROP TABLE "+name)
	return nil
}
