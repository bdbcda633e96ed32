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
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The listing phase opens the job's inputs, and asks their connectors which files or ranges they contain. One input is
// the source, which is divided into batches. The others are tables, which queries read by name.

// resolveSourceAndTables opens the source, and lists the tables that the job reads. It replaces p.spec with a copy in
// which the queries refer to all tables by name. If the job has no input, one of the tables becomes its source.
func (p *planner) resolveSourceAndTables(ctx context.Context) (err error) {
	if len(jobspec.SQLQueryFields(p.spec)) > 0 {
		if err := p.ensureSQLEngine(ctx); err != nil {
			return err
		}
	}
	p.catalog, err = catalog.Build(ctx, p.sqlEngine, p.spec)
	if err != nil {
		return err
	}
	p.spec = p.catalog.Spec

	all := p.catalog.Tables
	for _, t := range all {
		if jobspec.IsStageInputAlias(t.GetName()) {
			return processor.Fatal("a table can't be called %s, which is the job's input: give it another name", t.GetName())
		}
	}

	// Empty records look the same as an empty list of files, which may come from a search that has found nothing.
	mode := jobspec.SinkIfExists(p.spec.GetSink())
	overwrites := mode == pb.IfExists_IF_EXISTS_OVERWRITE || mode == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS
	if overwrites && p.catalog.HasInput && !jobspec.HasInput(p.spec) {
		return processor.Fatal("the source has no files or records, so the job would overwrite its output with the result of no input: " +
			"name the input, or set source.range to an empty range if you intend this")
	}

	p.declaredTables = all[:len(p.spec.GetTables())]
	if !p.catalog.HasInput {
		if len(all) > 1 {
			p.sharedFormatOptions = p.spec.GetSource()
		}
		err = p.chooseSourceTable(ctx)
	} else {
		p.source, err = p.openInput(ctx, "", p.spec.GetSource(), p.deps.Uploads)
	}
	if err != nil {
		return err
	}

	var names []string
	for _, query := range jobspec.SQLQueryFields(p.spec) {
		read, err := p.catalog.TableNamesReadBy(ctx, *query)
		if err != nil {
			return err
		}
		names = append(names, read...)
	}
	for _, s := range jobspec.FlattenedStages(p.spec) {
		names = append(names, s.GetReads())
	}
	p.tables = catalog.FilterTablesByName(all, names...)
	return p.listTables(ctx, p.tables)
}

// tablesReadBy returns the job's tables that some queries read.
func (p *planner) tablesReadBy(queries ...string) []*workpb.Table {
	if len(p.tables) == 0 || len(jobspec.SQLQueryFields(p.spec)) == 0 {
		return nil
	}
	var names []string
	for _, query := range queries {
		// Use no deadline, because DuckDB's parser can't be interrupted anyway.
		read, err := p.catalog.TableNamesReadBy(context.Background(), query)
		p.queryParseErr = cmp.Or(p.queryParseErr, err)
		names = append(names, read...)
	}
	return catalog.FilterTablesByName(p.tables, names...)
}

// emptySourceTable returns the source of a job whose first query reads nothing. It has no records.
func emptySourceTable() *workpb.Table {
	return &workpb.Table{Source: &pb.Source{Range: &pb.IntegerRange{}}}
}

// hasEmptySource reports whether the job's source is emptySourceTable.
func (p *planner) hasEmptySource() bool { return p.plan.GetTable().GetSource().GetRange() != nil }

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
		isNew := t.GetFiles() == nil && p.tableInputsByName[t.GetName()] == nil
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
			p.tableInputsByName[t.GetName()] = inputs[i]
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
	if err != nil || in.traits.Layout != connector.LayoutFiles {
		return in, err
	}
	result := &listResult{}
	r := p.listRequest(in)
	r.FileOptions.OnNote = func(n *pb.Note) { result.notes = append(result.notes, n) }
	result.listing, result.err = in.List(ctx, r)
	in.prefetchedListing = result
	return in, nil
}

