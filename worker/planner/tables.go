package planner

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/sql"
	"github.com/millrace/millrace/worker/source"
)

// tableSampleBytes is the size of a table's sample. It covers most tables, because no flag can
// correct their types.
const tableSampleBytes = 16 << 20

// findTables finds the files of the job's tables.
func (p *planner) findTables() error {
	for _, name := range slices.Sorted(maps.Keys(p.spec.GetTables())) {
		if lower := strings.ToLower(name); lower == "input" || lower == "batch" {
			return processor.Fatal("a table can't be called %s, which is the job's input: give it another name", name)
		}
		t, err := p.findTable(name, p.spec.GetTables()[name])
		if err != nil {
			return err
		}
		if p.spec.GetFollow() != nil {
			t.ModifiedUnixNanos = nil
		}
		p.tables = append(p.tables, t)
	}
	return nil
}

func (p *planner) findTable(name, given string) (*pb.Table, error) {
	if uploaded := p.deps.Uploads.Table(given); uploaded != nil {
		return &pb.Table{Name: name, Path: given, ModifiedUnixNanos: new(uploaded.Inputs()[0].GetModifiedUnixNanos())}, nil
	}
	info, err := p.deps.Roots.Stat(given)
	if err != nil {
		return nil, processor.InputGone("the table %s: %v", name, err)
	}
	if !info.Mode().IsRegular() {
		return nil, processor.Fatal("the table %s: %s is not a regular file", name, given)
	}
	path, err := p.deps.Roots.Real(given)
	if err != nil {
		return nil, processor.InputGone("the table %s: %v", name, err)
	}
	return &pb.Table{Name: name, Path: path, ModifiedUnixNanos: new(info.ModTime().UnixNano())}, nil
}

// describeTable detects the format and the columns of a table like those of a source, and gives them
// to the SQL engine.
func (p *planner) describeTable(ctx context.Context, t *pb.Table) (err error) {
	file := &planner{
		spec: &pb.JobSpec{Source: &pb.Source{Files: []string{t.GetPath()}}}, plan: &pb.Plan{}, queries: p.queries,
		sample: tableSampleBytes, pins: pins{temp: p.deps.TempDir},
		source: source.Options{Roots: p.deps.Roots, Uploads: p.deps.Uploads.Table(t.GetPath()), Threads: 1, Note: func(note string) {
			note, _, _ = strings.Cut(note, " (--") // flags don't apply to tables
			p.plan.Notes = append(p.plan.Notes, note+" (the table "+t.GetName()+")")
		}},
	}
	defer file.source.Uploads.Close()
	defer file.pins.close()
	if err := file.readTable(ctx); err != nil {
		return err
	}
	if t.Format = file.plan.GetFormat(); t.GetFormat() == pb.Format_FORMAT_ARROW {
		return processor.Fatal("%s is Arrow, but a table must be text or Parquet", t.GetPath())
	}
	if err := cmp.Or(file.sniffed.Packed, file.typeColumns(ctx)); err != nil && t.GetFormat() == pb.Format_FORMAT_PARQUET {
		return file.pins.restorePaths(err)
	} else if err != nil {
		return processor.Fatal("%v; %s", err, sql.TableAdvice)
	}
	t.Csv, t.Documents, t.Compression = file.plan.GetCsv(), file.plan.GetDocuments(), file.plan.GetFragments()[0].GetCompression()
	t.Columns, t.FileColumns = file.columns, file.plan.GetColumns()
	return p.queries.Know(ctx, t)
}

// readTable is readSource for a table. Text whose name shows no format, as from a pipe, is JSON
// if it begins with a bracket, and otherwise CSV.
func (p *planner) readTable(ctx context.Context) error {
	src := p.spec.GetSource()
	err := p.readSource(ctx)
	if err != nil || p.plan.GetFormat() != pb.Format_FORMAT_LINES || source.FormatCalled(src.GetFiles()[0]) == pb.Format_FORMAT_LINES {
		return err
	}
	start, err := source.ReadStart(ctx, src, p.plan.GetFragments()[0], 0, p.source)
	if err != nil {
		return err
	}
	src.Format, p.plan = pb.Format_FORMAT_CSV, &pb.Plan{}
	if bytes.IndexAny(bytes.TrimSpace(start.Text), "[{") == 0 {
		src.Format = pb.Format_FORMAT_JSON
	}
	return p.readSource(ctx)
}
