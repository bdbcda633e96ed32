package sqlsplit

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An incremental job keeps results from earlier runs, and those stay valid only while the things that they depend on
// stay the same. This file finds these dependencies, and the result columns whose values a later run can't change.

// Dependencies lists the columns and settings that affect the results of some queries.
type Dependencies struct {
	// InputColumns are the columns that the queries use. Each field of a STRUCT counts as a column.
	InputColumns []*workpb.Column
	// TypeSensitiveColumns names the numeric inputs for which a wider type may change the results.
	TypeSensitiveColumns []string
	// UsesTimeZone means that the results may depend on the job's time zone, and UsesClock that they may depend on the
	// job's time.
	UsesTimeZone, UsesClock bool
}

// AddQuery adds the dependencies of a query over `batch`. It ignores a column if its logicalplan.UseKind is lower than
// minUse. If the query's plan is not understood, AddQuery assumes that the query depends on all columns and on the time
// zone.
func (deps *Dependencies) AddQuery(
	ctx context.Context, q Querier, query string, columns []*workpb.Column, minUse logicalplan.UseKind,
) error {
	root, err := parseQuery(ctx, q, query)
	if err != nil {
		return err
	}
	deps.UsesClock = deps.UsesClock || anyNode(root, mayReadClock)

	plan, err := (&splitter{querier: q, columns: columns}).boundPlan(ctx, root)
	if err != nil || len(findNodes(root, isInputTable)) != 1 {
		for _, c := range columns {
			deps.addInput(c.GetName(), c.GetType(), true)
		}
		deps.UsesTimeZone = true
		return ctx.Err()
	}

	deps.UsesTimeZone = deps.UsesTimeZone || plan.UsesTimeZone()
	table := inputTableIndex(root)
	uses := plan.ColumnUses()
	typed := plan.TypeSensitiveColumnUses()
	for i, c := range columns {
		forEachLeafField(c.GetType(), []string{c.GetName()}, func(typ string, path []string) {
			if uses.KindOfUse(table, i, path[1:]...) >= minUse {
				deps.addInput(strings.Join(path, "."), typ, typed.KindOfUse(table, i, path[1:]...) != logicalplan.UseNone)
			}
		})
	}
	return nil
}

// addInput records a dependency on a column. The argument isTyped means that the column is type-sensitive.
func (deps *Dependencies) addInput(name, typ string, isTyped bool) {
	deps.InputColumns = append(deps.InputColumns, &workpb.Column{Name: name, Type: typ})
	// A column with a time zone depends on the job's time zone, in which timestamps without an offset are parsed.
	deps.UsesTimeZone = deps.UsesTimeZone || strings.Contains(typ, "TIME ZONE")
	if isTyped {
		deps.TypeSensitiveColumns = append(deps.TypeSensitiveColumns, name)
	}
}

// forEachLeafField calls visit for each non-STRUCT field nested in typ, or for typ itself if it is not a STRUCT.
func forEachLeafField(typ string, path []string, visit func(typ string, path []string)) {
	n := textreader.ParseNestedType(typ)
	if n.Kind != "STRUCT" {
		visit(typ, path)
		return
	}
	for i, part := range n.ChildTypes {
		forEachLeafField(part, append(slices.Clip(path), n.FieldName(i)), visit)
	}
}

// StableColumns reports which result columns of a query over `batch` keep their values in later runs; see
// logicalplan.Plan.StableResultColumns. It returns nil if stableInputs, which marks the input columns that keep their
// values, is nil, or if the plan is not understood.
func StableColumns(ctx context.Context, q Querier, query string, columns []*workpb.Column, stableInputs []bool) []bool {
	sp := &splitter{querier: q, columns: columns}
	root := sp.parseIfReadsInputOnce(ctx, query)
	if root == nil || stableInputs == nil {
		return nil
	}
	plan, err := sp.boundPlan(ctx, root)
	if err != nil {
		return nil
	}
	return plan.StableResultColumns(inputTableIndex(root), stableInputs, duckdb.IsClockFunction)
}

// StableColumns reports which result columns of a query with totals keep their values in later runs; see
// logicalplan.Plan.StableResultColumns. Grouping keys qualify, because a key is never removed from the state.
func (p *IncrementalPlan) StableColumns(ctx context.Context, q Querier) []bool {
	keys := make([]bool, len(p.PartialColumns))
	for i, column := range p.PartialColumns {
		keys[i] = IsStateKey(column)
	}
	return StableColumns(ctx, q, p.MergeQuery, p.PartialColumns, keys)
}

// TraceTrends reports how the result columns of a stream's query change when records are added, and whether its rows
// remain; see logicalplan.Plan.ResultTrends. If the plan is not understood, it assumes the worst.
func (p *SplitPlan) TraceTrends(ctx context.Context, q Querier, inputs []logicalplan.Trend) (_ []logicalplan.Trend, keepsRows bool) {
	sp := &splitter{querier: q, columns: p.BatchColumns}
	root := sp.parseIfReadsInputOnce(ctx, cmp.Or(p.finiteSQL, p.WholeQuery))
	if root == nil {
		return nil, false
	}
	plan, err := sp.boundPlan(ctx, root)
	if err != nil {
		return nil, false
	}
	return plan.ResultTrends(inputTableIndex(root), inputs, duckdb.IsClockFunction)
}
