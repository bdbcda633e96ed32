package planner

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"golang.org/x/sync/errgroup"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/describe"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// findTables opens the source, and lists the tables that the job reads. It replaces p.spec with a copy in which the
// queries refer to all tables by name. If the job has no input, one of the tables becomes its source.
func (p *planner) findTables(ctx context.Context) (err error) {
	if len(jobspec.Queries(p.spec)) > 0 {
		if err := p.startSQL(ctx); err != nil {
			return err
		}
	}
	p.catalog, err = catalog.Read(ctx, p.queries, p.spec)
	if err != nil {
		return err
	}
	p.spec = p.catalog.Spec
	p.plan.Notes = note.Add(p.plan.Notes, p.catalog.Notes...)
	all := p.catalog.Tables
	for _, t := range all {
		if jobspec.IsInputName(t.GetName()) {
			return processor.Fatal("a table can't be called %s, which is the job's input: give it another name", t.GetName())
		}
	}
	p.named = all[:len(p.spec.GetTables())]
	if !jobspec.HasInput(p.spec) {
		if len(all) > 1 {
			p.defaults = p.spec.GetSource()
		}
		err = p.chooseSource(ctx)
	} else {
		p.source, err = p.open(ctx, "", p.spec.GetSource(), p.deps.Uploads)
	}
	if err != nil {
		return err
	}
	var names []string
	for _, query := range jobspec.Queries(p.spec) {
		read, err := p.catalog.Reads(ctx, *query)
		if err != nil {
			return err
		}
		names = append(names, read...)
	}
	for _, s := range jobspec.Stages(p.spec) {
		names = append(names, s.GetReads())
	}
	p.tables = catalog.Named(all, names...)
	return p.listTables(ctx, p.tables)
}

// tablesIn returns the job's tables that some queries read.
func (p *planner) tablesIn(queries ...string) []*workpb.Table {
	if len(p.tables) == 0 || len(jobspec.Queries(p.spec)) == 0 {
		return nil
	}
	var names []string
	for _, query := range queries {
		// Use no deadline, because DuckDB's parser can't be interrupted anyway.
		read, err := p.catalog.Reads(context.Background(), query)
		p.unparsed = cmp.Or(p.unparsed, err)
		names = append(names, read...)
	}
	return catalog.Named(p.tables, names...)
}

// noTable returns the source of a job whose first query reads nothing. It has no records.
func noTable() *workpb.Table { return &workpb.Table{Source: &pb.Source{Range: &pb.IntegerRange{}}} }

// readsNothing reports whether the job's source is noTable.
func (p *planner) readsNothing() bool { return p.plan.GetTable().GetSource().GetRange() != nil }

// maxConcurrentListings limits how many tables are listed at once.
const maxConcurrentListings = 16

// listTables lists each table that is not listed yet, and sets its Files. A remote table takes several round trips, so
// these requests run concurrently. Their results are applied in the tables' order, which keeps the plan, its notes and
// any error deterministic.
func (p *planner) listTables(ctx context.Context, tables []*workpb.Table) error {
	inputs := make([]*input, len(tables))
	errs := make([]error, len(tables))
	var requests errgroup.Group
	requests.SetLimit(maxConcurrentListings)
	for i, t := range tables {
		isNew := t.GetFiles() == nil && p.inputs[t.GetName()] == nil
		if isNew && slices.ContainsFunc(t.GetSource().GetFiles(), location.IsURL) {
			requests.Go(func() error {
				inputs[i], errs[i] = p.prefetchTable(ctx, t)
				return nil
			})
		}
	}
	_ = requests.Wait() // the errors are in errs

	for i, t := range tables {
		if errs[i] != nil {
			return errs[i]
		}
		if inputs[i] != nil {
			p.inputs[t.GetName()] = inputs[i]
		}
		if t.GetFiles() == nil {
			if err := p.listTable(ctx, t); err != nil {
				return err
			}
		}
	}
	return nil
}

// listResult is the outcome of a connector's List.
type listResult struct {
	listing *connector.Listing
	notes   []*pb.Note
	err     error
}

// prefetchTable opens a table, and lists it if it consists of plain files. It doesn't change the planner. Other tables
// must be listed in turn, because one listing may pin the version that the next one reads.
func (p *planner) prefetchTable(ctx context.Context, t *workpb.Table) (*input, error) {
	in, err := p.newTableInput(ctx, t)
	if err != nil || in.traits.Layout != connector.Files {
		return in, err
	}
	result := &listResult{}
	r := p.request(in)
	r.Files.Note = func(n *pb.Note) { result.notes = append(result.notes, n) }
	result.listing, result.err = in.List(ctx, r)
	in.prefetched = result
	return in, nil
}

