package sink

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"

	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// undoCommit removes the files that an interrupted commit has placed, and restores the previous files, by reversing the
// steps of applyChanges. Without it, running a failed appending job again would add some records twice. It may run on
// several workers at once.
func (f *DiskFolder) undoCommit(staging string) error {
	commit, list, err := f.readIntent(staging)
	if err != nil {
		return ignoreErrNotExist(err)
	}

	// A commit places no new file before it has renamed this subfolder. Until then there is nothing to take back.
	if f.exists(filepath.Join(staging, displacedFilesDirName+sealedDirSuffix)) {
		if err := commit.removeAddedFiles(staging, list); err != nil {
			return err
		}
	}

	inTheWay, rest := commit.previousEntries(list)
	if err := f.restoreFromStaging(rest, filepath.Join(staging, removedFilesDirName)); err != nil {
		return err
	}
	if err := f.restoreFromStaging(inTheWay, filepath.Join(staging, displacedFilesDirName)); err != nil {
		return err
	}
	return f.fsys.RemoveAll(filepath.Join(staging, source.CommitRecordName))
}

// removeAddedFiles removes what a commit has added to the output folder.
func (f *DiskFolder) removeAddedFiles(staging string, list *workpb.CommitList) error {
	var added []string
	if removesSuccessMark(list) {
		added = append(added, SuccessFileName)
	}
	if receipt := f.commitReceiptName(list); receipt != "" {
		added = append(added, receipt)
	}
	for _, file := range list.GetFiles() {
		if !f.isStaged(staging, file) {
			added = append(added, file.GetName())
		}
	}
	if err := f.moveIntoStaging(context.Background(), added, filepath.Join(staging, newOutputDirName)); err != nil {
		return err
	}

	// Remove the subfolders that are now empty, except in a shared folder, where another job may be about to use them.
	if f.mode.sharesFolder() {
		return nil
	}
	for _, file := range list.GetFiles() {
		for dir := filepath.Dir(file.GetName()); dir != "."; dir = filepath.Dir(dir) {
			if info, err := f.fsys.Lstat(filepath.Join(f.path, dir)); err == nil && info.IsDir() && !f.hasSymlinkParent(dir) {
				_ = f.fsys.Remove(filepath.Join(f.path, dir)) // this removes only an empty folder
			}
		}
	}
	return nil
}

// restoreFromStaging reverses moveIntoStaging. It moves the first name back last, because that name may be the success
// mark.
func (f *DiskFolder) restoreFromStaging(names []string, from string) error {
	if f.exists(from + sealedDirSuffix) {
		from += sealedDirSuffix
	}
	if f.isSymlink(from) {
		return f.forgedCommitError(from)
	}

	for i, name := range slices.Backward(names) {
		backup := filepath.Join(from, backupFileName(i, name))
		path := filepath.Join(f.path, name)
		if !f.exists(backup) {
			continue
		}
		if f.hasSymlinkParent(name) {
			return f.forgedCommitError(name)
		}
		mkdirErr := f.fsys.MkdirAll(filepath.Dir(path))
		renameErr := f.fsys.Rename(backup, path)
		// If the backup is gone, another worker has restored it.
		if err := cmp.Or(mkdirErr, renameErr); err != nil && f.exists(backup) {
			return err
		}
	}
	return nil
}

func (f *DiskFolder) isStaged(staging string, file *workpb.OutputFile) bool {
	return f.exists(filepath.Join(staging, file.GetAside()))
}

func (f *DiskFolder) exists(path string) bool {
	_, err := f.fsys.Lstat(path)
	return err == nil
}
