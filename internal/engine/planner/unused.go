package planner

import (
	"context"
	"iter"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// unusedBy returns the input columns that a chain of stages neither reads nor passes on.
func (b *builder) unusedBy(ctx context.Context, chain iter.Seq[*node]) *workpb.BlankStep {
	var read []string
	step := &workpb.BlankStep{}
	for n := range chain {
		usage := b.usageOf(ctx, n)
		if usage == nil {
			break
		}
		read = append(read, usage.Names...)
		if !usage.Passes {
			return &workpb.BlankStep{Names: read, Others: true}
		}
		step.Names = append(step.Names, slices.DeleteFunc(usage.Dropped, func(name string) bool { return slices.Contains(read, name) })...)
	}
	return step
}

// usageOf returns how a query or a function uses its input; nil if it may read any column.
func (b *builder) usageOf(ctx context.Context, n *node) *derive.Usage {
	o := n.stage.GetPythonOptions()
	// If DuckDB can't be opened, ignore the error here. It is reported when the query is added.
	if n.stage.GetSql() != "" && b.startSQL(ctx) == nil {
		return derive.UsageOf(ctx, b.queries, n.stage.GetSql())
	}
	if len(o.GetInputs()) == 0 {
		return nil
	}
	usage := &derive.Usage{Passes: jobspec.KeepsRecords(o)}
	for _, name := range slices.Concat(o.GetInputs(), o.GetGroupBy()) {
		usage.Names = append(usage.Names, sqlname.Fold(name))
		if name == python.ContentAlias {
			usage.Names = append(usage.Names, source.Content)
		}
	}
	return usage
}

// unusedColumns returns the names of the columns that the stage being added declares, but that no later stage
// uses. At least one column always counts as used, so that the records can be counted.
func (b *builder) unusedColumns(ctx context.Context, declared []*workpb.Column) []string {
	blank := b.unusedBy(ctx, b.chainAt(slices.Index(b.graph.stages, b.last)+1, b.last))
	unused := slices.DeleteFunc(format.NamesOf(declared), func(name string) bool {
		return slices.Contains(blank.GetNames(), sqlname.Fold(name)) == blank.GetOthers()
	})
	if len(unused) > 0 && len(unused) == len(declared) {
		return unused[1:]
	}
	return unused
}
