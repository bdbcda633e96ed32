package sink

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Look implements FileTarget.
func (f *layout) Look(ctx context.Context, wanted pb.Format) (held *source.Held, err error) {
	// Check only the top folder, because its subfolders may hold anything, such as the backup of a Delta table.
	if f.mode.shares() && f.pattern != "" {
		err = source.CheckUnmanaged(ctx, f.readable, f.path)
	} else {
		held, err = source.Survey{Roots: f.readable, Folder: f.path, Adds: f.mode.shares() && f.pattern == "", Format: wanted, Replaced: f.isReplaced}.Look(ctx)
	}
	// Ignore a folder outside the worker's roots here. The first write reports that error, with advice.
	if errors.As(err, new(*roots.Outside)) {
		return nil, nil
	}
	return held, err
}

// settleFolders checks that the staged files are compatible with the folder's existing files, and assigns each
// staged file to a subfolder. If the job overwrites partitions, it returns their aliases. An alias is an existing
// subfolder that has the same partition values in a different spelling.
func (f *layout) settleFolders(ctx context.Context, staging string, files []*workpb.OutputFile) ([]string, error) {
	// Without a file encoding in the plan, there is nothing to compare the existing files with.
	if f.encoding == nil {
		return nil, nil
	}
	if err := f.lookAgain(ctx, staging, files); err != nil {
		return nil, err
	}
	aliases, err := f.newMatcher().match(ctx, files)
	if f.mode != overwritesPartitions {
		return nil, err
	}
	return aliases, err
}

// lookAgain fails if the staged files are not compatible with the folder's current files. The planner has made the
// same check, but another job may have changed the folder since. Also, the columns of a program's text output are
// known only after it is written. The argument staging is the path of the staging folder.
func (f *layout) lookAgain(ctx context.Context, staging string, files []*workpb.OutputFile) error {
	if f.mode == needsEmpty {
		return nil
	}
	called := cmp.Or(source.FormatWritten(f.extension), f.encoding.GetFormat())
	held, err := f.Look(ctx, called)
	const changed = "the folder has changed while the job ran, and now holds %s; run the job again"
	switch {
	case err != nil || held == nil || len(files) == 0:
		return err
	case f.encoding.GetFormat() == pb.Format_FORMAT_LINES && !held.ConcernsText():
		return nil
	case held.Format != called, !slices.EqualFunc(held.PartitionBy, f.partitionBy, sqlname.Equal):
		return format.Misfit(changed, held.Files[0].GetName())
	case len(held.Columns) == 0, bytes.Equal(held.Digest(), f.encoding.GetExisting().GetDigest()):
		return nil
	}
	var names []string
	for _, file := range files {
		names = append(names, file.GetAside())
		if !isPlainName(file.GetAside()) {
			return f.forged(file.GetAside())
		}
	}
	staged, err := source.Survey{Roots: f.readable, Folder: staging}.Describe(ctx, called, names)
	if err != nil || staged == nil {
		return err
	}
	if conflict := held.Conflict(staged); conflict != "" {
		return format.Misfit("%s; make the result like them, or run the job again if they are newer than its start", conflict)
	}
	return nil
}
