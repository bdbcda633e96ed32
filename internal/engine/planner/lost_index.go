package planner

import (
	"context"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Files from pandas may declare an index without determining its values; see source.FileSchema.LostIndexColumn. This
// file refuses the stages that read such a column, which would otherwise be NULL.

// checkQueryReadsNoLostIndex checks the columns that the current query reads from its input and its tables.
func (b *stageBuilder) checkQueryReadsNoLostIndex(ctx context.Context, query string, split *sqlsplit.SplitPlan) error {
	check := func(in *input, table string, columns []*workpb.Column) error {
		return in.checkLostIndexUnread(func(name string) bool {
			scans, _ := b.analyzeTableScans(ctx, split) // if scans is nil, any column may be read
			isIndex := func(c *workpb.Column) bool { return sqlname.Equal(c.GetName(), name) }
			return scans == nil || len(scans.PushdownSelection(table, columns, isIndex).GetColumns()) > 0
		})
	}

	for _, t := range b.tablesReadBy(query) {
		if err := check(b.tableInputsByName[t.GetName()], t.GetName(), t.GetColumns()); err != nil {
			return err
		}
	}
	return check(b.primaryInput(), "batch", split.BatchColumns)
}

// checkUserCodeReadsNoLostIndex checks the columns that the current stage receives, if it is a program or a function.
func (b *stageBuilder) checkUserCodeReadsNoLostIndex(ctx context.Context) error {
	s := b.node.stage
	if !jobspec.RunsUserCode(s) || jobspec.StageInvocationMode(b.spec, s) == jobspec.InvokePerFile {
		return nil
	}
	return b.primaryInput().checkLostIndexUnread(func(name string) bool {
		if s.GetFunction() != "" {
			info, _ := b.lookupGoFunction(s.GetFunction())
			return info.InputColumns == nil || format.FindColumn(info.InputColumns, name) != nil
		}
		usage := b.columnUsage(ctx, b.node)
		return usage == nil || usage.PassesOtherColumns || slices.Contains(usage.ReferencedNames, sqlname.FoldCase(name))
	})
}

// primaryInput returns the source or the table that the current stage reads as its input. It returns nil if the stage
// reads the output of another stage.
func (b *stageBuilder) primaryInput() *input {
	if b.inputNode == b.graph.source {
		return b.source
	}
	return b.tableInputsByName[b.inputNode.table.GetName()]
}

// checkLostIndexUnread is like the method of infer.Input, but the input may be nil or have no schema.
func (in *input) checkLostIndexUnread(isRead func(column string) bool) error {
	if in == nil || in.inferred == nil {
		return nil
	}
	return in.inferred.CheckLostIndexUnread(isRead)
}