func (p *planner) listTable(ctx context.Context, t *workpb.Table) error {
	in, err := p.openTable(ctx, t)
	if err != nil {
		return err
	}
	if in.isConnectorOnly() && p.spec.GetFollow() != nil {
		return processor.Fatal("a stream can't join %s: save it to a file with a second job, since a stream reloads a joined file when it changes", in.traits.DisplayName)
	}

	isFiles := in.traits.Layout == connector.LayoutFiles
	err = p.listInput(ctx, in, p.listRequest(in))
	if err != nil && !isFiles {
		return err // the error already names the table
	}
	problem, ok := errors.AsType[*source.InputError](err)
	if ok && problem.Kind == source.NoMatchingFiles && p.spec.GetStages()[0].GetCommand() != "" {
		addAdvice := func(message string) string { return message + "\nIf a stage writes them: " + stageWrittenFilesAdvice }
		return rewriteFailureMessage(wrapTableError(t, err), addAdvice)
	}
	if err != nil {
		return wrapTableError(t, err)
	}

	listing := in.listing
	t.Files = &workpb.Plan{Fragments: listing.Fragments, Format: listing.Format, Columns: listing.Columns, LakeSchema: listing.LakeSchema}
	if !isFiles {
		return nil
	}
	t.Files.Encoding = t.GetSource().GetEncoding()
	t.Reloads = p.spec.GetFollow() != nil
	// Save the listing, so that later changes to the table can be detected. That isn't needed for archive members,
	// because reading a member detects a changed archive.
	hasMembers := slices.ContainsFunc(listing.Fragments, func(f *workpb.Fragment) bool { return f.GetMember() != nil })
	if in.fileAccess.Uploads == nil && len(jobspec.FlattenedStages(p.spec)) > 1 && !hasMembers {
		p.listingsByTable[t] = digestTableListing(t, listing.Fragments, !p.deps.ComparesCopies)
	}
	return nil
}