func (p *planner) listTable(ctx context.Context, t *workpb.Table) error {
	in, err := p.openTable(ctx, t)
	if err != nil {
		return err
	}
	if in.hasRecords() && p.spec.GetFollow() != nil {
		return processor.Fatal("a stream can't join %s: save it to a file with a second job, since a stream reloads a joined file when it changes", in.traits.Name)
	}
	isFiles := in.traits.Layout == connector.Files
	err = p.list(ctx, in, p.request(in))
	if err != nil && !isFiles {
		return err // the error already names the table
	}
	if problem, ok := errors.AsType[*source.Problem](err); ok && problem.Kind == source.NoMatch && p.spec.GetStages()[0].GetCommand() != "" {
		return reword(ofTable(t, err), func(message string) string { return message + "\nIf a stage writes them: " + ownFilesAdvice })
	} else if err != nil {
		return ofTable(t, err)
	}
	l := in.listing
	t.Files = &workpb.Plan{Fragments: l.Fragments, Format: l.Format, Columns: l.Columns, LakeSchema: l.LakeSchema}
	if !isFiles {
		return nil
	}
	t.Files.Encoding = t.GetSource().GetEncoding()
	t.Reloads = p.spec.GetFollow() != nil
	// Save the listing, so that later changes to the table can be detected. That isn't needed for archive members,
	// because reading a member detects a changed archive.
	hasMembers := slices.ContainsFunc(l.Fragments, func(f *workpb.Fragment) bool { return f.GetMember() != nil })
	if in.access.Uploads == nil && len(jobspec.Stages(p.spec)) > 1 && !hasMembers {
		p.listings[t] = listingOf(t, l.Fragments)
	}
	return nil
}

// list sets an input's listing. It records the listed version of a table in the plan, so that the job reads one version
// however often it names the table or is planned.
func (p *planner) list(ctx context.Context, in *input, r connector.Request) (err error) {
	if result := in.prefetched; result != nil {
		in.prefetched = nil
		in.listing = result.listing
		p.plan.Notes = note.Add(p.plan.Notes, result.notes...)
		return result.err
	}
	in.listing, err = in.List(ctx, r)
	if err != nil || in.listing.Snapshot == nil {
		return err
	}
	pin := in.listing.Snapshot
	at := slices.IndexFunc(p.plan.Snapshots, func(s *workpb.LakeSnapshot) bool { return s.GetTable() == pin.GetTable() })
	if at < 0 {
		p.plan.Snapshots = append(p.plan.Snapshots, pin)
	} else if pin.After != nil {
		p.plan.Snapshots[at] = pin
	}
	return nil
}

// chooseSource makes a table of the first stage the job's source: the one that grows if the job is incremental, and
// otherwise the largest.
func (p *planner) chooseSource(ctx context.Context) error {
	read, err := p.catalog.FirstTables(ctx)
	if err != nil {
		return processor.Fatal("%v", err)
	}
	if len(read) == 0 {
		p.plan.Table = noTable()
		p.plan.Encoding = ""
		p.spec.Source = noTable().GetSource()
		p.source, err = p.open(ctx, "", p.spec.GetSource(), p.deps.Uploads)
		return err
	}
	choose := p.largestTable
	if p.increment != nil {
		choose = p.growingTable
	}
	t, fragments, err := choose(ctx, read)
	if err != nil {
		return err
	}
	first := p.spec.GetStages()[0]
	first.Reads = ""
	if first.GetSql() != "" {
		query, err := p.catalog.AsInput(ctx, first.GetSql(), t.GetName())
		if err != nil {
			return err
		}
		first.Processor = &pb.Stage_Sql{Sql: query}
	}
	p.plan.Table = &workpb.Table{Name: t.GetName(), Source: t.GetSource()}
	p.plan.Encoding = t.GetSource().GetEncoding()
	// The source takes over the table's listing. If a later query reads the table, it is listed again.
	p.source = new(*p.inputs[t.GetName()])
	p.source.name = ""
	t.Files = nil
	err = p.settleOptions(ctx, p.source, t, fragments)
	p.spec.Source = p.source.options
	return ofTable(t, err)
}

