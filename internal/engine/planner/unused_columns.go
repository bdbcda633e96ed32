package planner

import (
	"context"
	"iter"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file finds the columns of a function's results that no later stage uses, so that they need not be stored.

// newNullOutStep returns a step that sets to NULL the columns that a chain of stages neither reads nor passes on.
// The step's Names are the unused columns or, if Others is set, the only used ones.
func (b *stageBuilder) newNullOutStep(ctx context.Context, chain iter.Seq[*jobNode]) *workpb.BlankStep {
	var read []string
	step := &workpb.BlankStep{}
	for n := range chain {
		usage := b.columnUsage(ctx, n)
		if usage == nil {
			break
		}
		read = append(read, usage.ReferencedNames...)
		if !usage.PassesOtherColumns {
			return &workpb.BlankStep{Names: read, Others: true}
		}
		isRead := func(name string) bool { return slices.Contains(read, name) }
		step.Names = append(step.Names, slices.DeleteFunc(usage.ExcludedColumns, isRead)...)
	}
	return step
}

// columnUsage returns how a query or a function uses its input; nil if it may read any column.
func (b *stageBuilder) columnUsage(ctx context.Context, n *jobNode) *sqlsplit.ColumnUsage {
	o := n.stage.GetPythonOptions()
	// If DuckDB can't be opened, ignore the error here. It is reported when the query is added.
	if n.stage.GetSql() != "" && b.ensureSQLEngine(ctx) == nil {
		return sqlsplit.InferColumnUsage(ctx, b.sqlEngine, n.stage.GetSql())
	}
	if len(o.GetInputs()) == 0 {
		return nil
	}
	usage := &sqlsplit.ColumnUsage{PassesOtherColumns: jobspec.PassesRecordsThrough(o)}
	for _, name := range slices.Concat(o.GetInputs(), o.GetGroupBy()) {
		usage.ReferencedNames = append(usage.ReferencedNames, sqlname.FoldCase(name))
		if name == python.ContentColumnAlias {
			usage.ReferencedNames = append(usage.ReferencedNames, source.ContentColumn)
		}
	}
	return usage
}

// unusedDeclaredColumns returns the names of the columns that the stage being added declares, but that no later stage
// uses. At least one column always counts as used, so that the records can be counted.
func (b *stageBuilder) unusedDeclaredColumns(ctx context.Context, declared []*workpb.Column) []string {
	blank := b.newNullOutStep(ctx, b.linearStageChainFrom(slices.Index(b.graph.stages, b.node)+1, b.node))
	unused := slices.DeleteFunc(format.ColumnNames(declared), func(name string) bool {
		// Delete the used columns. They are the listed ones if Others is set, and otherwise the unlisted ones.
		return slices.Contains(blank.GetNames(), sqlname.FoldCase(name)) == blank.GetOthers()
	})
	if len(unused) > 0 && len(unused) == len(declared) {
		return unused[1:]
	}
	return unused
}
