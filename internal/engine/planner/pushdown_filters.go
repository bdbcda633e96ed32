package planner

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file implements predicate and projection pushdown: a query's filters remove files, rows and columns from the
// builder's copy of an input. A connector that implements connector.PushdownSource receives the columns and conditions,
// and plain files are pruned by their names and partition columns. Pushdown applies only to an input that nothing else
// reads, because another reader may need what this query doesn't.

// exclusiveInputs returns the inputs that only the current query reads.
func (b *stageBuilder) exclusiveInputs() (inputs []*input) {
	isShared := b.source.traits.IsNonRepeatable && slices.ContainsFunc(b.tables, b.isSourceTable)
	if b.inputNode == b.graph.source && b.graph.source.readerCount == 1 && !isShared {
		inputs = append(inputs, b.source)
	}
	for _, t := range b.tables {
		if in := b.tableInputsByName[t.GetName()]; in.isInferred() {
			if only := b.soleQueryReading(t); only != "" && only == b.node.stage.GetSql() {
				inputs = append(inputs, in)
			}
		}
	}
	return inputs
}

// pushDownFilters tells each connector.PushdownSource what the current query needs.
func (b *stageBuilder) pushDownFilters(ctx context.Context, query string, split *sqlsplit.SplitPlan) {
	inputs := slices.DeleteFunc(b.exclusiveInputs(), func(in *input) bool {
		_, filters := in.Source.(connector.PushdownSource)
		return !filters
	})
	// Keep all input if each of several batches gets its own result, or if other statements precede the query.
	hasResultPerBatch := split.ReadsBatchTable && !b.isSingleBatchStage()
	needsAllInput := hasResultPerBatch || len(split.SetupStatements) > 0
	if len(inputs) == 0 || needsAllInput {
		return
	}

	scans, now := b.analyzeTableScans(ctx, split) // if scans is nil, all rows are needed
	for _, in := range inputs {
		in.pushdown = b.pushdownSelection(in, scans, split)
		// Read all columns if bad records are allowed, because a dead letter shows its whole record.
		if !jobspec.JobBadRecordLimit(b.spec).AllowsNone() && in.pushdown != nil {
			in.pushdown.Columns = format.ColumnNames(in.columns)
		}

		all := in.scanPlan.GetFragments()
		kept := in.Source.(connector.PushdownSource).Filter(all, connector.Pushdown{
			Selection: in.pushdown,
			NonMatchingRows: func(columns []string, rows [][]*string) []int {
				return b.rowsFailingPredicate(ctx, in, query, now, columns, rows)
			},
		})
		if pruned := len(all) - len(kept); pruned > 0 {
			in.addNote(prunedFilesNote(pruned, len(all)))
		}
		in.scanPlan.Fragments = kept
		if len(kept) == 0 {
			in.scanPlan.Fragments = source.EmptyTableFragments()
		}
	}
}

// analyzeTableScans returns the columns and filters that DuckDB pushes into a query's table scans, or nil if they are
// unknown. It also returns the time that the query sees as the current time.
func (b *stageBuilder) analyzeTableScans(ctx context.Context, split *sqlsplit.SplitPlan) (_ logicalplan.TableScans, now int64) {
	if split.ReadsClock {
		now = b.pinQueryTime()
	}
	plan, _ := b.sqlEngine.OptimizedPlanJSON(ctx, &workpb.SqlStep{
		Query:         split.WholeQuery,
		Columns:       split.BatchColumns,
		Tables:        b.tablesReadBy(split.WholeQuery),
		NowUnixMicros: now,
	})
	scans, _ := logicalplan.ParseTableScans(plan)
	return scans, now
}

// isPrimaryInput reports whether the current query reads an input as its table `input`.
func (b *stageBuilder) isPrimaryInput(in *input) bool {
	return in == b.source || b.inputNode.table.GetName() == in.tableName
}

// pushdownSelection returns the columns and rows that the current query needs from an input.
func (b *stageBuilder) pushdownSelection(in *input, scans logicalplan.TableScans, split *sqlsplit.SplitPlan) *workpb.Selection {
	name := in.tableName
	columns := in.columns
	if b.isPrimaryInput(in) {
		name = "batch"
		columns = split.BatchColumns
	}
	isInFiles := func(c *workpb.Column) bool { return format.FindColumn(in.scanPlan.GetColumns(), c.GetName()) != nil }
	return scans.PushdownSelection(name, columns, isInFiles)
}

// extractPredicate returns the current query's conditions that use only the given columns of an input. It returns "" if
// there are none, or if they can't be found.
func (b *stageBuilder) extractPredicate(ctx context.Context, in *input, query string, columns []string) string {
	table := &sqlsplit.Relation{Name: in.tableName, Columns: in.columns}
	// The query has been rewritten to read this table as its input, so don't look for the table's name.
	if b.isPrimaryInput(in) {
		table.Name = ""
	}
	condition, err := sqlsplit.TableFileCondition(ctx, b.sqlEngine, query, b.currentInputTable(), table, columns)
	if err != nil {
		return ""
	}
	return condition
}

