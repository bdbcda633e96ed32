package sql

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/reader"
	"github.com/millrace/millrace/worker/source"
)

// TableAdvice ends errors about the content of a table.
const TableAdvice = "flags such as --types and --max-bad apply only to the input; " +
	"to use them, convert the table first: millrace run --sql 'FROM input' FILE -o table.parquet"

// tableHeadBytes is how much of a stream's CSV table is searched for its header.
const tableHeadBytes = 1 << 20

// paths returns the files of Parquet tables, separated by NUL bytes. DuckDB reads these itself.
func paths(tables []*pb.Table) string {
	var list []string
	for _, t := range tables {
		if t.GetFormat() == pb.Format_FORMAT_PARQUET {
			list = append(list, t.GetPath(), literally.Replace(t.GetPath())) // DuckDB checks the pattern, too
		}
	}
	return strings.Join(list, "\x00")
}

// fileVersion tells the contents of a file apart.
type fileVersion struct{ modified, size int64 }

// load reads the tables that an instance lacks, and a stream's tables that have changed. If a
// changed table can't be read, the instance keeps the old one.
func (i *instance) load(ctx context.Context, a *processor.Attempt, tables []*pb.Table) error {
	for _, t := range tables {
		before, loaded := i.tables[t.GetName()]
		keep := loaded && t.ModifiedUnixNanos == nil
		now, err := versionOf(t)
		switch {
		case err != nil && !keep:
			return err
		case err != nil, loaded && now == before:
			continue
		}
		if err := i.createTable(ctx, a, t, now); err != nil {
			if !keep || ctx.Err() != nil {
				return tableFailure(ctx, t, err)
			}
			if a.Log != nil {
				a.Log(fmt.Appendf(nil, "the table %s keeps its old rows, because %s can't be read now: %v\n", t.GetName(), t.GetPath(), err))
			}
		}
		if i.tables == nil {
			i.tables = map[string]fileVersion{}
		}
		i.tables[t.GetName()] = now
		i.db.Forget() // a larger table may need another join order
	}
	return nil
}

// versionOf checks that a table's file is the planned one, and returns its version.
func versionOf(t *pb.Table) (fileVersion, error) {
	info, err := os.Stat(t.GetPath())
	switch {
	case err != nil:
		return fileVersion{}, processor.InputGone("the table %s: %v", t.GetName(), err)
	case !info.Mode().IsRegular(): // DuckDB would block on a pipe
		return fileVersion{}, processor.InputGone("the table %s: %s is not a regular file", t.GetName(), t.GetPath())
	}
	return fileVersion{info.ModTime().UnixNano(), info.Size()}, CheckUnchanged(t, info)
}

// CheckUnchanged fails if a table's file has changed since planning. A stream's tables may change.
func CheckUnchanged(t *pb.Table, file os.FileInfo) error {
	if t.ModifiedUnixNanos != nil && t.GetModifiedUnixNanos() != file.ModTime().UnixNano() {
		return processor.InputGone("the table %s has changed since it was planned (%s): run the job again to read it as it is now", t.GetName(), t.GetPath())
	}
	return nil
}

func tableFailure(ctx context.Context, t *pb.Table, err error) error {
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if _, ok := errors.AsType[*processor.Failure](err); ok {
		return err
	}
	return processor.Fatal("the table %s (%s): %v", t.GetName(), t.GetPath(), err)
}

// createTable reads a table's file into the instance.
func (i *instance) createTable(ctx context.Context, a *processor.Attempt, t *pb.Table, v fileVersion) error {
	if t.GetFormat() == pb.Format_FORMAT_PARQUET {
		return i.db.Exec(ctx, createTable(t, parquetTable(t)))
	}
	in, err := tableInput(ctx, t, v)
	if err != nil {
		return err
	}
	request := format.Request{Columns: t.GetColumns(), TimeZone: a.TimeZone, Threads: a.Threads, Skip: func(bad *processor.BadRecord) error {
		return fmt.Errorf("bad record at offset %d: %v; %s", bad.Offset, bad.Cause, TableAdvice)
	}}
	if t.ModifiedUnixNanos != nil { // like a stream's input, its tables may gain JSON fields
		request.Members = append(format.NamesOf(t.GetColumns()), "")
	}
	stream, err := duckdb.NewStream(ctx, format.Read(ctx, in, request))
	if err != nil {
		return err
	}
	if stream.Schema() == nil {
		return i.db.Exec(ctx, createTable(t, emptyTable(t)))
	}
	if err = i.db.Attach(stream); err == nil {
		err = i.db.Exec(ctx, createTable(t, "AS "+newView(t.GetColumns(), stream.Schema()).sql()))
	}
	if stream.Close(); err != nil && !errors.Is(stream.Err(), context.Canceled) {
		return cmp.Or(stream.Err(), err)
	}
	return err
}

// tableInput returns a table's text as an input of one part.
func tableInput(ctx context.Context, t *pb.Table, v fileVersion) (processor.Input, error) {
	file := &pb.Fragment{
		Path: t.GetPath(), SizeBytes: v.size, ModifiedUnixNanos: v.modified, Compression: t.GetCompression(),
		Unit: pb.Unit_UNIT_BYTES, Extent: max(v.size, 1), Records: -1, Whole: true,
	}
	plan := &pb.Plan{Format: t.GetFormat(), Csv: t.GetCsv(), Documents: t.GetDocuments(), Columns: t.GetFileColumns()}
	in := source.NewReader(nil, plan, source.Options{}).Input([]*pb.Split{{Source: file, To: file.GetExtent()}})
	if t.ModifiedUnixNanos != nil || !t.GetCsv().GetHeader() {
		return in, nil
	}
	// The columns may have moved since planning.
	dialect, err := format.DialectOf(in)
	if err != nil {
		return in, err
	}
	start, err := source.ReadStart(ctx, nil, file, tableHeadBytes, source.Options{})
	if err != nil {
		return in, err
	}
	names, _ := (&reader.Table{Dialect: *dialect}).Names(reader.Sample{Text: start.Text, Whole: start.Whole})
	for _, name := range names {
		in.Parts[0].Columns = append(in.Parts[0].Columns, &pb.Column{Name: name})
	}
	for _, c := range t.GetColumns() {
		if format.Find(in.Columns, c.GetName()) != nil && format.Find(in.Parts[0].Columns, c.GetName()) == nil {
			return in, fmt.Errorf("its header no longer has the column %q", c.GetName())
		}
	}
	return in, nil
}

func createTable(t *pb.Table, definition string) string {
	return "CREATE OR REPLACE TEMP TABLE " + duckdb.QuoteName(t.GetName()) + " " + definition
}

func parquetTable(t *pb.Table) string {
	return "AS FROM read_parquet(" + pathList([]string{t.GetPath()}) + ")"
}

func emptyTable(t *pb.Table) string { return "(" + duckdb.ColumnList(t.GetColumns()) + ")" }

// Know gives a planner a table's columns, without its rows.
func (p *Planner) Know(ctx context.Context, t *pb.Table) error {
	definition := emptyTable(t)
	if t.GetFormat() == pb.Format_FORMAT_PARQUET {
		definition = parquetTable(t) + " LIMIT 0"
	}
	if err := p.db.Exec(ctx, createTable(t, definition)); err != nil {
		return processor.Fatal("%v", err)
	}
	p.known = append(p.known, "DROP TABLE "+duckdb.QuoteName(t.GetName()))
	return nil
}
