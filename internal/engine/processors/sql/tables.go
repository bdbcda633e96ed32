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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/remoteparquet"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// tableHeadBytes is how many bytes are read to find the header of a CSV file in a stream job's table.
const tableHeadBytes = 1 << 20

// loadedBytes is the size of the largest table that is loaded into each instance. Loading a table lets the
// instance keep its prepared query. A larger table becomes a view instead. The view reads either the worker's
// shared copy, or Parquet files, in which DuckDB can skip columns and rows.
const loadedBytes = 4 << 20

// table is one of a query's tables during one batch. It is either loaded into the instance and kept for the
// next batches, or a view that reads its records at each scan.
type table struct {
	*workpb.Table
	in      processor.Input
	version string // identifies the records; empty if they differ for each batch
	loads   bool
	shared  bool         // scans read the copy that all of the worker's slots share
	rows    atomic.Int64 // the row count of the shared copy; 0 until a scan has begun
	missing error        // why a stream job's table can't be opened at the moment

	uploaded *uploads.Files
	streams  *duckdb.Table // nil unless DuckDB reads the table as Arrow streams
}

// openTables finds the records of the query's tables. The caller must close the tables, even after an error.
func (r *run) openTables(ctx context.Context) (tables []*table, err error) {
	for _, planned := range r.q.step.GetTables() {
		t := &table{Table: planned}
		tables = append(tables, t)
		if t.GetOfStages() {
			err = r.openOutputs(t)
		} else {
			err = r.openFiles(ctx, t)
		}
		if err != nil {
			return tables, err
		}
		reused := t.version != "" && !r.a.OnlyBatch && !slices.ContainsFunc(t.GetColumns(), r.stash.has)
		small := expandedBytes(t.in) <= min(loadedBytes, r.a.MemoryBytes/2)
		rescanned := r.q.step.GetRecursive() && t.in.Format != pb.Format_FORMAT_PARQUET
		t.shared = reused && !t.GetReloads()
		t.loads = t.GetReloads() || reused && small || rescanned
	}
	return tables, nil
}

func (r *run) openOutputs(t *table) error {
	at := slices.IndexFunc(r.a.Reads, func(read processor.Read) bool { return read.Table == t.GetName() })
	if at < 0 {
		return processor.Fatal("the plan is invalid: the stage doesn't read the table %s", t.GetName())
	}
	read := r.a.Reads[at]
	if slices.ContainsFunc(read.Parts, func(p processor.Part) bool { return p.Records == nil }) {
		return processor.Fatal("the table %s is text, and not records: declare the columns of the stage that writes it", t.GetName())
	}
	t.in = processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: read.Parts}
	t.version = read.Broadcast
	return nil
}

func (r *run) openFiles(ctx context.Context, t *table) (err error) {
	if r.q.uploads != nil {
		t.uploaded = r.q.uploads(ctx).Table(t.Table)
	}
	t.in, t.version, err = source.OpenTable(ctx, t.Table, source.Options{
		Roots: r.q.engine.opts.Roots, Uploads: t.uploaded, TempDir: r.q.engine.opts.TempDir, MaxCopyBytes: r.q.engine.opts.MaxTempBytes,
		Note: r.a.Note,
	})
	if t.GetReloads() {
		// Give even a missing table a version. Without one, the instance would drop the table that it has already
		// loaded.
		t.version = cmp.Or(t.version, "missing")
		t.missing = err
		err = nil
	}
	return err
}

// close stops a table's Arrow streams. If one of them failed, close returns its error.
func (t *table) close() error {
	defer t.uploaded.Close()
	return t.detach()
}

func (t *table) detach() (err error) {
	if t.streams != nil {
		err = t.streams.Close()
		t.streams = nil
	}
	return err
}

// check returns an error if the table is a view of Parquet files and these files have changed.
func (t *table) check() error {
	if t.loads || t.in.Format != pb.Format_FORMAT_PARQUET {
		return nil
	}
	for _, part := range t.in.Parts {
		if err := part.Check(); err != nil {
			return t.failure(err)
		}
	}
	return nil
}

// failure attributes an error to a table's files. If the table consists of stage outputs, or DuckDB itself has
// failed, the error is left unchanged, because a retry may help.
func (t *table) failure(err error) error {
	if kind, _ := duckdb.KindOf(err); err == nil || t.GetOfStages() || kind == duckdb.KindInternal {
		return err
	}
	if failure := processor.IOFailure(err); failure != nil {
		err = failure
	} else if !errors.As(err, new(*processor.Failure)) {
		err = processor.Fatal("%v", err)
	}
	return source.TableFailure(t.Table, err)
}