// listInput sets an input's listing. It records the listed version of a table in the plan, so that the job reads one
// version however often it names the table or is planned.
func (p *planner) listInput(ctx context.Context, in *input, r connector.ListRequest) (err error) {
	defer func() {
		if in.listing != nil && p.deps.DataRoots != nil {
			in.listedFiles = slices.Clone(in.listing.Fragments)
		}
	}()

	if result := in.prefetchedListing; result != nil {
		in.prefetchedListing = nil
		in.listing = result.listing
		p.plan.Notes = note.AppendUnique(p.plan.Notes, result.notes...)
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

// chooseSourceTable makes a table of the first stage the job's source: the one that grows if the job is incremental,
// and otherwise the largest.
func (p *planner) chooseSourceTable(ctx context.Context) error {
	read, err := p.catalog.FirstStageTables(ctx)
	if err != nil {
		return processor.Fatal("%v", err)
	}
	if len(read) == 0 {
		p.plan.Table = emptySourceTable()
		p.plan.Encoding = ""
		p.spec.Source = emptySourceTable().GetSource()
		p.source, err = p.openInput(ctx, "", p.spec.GetSource(), p.deps.Uploads)
		return err
	}

	choose := p.findLargestTable
	if p.incremental != nil {
		choose = p.findGrowingTable
	}
	t, fragments, err := choose(ctx, read)
	if err != nil {
		return err
	}

	first := p.spec.GetStages()[0]
	first.Reads = ""
	if first.GetSql() != "" {
		query, err := p.catalog.ReplaceTableWithInput(ctx, first.GetSql(), t.GetName())
		if err != nil {
			return err
		}
		first.Processor = &pb.Stage_Sql{Sql: query}
	}

	p.plan.Table = &workpb.Table{Name: t.GetName(), Source: t.GetSource()}
	p.plan.Encoding = t.GetSource().GetEncoding()
	// The source takes over the table's listing. If a later query reads the table, it is listed again.
	p.source = new(*p.tableInputsByName[t.GetName()])
	p.source.tableName = ""
	t.Files = nil
	err = p.resolveTableOptions(ctx, p.source, t, fragments)
	p.spec.Source = p.source.options
	return wrapTableError(t, err)
}

// findLargestTable returns the largest of some tables, and its fragments.
func (p *planner) findLargestTable(ctx context.Context, tables []*workpb.Table) (*workpb.Table, []*workpb.Fragment, error) {
	if err := p.listTables(ctx, tables); err != nil {
		return nil, nil, err
	}
	t := slices.MaxFunc(tables, func(a, b *workpb.Table) int {
		return cmp.Compare(source.TotalBytes(a.GetFiles().GetFragments()), source.TotalBytes(b.GetFiles().GetFragments()))
	})
	return t, t.GetFiles().GetFragments(), nil
}

// listSource lists all of the job's source, unless it was listed as a table.
func (p *planner) listSource(ctx context.Context, r connector.ListRequest) error {
	if p.source.listing == nil {
		if err := p.listInput(ctx, p.source, r); err != nil {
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

// If a query's condition on partition columns excludes an object in a bucket, the planner should send no request for
// that object. But the condition's meaning depends on the files' columns, which are not known yet. So the planner
// first prunes, tentatively, the objects that the condition seems to exclude, and infers the columns from the other
// objects. If the builder later finds that a pruned object is needed, planning restarts with all objects. This
// applies to the source, and to every other table that only one query reads.

// errPrunedNeededObjects aborts planning if it has pruned objects that the job needs.
var errPrunedNeededObjects = errors.New("the plan lacks some objects")

// pruneObjectsTentatively returns a listing without the objects that a query doesn't seem to need, and sets
// in.prunedObjects to them. The query is the input's only reader, or "" if there is none.
func (p *planner) pruneObjectsTentatively(ctx context.Context, in *input, all *connector.Listing, query string) *connector.Listing {
	needsAll := in.options.GetUnionByName() || infer.SourceForSniffing(in.options, all).GetFormat() == pb.Format_FORMAT_FILES
	hasObjects := in.traits.Layout == connector.LayoutFiles && slices.ContainsFunc(all.Fragments, source.IsRemoteObject)
	if needsAll || query == "" || !hasObjects {
		return all
	}

	folders := infer.GuessPartitionColumns(in.options, all.Fragments)
	condition := sqlsplit.GuessFileCondition(ctx, p.sqlEngine, query, in.tableName, append(format.ColumnNames(folders), "filename"))
	if condition == "" {
		return all
	}

	listing := *all
	listing.PartitionPaths = all.Fragments
	filter := infer.PathFilter{Condition: condition, PartitionColumns: folders, NowUnixMicros: p.pinQueryTime()}
	listing.Fragments, in.prunedObjects = filter.PruneFiles(ctx, p.sqlEngine, in.options, all.Fragments)
	if len(listing.Fragments) == 0 { // keep one file, which provides the columns
		listing.Fragments = all.Fragments[:1]
		in.prunedObjects = all.Fragments[1:]
	}
	return &listing
}

// soleSourceQuery returns the job's first query if it is the source's only reader. Otherwise it returns "".
func (p *planner) soleSourceQuery() string {
	if p.graph.source.readerCount != 1 {
		return ""
	}
	return p.graph.stages[0].stage.GetSql()
}

// soleQueryReading returns the query that is a table's only reader. It returns "" if anything else may read the table,
// or if the query may run more than once.
func (p *planner) soleQueryReading(t *workpb.Table) (query string) {
	// A stream's query runs many times, and the source's table may get more readers; see exposeSourceAsTable.
	if p.spec.GetFollow() != nil || sqlname.Equal(t.GetName(), p.plan.GetTable().GetName()) {
		return ""
	}
	for _, s := range p.spec.GetStages() {
		getsSideTable := s.GetSql() == "" && slices.Contains(p.declaredTables, t)
		if getsSideTable || s.GetRepeat() != nil || sqlname.Equal(s.GetReads(), t.GetName()) {
			return ""
		}
		if slices.Contains(p.tablesReadBy(s.GetSql()), t) {
			if query != "" {
				return ""
			}
			query = s.GetSql()
		}
	}
	return query
}

func (in *input) hasPrunedObjects() bool { return in != nil && len(in.prunedObjects) > 0 }

func (p *planner) tablesHavePrunedObjects() bool {
	return slices.ContainsFunc(p.inferredTables(), (*input).hasPrunedObjects)
}

func (p *planner) hasUnconfirmedPruning() bool {
	return p.source.hasPrunedObjects() || p.tablesHavePrunedObjects()
}

// cloneWithLessPruning returns a new planner for the same job that prunes fewer objects. If objects of the tables were
// pruned, the new planner opens all objects of the tables. Otherwise it prunes nothing at all.
func (p *planner) cloneWithLessPruning() *planner {
	again := p.cloneForRetry()
	again.skipsTablePruning = true
	again.skipsSourcePruning = !p.tablesHavePrunedObjects()
	return again
}
