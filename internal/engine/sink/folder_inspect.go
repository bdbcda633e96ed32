package sink

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"path"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// InspectExistingFiles implements OutputFolder.
func (l *folderLayout) InspectExistingFiles(ctx context.Context, wanted pb.Format) (existing *source.ExistingOutput, err error) {
	// Check only the top folder, because its subfolders may hold anything, such as the backup of a Delta table.
	if l.mode.sharesFolder() && l.namePattern != "" {
		err = source.CheckOutputNotInTable(ctx, l.readRoots, l.path)
	} else {
		isAppending := l.mode.sharesFolder() && l.namePattern == ""
		survey := source.OutputSurvey{
			Roots: l.readRoots, Folder: l.path, IsAppending: isAppending, Format: wanted, IsReplaced: l.isReplacedOwnFile,
		}
		existing, err = survey.InspectFolder(ctx)
	}

	// Ignore a folder outside the worker's roots here. The first write reports that error, with advice.
	if errors.As(err, new(*dataroots.DeniedPathError)) {
		return nil, nil
	}
	return existing, err
}

// assignPartitionFolders checks that the staged files are compatible with the folder's existing files, and assigns each
// staged file to a subfolder. If the job overwrites partitions, it returns their aliases. An alias is an existing
// subfolder that has the same partition values in a different spelling.
func (l *folderLayout) assignPartitionFolders(ctx context.Context, staging string, files []*workpb.OutputFile) ([]string, error) {
	// Without a file encoding in the plan, there is nothing to compare the existing files with.
	if l.encoding == nil {
		return nil, nil
	}

	if err := l.checkFilesCompatible(ctx, staging, files); err != nil {
		return nil, err
	}
	aliases, err := l.newPartitionMatcher().assignExistingFolders(ctx, files)
	if l.mode != modeOverwritePartitions {
		return nil, err
	}
	return aliases, err
}

// findPartitionAliases is like assignPartitionFolders, for files that already have their final names.
func (l *folderLayout) findPartitionAliases(ctx context.Context, staging string, files []*workpb.OutputFile) ([]string, error) {
	if l.mode != modeOverwritePartitions {
		return nil, nil
	}
	unnamed := make([]*workpb.OutputFile, len(files))
	for i, file := range files {
		unnamed[i] = &workpb.OutputFile{Aside: file.GetAside(), Name: path.Dir(file.GetName())}
	}

	// If another job has since created a partition under another spelling, that folder is an alias too.
	aliases, err := l.assignPartitionFolders(ctx, staging, unnamed)
	for _, file := range unnamed {
		aliases = append(aliases, file.GetName()+"/")
	}
	return aliases, err
}

// checkFilesCompatible fails if the staged files are not compatible with the folder's current files. The planner has
// made the same check, but another job may have changed the folder since. Also, the columns of a program's text output
// are known only after it is written. The argument staging is the path of the staging folder.
func (l *folderLayout) checkFilesCompatible(ctx context.Context, staging string, files []*workpb.OutputFile) error {
	if l.mode == modeRequireEmpty {
		return nil
	}

	extensionFormat := cmp.Or(source.OutputFormatByExtension(l.extension), l.encoding.GetFormat())
	existing, err := l.InspectExistingFiles(ctx, extensionFormat)
	const changed = "the folder has changed while the job ran, and now holds %s; run the job again"
	switch {
	case err != nil || existing == nil || len(files) == 0:
		return err
	case l.encoding.GetFormat() == pb.Format_FORMAT_LINES && !existing.HasCertainFormat():
		return nil
	case existing.Format != extensionFormat, !slices.EqualFunc(existing.PartitionBy, l.partitionBy, sqlname.Equal):
		return format.SchemaMismatchError(changed, existing.SampledFiles[0].GetName())
	case len(existing.Columns) == 0, bytes.Equal(existing.SchemaDigest(), l.encoding.GetExisting().GetDigest()):
		return nil // the planner has already compared the result with these columns, if there are any
	}

	// Compare the existing columns with those of the staged files.
	var names []string
	for _, file := range files {
		names = append(names, file.GetAside())
		if !isSinglePathElement(file.GetAside()) {
			return l.forgedCommitError(file.GetAside())
		}
	}
	staged, err := source.OutputSurvey{Roots: l.readRoots, Folder: staging}.InspectFiles(ctx, extensionFormat, names)
	if err != nil || staged == nil {
		return err
	}
	if conflict := existing.IncompatibilityReason(staged); conflict != "" {
		return format.SchemaMismatchError("%s; change the result to match the existing files, or run the job again if they were written after it started", conflict)
	}
	return nil
}
