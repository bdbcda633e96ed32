package planner

import (
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// With the format "files", each record is one file, with the columns path, size and content. Reading the content is
// expensive, so that column is removed from the plan if the source's only reader doesn't use it.

// canPruneContentColumn reports whether the source has the format "files", and the next step is its only reader.
func (b *stageBuilder) canPruneContentColumn() bool {
	return b.lastOutput.isUnreadSource && b.plan.GetFormat() == pb.Format_FORMAT_FILES && b.graph.source.readerCount == 1
}

func withoutContentColumn(columns []*workpb.Column) []*workpb.Column {
	return slices.DeleteFunc(slices.Clone(columns), func(c *workpb.Column) bool { return c.GetName() == source.ContentColumn })
}

// fileListingColumns returns the columns "path" and "size" if the format is "files", and nil otherwise. A condition on
// these columns can skip files.
func (in *input) fileListingColumns() []*workpb.Column {
	if in.scanPlan.GetFormat() != pb.Format_FORMAT_FILES {
		return nil
	}
	return withoutContentColumn(in.scanPlan.GetColumns())
}

// pruneContentForQuery drops the content if a query's result doesn't depend on it. The query sees NULL.
func (b *stageBuilder) pruneContentForQuery(ctx context.Context, query string) error {
	unread, err := sqlsplit.UnreadColumns(ctx, b.sqlEngine, query, b.sourceInputTable(b.lastOutput.columns))
	if slices.Contains(unread, source.ContentColumn) {
		b.plan.Columns = withoutContentColumn(b.plan.GetColumns())
	}
	return err
}

// pruneContentForUserCode drops the content unless a stage's program or function uses it.
func (b *stageBuilder) pruneContentForUserCode(s *pb.Stage) {
	if !b.canPruneContentColumn() || b.usesContentColumn(s) {
		return
	}
	b.plan.Columns = withoutContentColumn(b.plan.GetColumns())
	b.source.columns = withoutContentColumn(b.source.columns)
	b.lastOutput.columns = withoutContentColumn(b.lastOutput.columns)
}

// usesContentColumn reports whether a stage may use the column content. A Python step reads it on demand.
func (b *stageBuilder) usesContentColumn(s *pb.Stage) bool {
	switch {
	// A program gets the content only if it reads Arrow, because text formats can't hold raw bytes.
	case s.GetCommand() != "":
		return commandOptionsWithDefaults(s.GetCommandOptions(), b.lastOutput.format).GetInputFormat() == pb.Format_FORMAT_ARROW
	case s.GetFunction() != "":
		info, _ := b.lookupGoFunction(s.GetFunction())
		return info.InputColumns == nil || format.FindColumn(info.InputColumns, source.ContentColumn) != nil
	}
	return true
}