// largestTable returns the largest of some tables, and its fragments.
func (p *planner) largestTable(ctx context.Context, tables []*workpb.Table) (*workpb.Table, []*workpb.Fragment, error) {
	if err := p.listTables(ctx, tables); err != nil {
		return nil, nil, err
	}
	t := slices.MaxFunc(tables, func(a, b *workpb.Table) int {
		return cmp.Compare(source.TotalBytes(a.GetFiles().GetFragments()), source.TotalBytes(b.GetFiles().GetFragments()))
	})
	return t, t.GetFiles().GetFragments(), nil
}

// listSource lists all of the job's source, unless it was listed as a table.
func (p *planner) listSource(ctx context.Context, r connector.Request) error {
	if p.source.listing == nil {
		if err := p.list(ctx, p.source, r); err != nil {
			return err
		}
	}
	for _, f := range p.source.listing.Fragments {
		if f.GetPartition() != nil {
			p.plan.Partitions = append(p.plan.Partitions, f.GetPartition())
		}
	}
	return nil
}

// If a query's condition on folder columns excludes an object in a bucket, the planner should send no request for
// that object. But the condition's meaning depends on the files' columns, which are not known yet. So the planner
// first holds back the objects that the condition seems to exclude, and detects the columns from the other
// objects. If the builder later finds that a held-back object is needed, planning restarts with all objects. This
// applies to the source, and to every other table that only one query reads.

// errHeldBack aborts planning if it has held back objects that the job needs.
var errHeldBack = errors.New("the plan lacks some objects")

// holdBack returns a listing without the objects that a query doesn't seem to need, and sets in.heldBack to them. The
// query is the input's only reader, or "" if there is none.
func (p *planner) holdBack(ctx context.Context, in *input, all *connector.Listing, query string) *connector.Listing {
	needsAll := in.options.GetUnionByName() || describe.ToSniff(in.options, all).GetFormat() == pb.Format_FORMAT_FILES
	if needsAll || query == "" || in.traits.Layout != connector.Files || !slices.ContainsFunc(all.Fragments, source.IsObject) {
		return all
	}
	folders := describe.LikelyFolders(in.options, all.Fragments)
	condition := derive.LikelyFileCondition(ctx, p.queries, query, in.name, append(format.NamesOf(folders), "filename"))
	if condition == "" {
		return all
	}
	l := *all
	l.Paths = all.Fragments
	filter := describe.PathFilter{Condition: condition, Folders: folders, Now: p.clock()}
	l.Fragments, in.heldBack = filter.Split(ctx, p.queries, in.options, all.Fragments)
	if len(l.Fragments) == 0 { // keep one file, which provides the columns
		l.Fragments = all.Fragments[:1]
		in.heldBack = all.Fragments[1:]
	}
	return &l
}

// onlyQuery returns the job's first query if it is the source's only reader. Otherwise it returns "".
func (p *planner) onlyQuery() string {
	if p.graph.source.readers != 1 {
		return ""
	}
	return p.graph.stages[0].stage.GetSql()
}

// onlyReaderOf returns the query that is a table's only reader. It returns "" if anything else may read the table,
// or if the query may run more than once.
func (p *planner) onlyReaderOf(t *workpb.Table) (query string) {
	// A stream's query runs many times, and the source's table may get more readers; see offerSourceAsTable.
	if p.spec.GetFollow() != nil || sqlname.Equal(t.GetName(), p.plan.GetTable().GetName()) {
		return ""
	}
	for _, s := range p.spec.GetStages() {
		getsSideTable := s.GetSql() == "" && slices.Contains(p.named, t)
		if getsSideTable || s.GetRepeat() != nil || sqlname.Equal(s.GetReads(), t.GetName()) {
			return ""
		}
		if slices.Contains(p.tablesIn(s.GetSql()), t) {
			if query != "" {
				return ""
			}
			query = s.GetSql()
		}
	}
	return query
}

func (in *input) holdsBack() bool { return in != nil && len(in.heldBack) > 0 }

func (p *planner) tablesHoldBack() bool {
	return slices.ContainsFunc(p.describedTables(), (*input).holdsBack)
}

func (p *planner) holdsBack() bool { return p.source.holdsBack() || p.tablesHoldBack() }

// withMoreObjects returns a new planner for the same job that holds back fewer objects. If the tables have held
// back objects, the new planner opens all objects of the tables. Otherwise it holds back nothing at all.
func (p *planner) withMoreObjects() *planner {
	again := p.again()
	again.opensTables = true
	again.opensAll = !p.tablesHoldBack()
	return again
}
