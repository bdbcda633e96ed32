package planner

import (
	"cmp"
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// addInvocations adds a program that runs once for each record or file.
func (b *builder) addInvocations(ctx context.Context, s *pb.Stage) error {
	if jobspec.InvocationsOf(b.spec, s) == jobspec.InvocationsPerFile && !b.flow.source {
		return processor.Fatal("stage %s gets no files: the stage before it needs an {out} that is no column, and no other reader", b.name)
	}
	readsSource := b.flow.source
	if err := b.findValues(ctx, s); err != nil {
		return err
	}
	namesOutputs := b.namesOutputs(s)
	if namesOutputs {
		if err := b.checkInvocationNames(ctx, s, readsSource); err != nil {
			return err
		}
	}
	how := caller{timed: true, program: true}
	how.numbered = slices.Contains(placeholder.In(b.placeholdersOf(s)), "{#}")
	if err := b.prepareCalls(how); err != nil {
		return err
	}
	calls := b.current.GetCalls()
	hasPositions := calls.GetMayStop() && int(calls.GetStep()) == len(b.current.GetSteps())
	if how.numbered && !hasPositions && !b.isOneBatch() {
		return processor.Fatal("stage %s: {#} can't number these records: leave out {#}, the stage's exchange or the job's sink.files.name", b.name)
	}
	if err := b.addProgram(ctx, s, commandOptions(s.GetCommandOptions(), b.flow.format)); err != nil {
		return err
	}
	if namesOutputs && b.deps.DryRunOf == nil {
		b.hasOutputNames = true
		b.namedStage = len(b.stages) - 1
	}
	if b.keepsItems() {
		return cmp.Or(b.cutByItem(hasPositions), b.addSideTables(ctx, false))
	}
	// Hide the batch boundaries from later programs, because the boundaries depend on timing.
	b.spreadAnswer = jobspec.InvocationsOf(b.spec, s) == jobspec.InvocationsPerRecord && b.spec.GetFollow() == nil
	return b.addSideTables(ctx, false)
}

// findValues finds the columns whose values fill a program's placeholders. For a text source, the program's step
// reads the text itself, so that the values keep their spelling.
func (b *builder) findValues(ctx context.Context, s *pb.Stage) error {
	switch {
	case b.flow.source && b.plan.GetFormat() == pb.Format_FORMAT_FILES:
		if b.graph.source.readers > 1 && b.spec.GetSource().GetFormat() != pb.Format_FORMAT_FILES {
			return processor.Fatal("stage %s gets the paths of the source's files, but another stage reads their records: give that stage a table", b.name)
		}
		return nil
	// Convert JSON documents to records first, because they get positions only once they are stored as records.
	case b.flow.source && b.plan.GetDocuments():
		return b.table(ctx, func(*workpb.Column) string { return "VARCHAR" })
	case b.flow.source && b.flow.isText():
		return b.queryable(ctx)
	case b.flow.printed.suitsInvocations(b.placeholdersOf(s)):
		return b.printedTable(ctx, true)
	}
	b.flow.printed = nil
	b.flow.undeclared = false
	return b.table(ctx, nil)
}
