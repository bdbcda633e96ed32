package planner

import (
	"context"
	"errors"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If a query's condition on folder columns excludes an object in a bucket, the planner should send no request for
// that object. But the condition's meaning depends on the files' columns, which are not known yet. So the planner
// first holds back the objects that the condition seems to exclude, and detects the columns from the other
// objects. If leaveOut later finds that a held-back object is needed, planning restarts with all objects. This
// applies to the source, and to every other table that only one query reads.

// errHeldBack aborts planning if it has held back objects that the job needs.
var errHeldBack = errors.New("the plan lacks some objects")

// holdBack finds the objects that the first query doesn't seem to need, and moves them from the plan to
// p.heldBack.
func (p *planner) holdBack(ctx context.Context) {
	src := p.spec.GetSource()
	fragments := p.plan.GetFragments()
	needsAll := p.opensAll || src.GetUnionByName() || p.sourceToSniff().GetFormat() == pb.Format_FORMAT_FILES
	if needsAll || p.onlyQuery() == "" || !slices.ContainsFunc(fragments, source.IsObject) {
		return
	}
	var folders []*workpb.Column
	for _, name := range folderKeys(src, fragments) {
		folders = append(folders, &workpb.Column{Name: name, Type: reader.FolderType(p.folderValues(name))})
	}
	if condition := derive.LikelyFileCondition(ctx, p.queries, p.onlyQuery(), p.tableName, append(format.NamesOf(folders), "filename")); condition != "" {
		p.plan.Fragments, p.heldBack = p.filterFiles(ctx, fragments, folders, condition, p.clock())
	}
	if len(p.plan.Fragments) == 0 { // keep one file, which provides the columns
		p.plan.Fragments = fragments[:1]
		p.heldBack = fragments[1:]
	}
}

// onlyQuery returns the job's first query if it is the source's only reader. Otherwise it returns "".
func (p *planner) onlyQuery() string {
	if p.tableName != "" {
		return p.tableQuery
	}
	if p.graph == nil || len(p.graph.stages) == 0 || p.graph.source.readers != 1 {
		return ""
	}
	return p.graph.stages[0].stage.GetSql()
}

// allFiles returns all input files, for deriving the folder columns from their paths. The plan's fragments are not
// enough for that. They lack the objects that holdBack has removed, and a stream's only fragment is a temporary
// file with its first records.
func (p *planner) allFiles() []*workpb.Fragment {
	if len(p.followedFiles) > 0 {
		return p.followedFiles
	}
	return append(slices.Clip(p.plan.GetFragments()), p.heldBack...)
}

// mayHoldBack reports whether the planner may leave some of a table's objects unopened. The table must have
// objects, and its only reader must be a query that runs once.
func (p *planner) mayHoldBack(t *workpb.Table) bool {
	return !p.opensTables && slices.ContainsFunc(t.GetFiles().GetFragments(), source.IsObject) && p.onlyReaderOf(t) != ""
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

// leaveOutOfTables checks that a query really needs none of the objects that were held back from its tables.
func (b *builder) leaveOutOfTables(ctx context.Context, query string) error {
	for _, files := range b.holdingTables() {
		if files.tableQuery != b.last.stage.GetSql() {
			continue
		}
		table := &derive.Relation{Name: files.tableName, Columns: files.columns}
		// The query has been rewritten to read this table as its input, so don't look for the table's name.
		if b.input.table.GetName() == table.Name {
			table.Name = ""
		}
		condition, err := derive.TableCondition(ctx, b.queries, query, b.flowTable(), table, format.NamesOf(files.folders))
		if err != nil || condition == "" {
			return errHeldBack
		}
		if needed, _ := files.filterFiles(ctx, files.heldBack, files.folders, condition, b.clock()); len(needed) > 0 {
			return errHeldBack
		}
		files.source.Note(leftOutNote(len(files.heldBack), len(files.allFiles())))
		files.heldBack = nil
	}
	return nil
}

// holdingTables returns the planners of the tables from which objects have been held back (see holdBack).
func (p *planner) holdingTables() (holding []*planner) {
	for _, t := range p.tables {
		if files := p.described[t]; files != nil && len(files.heldBack) > 0 {
			holding = append(holding, files)
		}
	}
	return holding
}

func (p *planner) holdsBack() bool { return len(p.heldBack) > 0 || len(p.holdingTables()) > 0 }

// withMoreObjects returns a new planner for the same job that holds back fewer objects. If the tables have held
// back objects, the new planner opens all objects of the tables. Otherwise it holds back nothing at all.
func (p *planner) withMoreObjects() *planner {
	again := p.again()
	again.opensTables = true
	again.opensAll = len(p.holdingTables()) == 0
	return again
}

// assumesObjects reports whether planning has left some of the source's objects unopened.
func (p *planner) assumesObjects() bool {
	return slices.ContainsFunc(p.plan.GetFragments(), (*workpb.Fragment).GetAssumed)
}

// leastObjectBytes is the minimum size of a batch that reads objects. Smaller batches would be wasteful, because
// each batch waits for its first request. A batch may also read 16 MiB to verify where its first record starts,
// and those bytes should lie within the batch.
const leastObjectBytes = 20 << 20

// enlargeBatches gives large batches to the stages that scan objects. It skips stages that run the user's code,
// which may be slow.
func (b *builder) enlargeBatches() {
	for _, stage := range b.stages {
		fragments := b.plan.GetFragments()
		if scan := stage.GetScan(); scan != nil {
			fragments = fragments[scan.GetFirst():][:scan.GetCount()]
		}
		isCheap := !slices.ContainsFunc(stage.GetSteps(), func(s *workpb.Step) bool { return usersCodeOf(s) != nil })
		if isCheap && stage.GetInput() == workpb.StageInput_STAGE_INPUT_SOURCE && slices.ContainsFunc(fragments, source.IsObject) {
			stage.Cut.LeastBytes = max(stage.Cut.GetLeastBytes(), leastObjectBytes)
			if stage.GetInputFormat() == pb.Format_FORMAT_PARQUET {
				stage.Cut.LeastBytes = max(stage.Cut.GetLeastBytes(), leastParquetBytes)
			}
		}
	}
}