// withTables makes the tables available in the instance, and calls `use`. Afterwards only the loaded tables
// remain.
func (r *run) withTables(ctx context.Context, i *instance, tables []*table, use func(*instance) error) error {
	var drops []string
	for _, t := range tables {
		provide := r.load
		if !t.loads {
			provide = r.defineView
			drops = append(drops, "DROP VIEW "+duckdb.QuoteName(t.GetName()))
		} else if t.version == "" {
			drops = append(drops, "DROP TABLE "+duckdb.QuoteName(t.GetName()))
		}
		if err := provide(ctx, i, t); err != nil {
			return err
		}
	}
	if err := use(i); err != nil || len(drops) == 0 {
		return err
	}
	i.db.Forget()
	return i.db.Exec(ctx, strings.Join(drops, "; "))
}

// defineView creates a view for a table. The view reads the table's files, or the stage outputs that it consists
// of.
func (r *run) defineView(ctx context.Context, i *instance, t *table) error {
	if err := i.unload(ctx, sqlname.Fold(t.GetName())); err != nil {
		return err
	}
	i.db.Forget()
	return t.failure(r.create(ctx, i, t, "VIEW"))
}

// load loads a table into the instance, unless the instance already has the current version. In a stream job, if
// the new version can't be read, the instance keeps the old version.
func (r *run) load(ctx context.Context, i *instance, t *table) error {
	name := sqlname.Fold(t.GetName())
	now := loadedTable{t.version, duckdb.ColumnList(t.GetColumns()), r.q, t.GetReloads()}
	before, loaded := i.tables[name]
	keep := before.reloads && now.reloads
	switch {
	case t.missing != nil && !keep:
		return t.missing
	case t.missing != nil:
		return nil
	case loaded && now.version == before.version && now.columns == before.columns:
		i.tables[name] = now
		return nil
	}
	err := r.create(ctx, i, t, "TABLE")
	switch err = cmp.Or(t.detach(), err); {
	case err == nil:
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case !keep:
		return t.failure(err)
	case r.a.Log != nil:
		r.a.Log(fmt.Appendf(nil, "the table %s keeps its old rows, because it can't be read now: %v\n", t.GetName(), err))
	}
	delete(i.tables, name)
	if t.version != "" {
		i.tables[name] = now
	}
	// Discard the prepared query, because the table's new size may call for another join order.
	i.db.Forget()
	return nil
}

// create makes a TABLE or a VIEW of a table's records.
func (r *run) create(ctx context.Context, i *instance, t *table, object string) error {
	query, err := r.selectTable(ctx, i, t)
	if err != nil {
		return err
	}
	return i.db.Exec(ctx, fmt.Sprintf("CREATE OR REPLACE TEMP %s %s AS %s", object, duckdb.QuoteName(t.GetName()), query))
}

// selectTable returns a query for a table's records. Unless DuckDB reads the table's files by path, selectTable
// attaches the records to the instance as Arrow streams.
func (r *run) selectTable(ctx context.Context, i *instance, t *table) (string, error) {
	columns := r.stash.shown(t.GetColumns())
	resolved, err := r.resolve(ctx, t.in)
	if err != nil {
		return "", err
	}
	needsOwnReader := confusesDuckDB(resolved) || hasWideDecimals(t.in, columns) || slices.ContainsFunc(t.GetColumns(), r.stash.has)
	if t.in.Format == pb.Format_FORMAT_PARQUET && len(t.in.Parts) > 0 && !needsOwnReader {
		// A loaded table is fetched completely, because other steps may use it too.
		var request remoteparquet.Request
		var rows int64
		if !t.loads {
			rows = estimatedRows(t.in)
			request = remoteparquet.Request{Selection: r.selection(t.GetName()), Again: !r.a.OnlyBatch}
		}
		local, err := r.fetch(ctx, resolved, request)
		if err != nil {
			return "", err
		}
		return parquetQuery(local, columns, rows)
	}
	open, err := r.tableStreams(ctx, t)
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
		return duckdb.SelectNulls(columns) + " WHERE false", nil
	case len(columns) == 0:
		columns = columnsOf(first.Schema())
	}
	t.streams = duckdb.NewTable(cmp.Or(t.rows.Load(), estimatedRows(t.in)), first, open)
	return newView(columns, first.Schema()).selectFrom(duckdb.TableCall(t.GetName())), i.db.AttachTable(t.GetName(), t.streams)
}

