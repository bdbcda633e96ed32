package planner

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/sql"
	"github.com/millrace/millrace/worker/sink"
	"github.com/millrace/millrace/worker/source"
)

const (
	// sampleBytes is how much of the source is looked at to know the types of
	// its columns.
	sampleBytes = 2 << 20
	// warmBytes is the size from which a source is batches enough for several
	// slots.
	warmBytes = 16 << 20
)

// planner is a plan in the making.
type planner struct {
	spec *pb.JobSpec
	// before is the plan of the job whose place this one takes; nil for none.
	before *pb.Plan
	// widenings are the wider types of a job that has started again.
	widenings []*pb.Widening
	// told says that the plan is only told, and nothing run.
	told bool
	deps Deps
	plan *pb.Plan
	// source says how files are reached.
	source source.Options
	// folder is the sink's; nil where there is none.
	folder *sink.Folder
	// queries is opened when the first query is planned.
	queries *sql.Planner
	// sniffed is how the source is written.
	sniffed *source.Sniffed
	// columns are those of the source for queries: of its files, and of folders.
	columns []*pb.Column
	// folders are the columns that folders are named after.
	folders []*pb.Column
	// sample is the size of the sample in bytes; sampleBytes if 0.
	sample int64
	// seen says that the sample was all of the source.
	seen bool
	// tables are those that the job has beside its input.
	tables []*pb.Table
	// textFault is why the source's CSV can't be queried, although programs can read it.
	textFault error
	// pins are the files that DuckDB reads during planning.
	pins pins
}

func (p *planner) close() {
	defer p.pins.close()
	if p.queries != nil {
		_ = p.queries.Close()
	}
}

// engine is the SQL engine that answers for queries.
func (p *planner) engine(ctx context.Context) (*sql.Planner, error) {
	if p.queries == nil {
		opened, err := p.deps.Queries()
		if err != nil {
			return nil, processor.Fatal("the job needs SQL, but %v", err)
		}
		if err := opened.SetTimeZone(cmp.Or(p.spec.GetTimeZone(), "UTC")); err != nil {
			return nil, errors.Join(processor.Fatal("time_zone: %v", err), opened.Close())
		}
		p.queries = opened
		if err := p.describeTables(ctx); err != nil {
			return nil, err
		}
	}
	return p.queries, nil
}

// failure makes the errors that a user can mend into failures.
func failure(err error) error {
	var known *processor.Failure
	if errors.As(err, &known) {
		return known
	}
	var problem *source.Problem
	switch {
	case !errors.As(err, &problem):
		return err
	case problem.Elsewhere():
		return processor.InputGone("%v", problem)
	}
	return processor.Fatal("%v", problem)
}

// make makes the plan. What is cheap to refuse is refused first.
func (p *planner) make(ctx context.Context) error {
	if err := p.checkStages(); err != nil {
		return err
	}
	if err := p.findTables(); err != nil {
		return err
	}
	if p.spec.GetFollow() != nil {
		return p.follow(ctx)
	}
	if err := p.checkFolder(); err != nil {
		return err
	}
	if err := p.readSource(ctx); err != nil {
		return err
	}
	if err := p.buildStages(ctx); err != nil || p.told {
		return err
	}
	if err := p.index(ctx); err != nil {
		return err
	}
	return p.markFolder()
}

// checkFolder refuses an output folder that may not be written to.
func (p *planner) checkFolder() error {
	if p.folder == nil {
		return nil
	}
	return p.folder.Check()
}

// markFolder leaves in the output folder what other workers know it by. It is
// done last: a job that can't be planned leaves nothing behind.
func (p *planner) markFolder() (err error) {
	if p.folder != nil {
		p.plan.SinkMarker, err = p.folder.Mark()
	}
	return err
}

// readSource lists and sniffs the source.
func (p *planner) readSource(ctx context.Context) error {
	fragments, err := source.List(ctx, p.spec.GetSource(), p.source)
	if err != nil {
		return err
	}
	options, stages := p.source, p.spec.GetStages()
	options.AnyText = len(stages) > 0 && stages[0].GetCommand() != "" && p.spec.GetFollow() == nil
	if p.sniffed, err = source.Sniff(ctx, p.spec.GetSource(), fragments, options); err != nil {
		return err
	}
	p.plan.Fragments = fragments
	p.plan.Format, p.plan.Columns, p.plan.Documents = p.sniffed.Format, p.sniffed.Columns, p.sniffed.Documents
	p.plan.Mixed = p.sniffed.Mixed
	if err := p.placeOutputs(fragments); err != nil {
		return err
	}
	if p.plan.GetFormat() == pb.Format_FORMAT_CSV && p.sniffed.Packed == nil {
		return p.readCSV(ctx)
	}
	return nil
}