// rowsFailingPredicate implements connector.Pushdown.NonMatchingRows. If evaluating the condition causes an error, no
// row fails. DuckDB gets the values as JSON, because a VALUES clause is slow for many rows.
func (b *stageBuilder) rowsFailingPredicate(
	ctx context.Context, in *input, query string, now int64, names []string, rows [][]*string,
) (failing []int) {
	condition := b.extractPredicate(ctx, in, query, names)
	if condition == "" {
		return nil
	}

	// Each row becomes a list of its index and its values. DuckDB counts from 1, so value i is at position i+2.
	var columns []string
	for i, name := range names {
		columns = append(columns, fmt.Sprintf("CAST(texts[%d] AS %s) AS %s", i+2, format.FindColumn(in.columns, name).GetType(), duckdb.QuoteName(name)))
	}
	numbered := make([][]*string, len(rows))
	for i, values := range rows {
		numbered[i] = append([]*string{new(strconv.Itoa(i))}, values...)
	}
	encoded, _ := json.Marshal(numbered) // can't fail: the rows are text

	found, err := b.sqlEngine.RowsWithFrozenClock(duckdb.WithoutPlanningLimits(ctx), now, fmt.Sprintf(
		`SELECT "file/index" FROM (SELECT texts[1] AS "file/index", %s FROM unnest(from_json(%s, '[["VARCHAR"]]')) t(texts)) WHERE (%s) IS NOT TRUE`,
		strings.Join(columns, ", "), duckdb.QuoteString(string(encoded)), condition))
	if err != nil {
		return nil
	}
	for _, row := range found {
		if i, err := strconv.Atoi(row[0]); err == nil {
			failing = append(failing, i)
		}
	}
	return failing
}

// pruneSourceFiles drops the source's files that a query's condition rules out by their file name or folder columns. It
// always keeps one file, which provides the columns.
func (b *stageBuilder) pruneSourceFiles(ctx context.Context, split *sqlsplit.SplitPlan) error {
	in := b.source
	if b.spec.GetFollow() != nil {
		return nil // a stream finds its files while it runs, so there are none to drop yet
	}
	if in.fileListingColumns() != nil && format.FindColumn(in.scanPlan.GetColumns(), source.ContentColumn) == nil {
		return nil // the job opens no file, so dropping files would save nothing
	}
	filter := infer.PathFilter{
		Condition: split.FileCondition, PartitionColumns: in.partitionColumns, ListingColumns: in.fileListingColumns(),
	}
	if split.ReadsClock {
		filter.NowUnixMicros = b.pinQueryTime()
	}

	opened := in.scanPlan.GetFragments()
	all := len(opened) + len(in.prunedObjects)
	if err := b.confirmPrunedObjects(ctx, in, filter); err != nil {
		return err
	}
	kept, _ := filter.PruneFiles(ctx, b.sqlEngine, in.options, opened)
	if len(kept) == 0 {
		kept = opened[:min(len(opened), 1)]
	}

	in.scanPlan.Fragments = kept
	if pruned := all - len(kept); pruned > 0 {
		in.addNote(prunedFilesNote(pruned, all))
	}
	return ctx.Err()
}

// confirmTablePruning checks that a query really needs none of the objects that were tentatively pruned from its
// tables.
func (b *stageBuilder) confirmTablePruning(ctx context.Context, query string) error {
	for _, in := range b.exclusiveInputs() {
		if in == b.source || !in.hasPrunedObjects() {
			continue
		}
		pruned := len(in.prunedObjects)
		condition := b.extractPredicate(ctx, in, query, format.ColumnNames(in.partitionColumns))
		if condition == "" {
			return errPrunedNeededObjects
		}
		filter := infer.PathFilter{Condition: condition, PartitionColumns: in.partitionColumns, NowUnixMicros: b.pinQueryTime()}
		if err := b.confirmPrunedObjects(ctx, in, filter); err != nil {
			return err
		}
		in.addNote(prunedFilesNote(pruned, pruned+len(in.scanPlan.GetFragments())))
	}
	return nil
}

// confirmPrunedObjects makes an input's tentative pruning final. It fails if a pruned object passes the query's real
// condition.
func (b *stageBuilder) confirmPrunedObjects(ctx context.Context, in *input, filter infer.PathFilter) error {
	if !in.hasPrunedObjects() {
		return nil
	}
	if needed, _ := filter.PruneFiles(ctx, b.sqlEngine, in.options, in.prunedObjects); len(needed) > 0 {
		return errPrunedNeededObjects
	}
	in.prunedObjects = nil
	return nil
}

func prunedFilesNote(prunedCount, totalCount int) *pb.Note {
	return note.NewPlanDetail(fmt.Sprintf("%d of %d files can't match, and are not read", prunedCount, totalCount))
}