// tableStreams returns a function that opens a stream of a table for one scan.
func (r *run) tableStreams(ctx context.Context, t *table) (func() (*duckdb.Stream, error), error) {
	if formats.Of(t.in.Format).Binary() || len(t.in.Parts) == 0 {
		// A table without a version holds the batch's own records. They count as input, but only once.
		counts := t.version == ""
		return func() (*duckdb.Stream, error) {
			a := *r.a
			if !counts {
				a.Read = func(int64, int64) {}
			}
			counts = false
			return duckdb.NewStream(ctx, r.q.shared.records(ctx, t, "", func(ctx context.Context) processor.Records {
				records := (&run{a: &a, in: t.in, columns: t.GetColumns()}).parts(ctx)
				return r.withTickets(ctx, records, func(arrow.RecordBatch) ([]*workpb.Column, error) { return t.GetColumns(), nil })
			}))
		}, nil
	}
	request := format.Request{
		Columns:  t.GetColumns(),
		TimeZone: r.a.TimeZone,
		Threads:  r.a.Threads,
		Reuse:    true,
		Skip:     source.BadInTable(t.Table),
		Note:     r.a.Note,
	}
	// Refuse unknown JSON fields, except in a stream job. Its tables may gain fields over time, as its input may.
	if !t.GetReloads() {
		request.Members = append(format.NamesOf(t.GetColumns()), "")
	}
	for n := 0; n < len(t.in.Parts) && t.GetReloads(); n++ {
		if err := readHeader(ctx, t.Table, t.in, &t.in.Parts[n]); err != nil {
			return nil, err
		}
	}
	// Unless the table is large, copy all of its columns before DuckDB plans the query, so that DuckDB knows the
	// number of rows.
	if t.shared && expandedBytes(t.in) <= r.a.MemoryBytes/2 {
		return func() (*duckdb.Stream, error) {
			return duckdb.NewStream(ctx, r.q.shared.records(ctx, t, "", t.reader(request)))
		}, nil
	}
	decoder, err := request.Decoder(t.in)
	return func() (*duckdb.Stream, error) {
		return duckdb.NewProjectedStream(ctx, decoder.Schema(), func(ctx context.Context, columns []int) processor.Records {
			projected := request
			projected.Columns = pick(request.Columns, columns)
			return r.q.shared.records(ctx, t, fmt.Sprint(columns), t.reader(projected))
		}), nil
	}, err
}

// reader returns a function that reads the table's text.
func (t *table) reader(request format.Request) func(context.Context) processor.Records {
	return func(ctx context.Context) processor.Records { return format.Read(ctx, t.in, request) }
}

// readHeader reads the current header of a file in a stream's CSV table, and sets the file's columns from it.
func readHeader(ctx context.Context, t *workpb.Table, in processor.Input, file *processor.Part) error {
	dialect, err := format.DialectOf(in)
	if err != nil || !dialect.Header || len(t.GetSource().GetCsv().GetNames()) > 0 {
		return err
	}
	text, err := file.All(ctx)
	if err != nil {
		return err
	}
	defer text.Close()
	start, err := io.ReadAll(io.LimitReader(text, tableHeadBytes))
	file.Fields, _ = (&reader.Table{Dialect: *dialect}).Names(reader.Sample{Text: start, Whole: true})
	for _, c := range t.GetColumns() {
		same := func(name string) bool { return sqlname.Equal(name, c.GetName()) }
		if err == nil && format.Find(in.Columns, c.GetName()) != nil &&
			!t.GetSource().GetUnionByName() && !slices.ContainsFunc(file.Fields, same) {
			err = fmt.Errorf("the header of %s no longer has the column %q", file.Name, c.GetName())
		}
	}
	return err
}

// Know creates an empty table with t's name and columns in the planner, so that queries can refer to it.
func (p *Planner) Know(ctx context.Context, t *workpb.Table) error {
	name := duckdb.QuoteName(t.GetName())
	if err := p.Exec(ctx, fmt.Sprintf("CREATE OR REPLACE TEMP TABLE %s (%s)", name, duckdb.ColumnList(t.GetColumns()))); err != nil {
		return processor.Fatal("%v", err)
	}
	p.drops = append(p.drops, "DROP TABLE "+name)
	return nil
}
