package planner

import (
	"context"
	"errors"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
)

// inspectSiblingPartitions handles an output that is one partition of a larger folder, such as lake/day=2. It inspects
// the files in the parent folder, here "lake". It returns nil unless the result must fit those files. The returned
// PartitionBy has only the columns below the output folder.
func (b *stageBuilder) inspectSiblingPartitions(ctx context.Context, want pb.Format) (lake string, _ *source.ExistingOutput) {
	files := b.spec.GetSink().GetFiles()
	namesFiles := files.GetExtension() != "" || files.GetName() != ""
	fitsOwnFolder := b.existingOutput != nil && len(b.existingOutput.Columns) > 0
	lake, own, columns := splitPartitionPath(files.GetFolder())
	isDecided := namesFiles || fitsOwnFolder || b.writesTextUnchanged(want)
	if isDecided || own == "" {
		return "", nil
	}

	survey := source.OutputSurvey{
		Roots:       b.deps.DataRoots,
		Folder:      lake,
		IsAppending: true,
		IsReplaced:  func(name string) bool { return strings.HasPrefix(name, own) },
	}
	siblings, _ := survey.InspectFolder(ctx) // ignore errors: the job needs no access to the parent folder
	if siblings == nil || len(siblings.PartitionBy) < len(columns) {
		return "", nil
	}
	if !slices.EqualFunc(siblings.PartitionBy[:len(columns)], columns, sqlname.Equal) {
		return "", nil
	}
	siblings.PartitionBy = siblings.PartitionBy[len(columns):]
	return lake, siblings
}

// splitPartitionPath splits a folder such as "lake/y=1/m=2" into "lake" and "y=1/m=2/". It also returns the
// partition's columns, y and m.
func splitPartitionPath(folder string) (lake, partition string, columns []string) {
	for lake = location.Clean(folder); location.Dir(lake) != lake; lake = location.Dir(lake) {
		column, _, hasValue := strings.Cut(location.Base(lake), "=")
		if !hasValue {
			break
		}
		partition = location.Base(lake) + "/" + partition
		columns = slices.Insert(columns, 0, column)
	}
	return lake, partition, columns
}

// planPartitionFiles is like planOutputFiles, for one partition of a lake. The other partitions determine the columns
// and their types.
func (b *stageBuilder) planPartitionFiles(ctx context.Context, want pb.Format, lake string, siblings *source.ExistingOutput) (err error) {
	sinkSpec := b.spec.GetSink()
	isDefault := sinkSpec.GetFormat() == pb.Format_FORMAT_UNSPECIFIED && b.existingOutput == nil && b.previousPlan == nil
	switch {
	case siblings.Format != want && isDefault:
		return processor.Fatal("the partitions of %s are %s, and this one would be %s: add --output-format %s",
			lake, formats.Lookup(siblings.Format).DisplayName, formats.Lookup(want).DisplayName, jobspec.EnumShortName(siblings.Format))
	case siblings.Format != want, len(siblings.Columns) == 0:
		return b.planOutputFiles(ctx, want)
	case !slices.EqualFunc(siblings.PartitionBy, sinkSpec.GetFiles().GetPartitionBy(), sqlname.Equal):
		err = format.SchemaMismatchError("they have other subfolders, as in %s; make --partition-by match them", siblings.SampledFiles[0].GetName())
	default:
		b.existingOutput = siblings
		if err = b.checkPartitionPathColumns(); err == nil {
			err = b.planOutputFiles(ctx, want)
		}
	}

	// The user named only the partition, so explain why the other partitions matter.
	if failed, ok := errors.AsType[*processor.Failure](err); ok && note.OutputDiffers.Caused(failed.Detail) {
		reason := note.OutputDiffers.FindIn(failed.Detail.GetNotes()).GetValues()["reason"]
		return format.SchemaMismatchError("it is a partition of %s, whose files count too: %s, ignore them with -o '%s'",
			lake, reason, location.Join(sinkSpec.GetFiles().GetFolder(), "*"+formats.Lookup(want).PartFileExtension))
	}
	return err
}

// checkPartitionPathColumns checks the partition columns in the output's path, such as day in lake/day=2. Such a column
// must be stored in both the old and the new files, or in neither. Otherwise readers would see NULL in the files
// that lack it.
func (b *stageBuilder) checkPartitionPathColumns() error {
	_, _, columns := splitPartitionPath(b.spec.GetSink().GetFiles().GetFolder())
	for _, name := range columns {
		inOld := format.FindColumn(b.existingOutput.Columns, name) != nil
		inNew := format.FindColumn(b.lastOutput.columns, name) != nil
		switch {
		case inNew && !inOld:
			return format.SchemaMismatchError("only their folders' names have the column %.60q; leave it out with EXCLUDE", name)
		case inOld && !inNew && len(b.lastOutput.columns) > 0:
			return format.SchemaMismatchError("they store the column %.60q; select it too", name)
		}
	}
	return nil
}
