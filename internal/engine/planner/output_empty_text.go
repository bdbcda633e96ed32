package planner

import (
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file fills in ExistingFiles.empty_text, which keeps numbers and dates out of the columns that are text only
// because an earlier job had no values for them. See format.CheckFitsEmptyText.

// textThatMayGetNumbers returns the paths of the stored text fields in which the result may have numbers or times.
func (b *stageBuilder) textThatMayGetNumbers(stored []*workpb.Column) (paths []string) {
	isTyped := map[string]bool{}
	for _, leaf := range format.LeafPaths(format.ToArrowSchema(b.lastOutput.columns)) {
		isTyped[leaf.Name] = format.IsNumberOrTime(leaf.Type)
	}
	for _, leaf := range format.LeafPaths(format.ToArrowSchema(stored)) {
		if format.FieldSQLType(leaf) == "VARCHAR" && (isTyped[leaf.Name] || len(b.lastOutput.columns) == 0) {
			paths = append(paths, leaf.Name)
		}
	}
	return slices.Compact(paths)
}

// findEmptyTextInFolder examines the files of the output folder.
func (b *stageBuilder) findEmptyTextInFolder(ctx context.Context, existing *workpb.ExistingFiles) (err error) {
	output := b.existingOutput
	if output.Format != pb.Format_FORMAT_PARQUET && output.Format != pb.Format_FORMAT_ARROW {
		return nil
	}
	paths := b.textThatMayGetNumbers(existing.GetColumns())
	existing.EmptyText, err = source.FindEmptyText(ctx, output.SampledFiles, output.Format, paths, source.Options{Roots: b.deps.DataRoots})
	return err
}

// findEmptyTextInTable examines the files of the output table. It skips a table that another program has created,
// because Millrace has not guessed those types.
func (b *stageBuilder) findEmptyTextInTable(ctx context.Context, existing *workpb.ExistingFiles) error {
	var stored []*workpb.Column
	for _, f := range b.plan.GetOutputTable().GetColumns() {
		stored = append(stored, &workpb.Column{Name: f.GetName(), Type: source.LakeFieldSQLType(f)})
	}
	paths := b.textThatMayGetNumbers(stored)
	if len(paths) == 0 || !b.plan.GetOutputTable().GetOwn() {
		return nil
	}

	table, err := b.openInput(ctx, "output", &pb.Source{Files: []string{b.spec.GetSink().GetFiles().GetFolder()}}, nil)
	if err != nil {
		return err
	}
	table.fileAccess.OnNote = func(*pb.Note) {} // the job doesn't read these rows
	request := b.listRequest(table)
	request.PinnedSnapshots = nil
	table.listing, err = table.List(ctx, request)
	if err != nil {
		return err
	}
	files, err := table.resolveDataListing(ctx, request)
	if err != nil {
		return err
	}
	existing.EmptyText, err = source.FindEmptyText(ctx, files.Fragments, pb.Format_FORMAT_PARQUET, paths, table.fileAccess)
	return err
}
