package planner

import (
	"cmp"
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

// otherPartitions handles an output that is one partition of a larger folder, such as lake/day=2. It inspects the
// files in the parent folder, here "lake". It returns nil unless the result must fit those files. The returned
// PartitionBy has only the columns below the output folder.
func (b *builder) otherPartitions(ctx context.Context, want pb.Format) (lake string, _ *source.Held) {
	files := b.spec.GetSink().GetFiles()
	namesFiles := files.GetExtension() != "" || files.GetName() != ""
	fitsOwnFolder := b.held != nil && len(b.held.Columns) > 0
	lake, own, columns := splitPartition(files.GetFolder())
	if isDecided := namesFiles || fitsOwnFolder || b.passesText(want); isDecided || own == "" {
		return "", nil
	}
	survey := source.Survey{
		Roots:    b.deps.Roots,
		Folder:   lake,
		Adds:     true,
		Replaced: func(name string) bool { return strings.HasPrefix(name, own) },
	}
	held, _ := survey.Look(ctx) // ignore errors: the job needs no access to the parent folder
	if held == nil || len(held.PartitionBy) < len(columns) || !slices.EqualFunc(held.PartitionBy[:len(columns)], columns, sqlname.Equal) {
		return "", nil
	}
	held.PartitionBy = held.PartitionBy[len(columns):]
	return lake, held
}

// splitPartition splits a folder such as "lake/y=1/m=2" into "lake" and "y=1/m=2/". It also returns the
// partition's columns, y and m.
func splitPartition(folder string) (lake, partition string, columns []string) {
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

// planPartition is like planFiles, for one partition of a lake. The other partitions determine the columns and
// their types.
func (b *builder) planPartition(ctx context.Context, want pb.Format, lake string, others *source.Held) (err error) {
	to := b.spec.GetSink()
	isDefault := to.GetFormat() == pb.Format_FORMAT_UNSPECIFIED && b.held == nil && b.before == nil
	switch {
	case others.Format != want && isDefault:
		return processor.Fatal("the partitions of %s are %s, and this one would be %s: add --output-format %s",
			lake, formats.Of(others.Format).Title, formats.Of(want).Title, jobspec.ShortName(others.Format))
	case others.Format != want, len(others.Columns) == 0:
		return b.planFiles(ctx, want)
	case !slices.EqualFunc(others.PartitionBy, to.GetFiles().GetPartitionBy(), sqlname.Equal):
		err = format.Misfit("they have other subfolders, as in %s; make --partition-by match them", others.Files[0].GetName())
	default:
		b.held = others
		err = cmp.Or(b.checkFolderColumns(), b.planFiles(ctx, want))
	}
	if failed, ok := errors.AsType[*processor.Failure](err); ok && note.OutputDiffers.Caused(failed.Detail) {
		reason := note.OutputDiffers.In(failed.Detail.GetNotes()).GetValues()["reason"]
		return format.Misfit("it is a partition of %s, whose files count too: %s, ignore them with -o '%s'",
			lake, reason, location.Join(to.GetFiles().GetFolder(), "*"+formats.Of(want).PartExtension))
	}
	return err
}

// checkFolderColumns checks the partition columns in the output's path, such as day in lake/day=2. Such a column
// must be stored in both the old and the new files, or in neither. Otherwise readers would see NULL in the files
// that lack it.
func (b *builder) checkFolderColumns() error {
	_, _, columns := splitPartition(b.spec.GetSink().GetFiles().GetFolder())
	for _, name := range columns {
		switch inOld, inNew := format.Find(b.held.Columns, name) != nil, format.Find(b.flow.columns, name) != nil; {
		case inNew && !inOld:
			return format.Misfit("only their folders' names have the column %.60q; leave it out with EXCLUDE", name)
		case inOld && !inNew && len(b.flow.columns) > 0:
			return format.Misfit("they store the column %.60q; select it too", name)
		}
	}
	return nil
}