// placeOutputs sees to it that files can be written beside, and named after, what is
// read.
func (p *planner) placeOutputs(fragments []*pb.Fragment) (err error) {
	if p.folder == nil {
		return nil
	}
	if p.spec.GetSink().GetFiles().GetName() != "" {
		if p.plan.InputFolder, err = p.folder.NameAfter(fragments); err != nil {
			return err
		}
	}
	var read []*pb.Fragment
	if len(p.deps.Uploads.Inputs()) == 0 { // which lie on another machine
		read = append(read, fragments...)
	}
	for _, t := range p.tables {
		if p.deps.Uploads.Table(t.GetPath()) == nil {
			read = append(read, &pb.Fragment{Path: t.GetPath()})
		}
	}
	return p.folder.CheckInputs(read)
}

// startSQL opens the engine for a query over the source. For a large source it also starts
// another instance, for the batches.
func (p *planner) startSQL(ctx context.Context) error {
	_, err := p.engine(ctx)
	if err == nil && p.deps.Warm != nil && total(p.plan.GetFragments()) > warmBytes {
		p.deps.Warm()
	}
	return err
}

// typeColumns finds the types of the source's columns. Text needs no DuckDB for that.
func (p *planner) typeColumns(ctx context.Context) (err error) {
	if p.columns != nil {
		return nil
	}
	var engine *sql.Planner
	if p.sniffed.Format > pb.Format_FORMAT_JSON {
		if engine, err = p.engine(ctx); err != nil {
			return err
		}
	}
	switch p.sniffed.Format {
	case pb.Format_FORMAT_CSV:
		if p.textFault != nil {
			return p.textFault
		}
	case pb.Format_FORMAT_JSON:
		if err := p.readJSON(ctx); err != nil {
			return err
		}
	case pb.Format_FORMAT_PARQUET:
		files, err := p.paths()
		if err != nil {
			return err
		}
		if p.plan.Columns, err = engine.DescribeParquet(ctx, files, p.sniffed.Mixed); err != nil {
			return err
		}
		if err := p.checkMixed(p.sniffed.Shapes[0].Path); err != nil {
			return err
		}
	case pb.Format_FORMAT_ARROW:
		if !p.sniffed.Mixed {
			break
		}
		tables := make([][]*pb.Column, len(p.sniffed.Shapes))
		for i, shape := range p.sniffed.Shapes {
			tables[i] = shape.Columns
		}
		if p.plan.Columns, err = engine.Unite(ctx, tables); err != nil {
			return err
		}
	case pb.Format_FORMAT_LINES:
		p.plan.Columns = format.LineColumns()[:1]
	}
	p.widenFloats()
	if err := p.retype(ctx); err != nil {
		return err
	}
	if len(p.plan.Columns) == 0 {
		return processor.Fatal("the input has no columns to query: no file holds a record")
	}
	if err := p.refineGuesses(ctx); err != nil {
		return err
	}
	p.addFolders()
	return nil
}

// widenFloats makes a column DOUBLE that is FLOAT in only some of the files. DuckDB would round
// the integers and decimals of the others to FLOAT.
func (p *planner) widenFloats() {
	for _, shape := range p.sniffed.Shapes {
		for _, c := range shape.Columns {
			if united := format.Find(p.plan.GetColumns(), c.GetName()); united.GetType() == "FLOAT" && c.GetType() != "FLOAT" && c.GetType() != sql.NoType {
				united.Type = "DOUBLE"
			}
		}
	}
}

// paths are a file of each shape that there is, as DuckDB may open them.
func (p *planner) paths() ([]string, error) {
	var list []string
	for _, shape := range p.sniffed.Shapes {
		list = append(list, shape.Path)
	}
	return p.opened(list)
}

// opened are files' paths as DuckDB may open them.
func (p *planner) opened(paths []string) ([]string, error) {
	for i, path := range paths {
		var err error
		if paths[i], err = p.source.Path(path); err == nil && len(p.source.Uploads.Inputs()) == 0 {
			paths[i], err = p.pins.add(p.source.Roots, paths[i])
		}
		if err != nil {
			return nil, err
		}
	}
	return paths, nil
}

// checkMixed refuses columns without a name in files that differ: each file's are
// looked up by name, and would be NULL.
func (p *planner) checkMixed(path string) error {
	for _, c := range p.plan.GetColumns() {
		named := func(s *pb.Column) bool { return strings.EqualFold(s.GetName(), c.GetName()) }
		if p.plan.GetMixed() && !slices.ContainsFunc(p.sniffed.Columns, named) {
			return processor.Fatal("%s: its column %q needs a unique name, because the files differ", path, c.GetName())
		}
	}
	return nil
}

// index sets the cuts of a source that is cut at every so many records.
func (p *planner) index(ctx context.Context) error {
	cut := p.plan.GetStages()[0].GetCut()
	if cut.GetRule() != pb.CutRule_CUT_RULE_RECORDS || cut.GetWholeFiles() {
		return nil
	}
	return source.NewReader(p.spec.GetSource(), p.plan, p.source).Index(ctx, p.plan.GetFragments(), cut.GetSize())
}
