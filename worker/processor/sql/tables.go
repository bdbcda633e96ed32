package sql

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
	"github.com/millrace/millrace/worker/source"
	"github.com/millrace/millrace/worker/uploads"
)

// TableAdvice ends errors about the content of a table.
const TableAdvice = "flags such as --types and --max-bad apply only to the input; " +
	"to use them, convert the table first: millrace run --sql 'FROM input' FILE -o table.parquet"

// tableHeadBytes is how much of a stream's CSV table is searched for its header.
const tableHeadBytes = 1 << 20

// fileVersion identifies the content of a file.
type fileVersion struct{ modified, size int64 }

// load reads a table that the instance lacks, or a stream's table that has changed. If a changed table
// can't be read, the instance keeps the old one.
func (r *run) load(ctx context.Context, i *instance, t *pb.Table, uploaded *uploads.Files) error {
	defer uploaded.Close()
	before, loaded := i.tables[t.GetName()]
	keep := loaded && t.ModifiedUnixNanos == nil // only a stream's tables have no time
	in, file, err := source.OpenTable(t, source.Options{Roots: r.q.engine.opts.Roots, Uploads: uploaded})
	now := fileVersion{file.GetModifiedUnixNanos(), file.GetSizeBytes()}
	switch {
	case err != nil && !keep:
		return err
	case err != nil, loaded && now == before:
		return nil
	}
	switch err := r.createTable(ctx, i, t, in); {
	case err == nil:
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case !keep:
		class := pb.OutcomeClass_OUTCOME_CLASS_FATAL
		if known, ok := errors.AsType[*processor.Failure](err); ok {
			class = known.Class
		}
		return processor.Fail(class, "the table %s (%s): %v", t.GetName(), t.GetPath(), err).OfTable()
	case r.a.Log != nil:
		r.a.Log(fmt.Appendf(nil, "the table %s keeps its old rows, because %s can't be read now: %v\n", t.GetName(), t.GetPath(), err))
	}
	i.tables[t.GetName()] = now
	i.db.Forget() // a larger table may need another join order
	return nil
}

// createTable reads a table's file into the instance.
func (r *run) createTable(ctx context.Context, i *instance, t *pb.Table, in processor.Input) error {
	if t.GetFormat() == pb.Format_FORMAT_PARQUET {
		query, err := parquetQuery(in, t.GetColumns())
		if err != nil {
			return err
		}
		return i.db.Exec(ctx, createTable(t, "AS "+query))
	}
	request := format.Request{Columns: t.GetColumns(), TimeZone: r.a.TimeZone, Threads: r.a.Threads, Skip: func(bad *processor.BadRecord) error {
		return fmt.Errorf("bad record at offset %d: %v; %s", bad.Offset, bad.Cause, TableAdvice)
	}}
	if t.ModifiedUnixNanos != nil { // like a stream's input, its tables may gain JSON fields
		request.Members = append(format.NamesOf(t.GetColumns()), "")
	} else if err := readHeader(ctx, t, in); err != nil {
		return err
	}
	stream, err := duckdb.NewStream(ctx, format.Read(ctx, in, request))
	if err != nil {
		return err
	}
	if stream.Schema() == nil {
		return i.db.Exec(ctx, emptyTable(t))
	}
	if err = i.db.Attach(stream); err == nil {
		err = i.db.Exec(ctx, createTable(t, "AS "+newView(t.GetColumns(), stream.Schema()).sql()))
	}
	if stream.Close(); err != nil && !errors.Is(stream.Err(), context.Canceled) {
		return cmp.Or(stream.Err(), err)
	}
	return err
}

// readHeader gives the part of a stream's CSV table the columns that its header has now.
func readHeader(ctx context.Context, t *pb.Table, in processor.Input) error {
	dialect, err := format.DialectOf(in)
	if err != nil || !dialect.Header {
		return err
	}
	file := &in.Parts[0]
	text, err := file.All(ctx)
	if err != nil {
		return err
	}
	defer text.Close()
	start, err := io.ReadAll(io.LimitReader(text, tableHeadBytes))
	file.Fields, _ = (&reader.Table{Dialect: *dialect}).Names(reader.Sample{Text: start, Whole: true})
	for _, c := range t.GetColumns() {
		same := func(name string) bool { return reader.Lower(name) == reader.Lower(c.GetName()) }
		if err == nil && format.Find(in.Columns, c.GetName()) != nil && !slices.ContainsFunc(file.Fields, same) {
			err = fmt.Errorf("its header no longer has the column %q", c.GetName())
		}
	}
	return err
}

func createTable(t *pb.Table, definition string) string {
	return "CREATE OR REPLACE TEMP TABLE " + duckdb.QuoteName(t.GetName()) + " " + definition
}

func emptyTable(t *pb.Table) string { return createTable(t, "("+duckdb.ColumnList(t.GetColumns())+")") }

// Know gives a planner a table's columns, without its rows.
func (p *Planner) Know(ctx context.Context, t *pb.Table) error {
	if err := p.Exec(ctx, emptyTable(t)); err != nil {
		return processor.Fatal("%v", err)
	}
	p.drops = append(p.drops, "DROP TABLE "+duckdb.QuoteName(t.GetName()))
	return nil
}
