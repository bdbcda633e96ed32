package sink

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
)

// This file creates, finds and removes a job's staging folder on a file system. The folder's name shows the state of
// the job's commit, and a single rename either keeps or undoes the commit, so only one outcome is possible:
//
//   - Under its plain name, attempts write into it, and a commit may be in progress.
//   - With sealedDirSuffix, the commit has succeeded, and the folder only remains to be removed.
//   - With source.RolledBackStagingSuffix, Discard has stopped the commit, and is undoing it.

// The staging folder has these entries in addition to the attempts' files. Only the planner creates them. If
// commits created them, a delayed commit could bring back a folder that another commit has removed.
const (
	stagingMarkerName     = source.CommitMarkerName // a folder whose only entry is named after the marker
	newOutputDirName      = "fresh"                 // becomes a new output folder, or receives an undone commit's files
	displacedFilesDirName = "displaced"             // holds the previous entries that are in the way of the new files
	removedFilesDirName   = "removed"               // holds the rest of the previous output
)

// sealedDirSuffix is appended to the staging folder's name once all files are in place. After this rename, a delayed
// worker can no longer find the folder.
const sealedDirSuffix = source.CommittedStagingSuffix

// stagingPaths returns the two possible paths of the staging folder: inside the output folder, or beside it.
func (f *DiskFolder) stagingPaths() (inside, beside string) {
	around := filepath.Dir(strings.TrimRight(f.path, "/"))
	return filepath.Join(f.path, f.stagingFolderName()), filepath.Join(around, f.stagingFolderName())
}

// createsOutputByRename reports whether the commit creates the output folder with a single rename. That is the case if
// the staging folder lies beside the output folder rather than inside it.
func (f *DiskFolder) createsOutputByRename(staging string) bool {
	inside, _ := f.stagingPaths()
	return staging != inside
}

// CreateStaging implements StagedTarget.
func (f *DiskFolder) CreateStaging(context.Context) (string, error) {
	if err := f.fsys.CheckWritable(f.path); err != nil {
		return "", f.accessError("can't be used", err)
	}

	staging, beside := f.stagingPaths()
	if _, err := f.fsys.Stat(f.path); errors.Is(err, fs.ErrNotExist) && !f.mode.sharesFolder() && f.bookmarkDraft == nil {
		staging = beside
	}
	if marker, err := f.readStagingMarker(staging); err == nil {
		return marker, nil
	}

	mkdirErr := f.fsys.MkdirAll(staging)
	ownerErr := f.checkOwnedFolder(staging)
	if err := cmp.Or(mkdirErr, ownerErr); err != nil {
		return "", f.accessError("can't be made", err)
	}
	proposed := strings.ToLower(rand.Text()) + f.conflictMarkerSuffix()
	entries := []string{newOutputDirName, displacedFilesDirName, removedFilesDirName}
	if f.publishesBeforeCommit {
		entries = append(entries, reservedNamesDirName)
	}
	for _, name := range append(entries, filepath.Join(proposed, proposed)) {
		if err := f.fsys.MkdirAll(filepath.Join(staging, name)); err != nil {
			return "", f.accessError("can't be made", err)
		}
	}

	// The proposed marker is a folder with one entry of the same name. Renaming it fails if another planner has already
	// created a marker, in which case that marker is returned.
	err := f.fsys.Rename(filepath.Join(staging, proposed), filepath.Join(staging, stagingMarkerName))
	marker, readErr := f.readStagingMarker(staging)
	if readErr != nil {
		return "", f.accessError("can't be made", errors.Join(err, readErr))
	}
	return marker, nil
}

// checkOwnedFolder fails if the staging folder is missing, is a link, or belongs to another user. Another user could
// have created it, because its name is easy to guess and it may lie in a shared folder such as /tmp.
func (f *DiskFolder) checkOwnedFolder(staging string) error {
	info, err := f.fsys.Lstat(staging)
	if err != nil {
		return err
	}
	if err := fileperm.CheckOwnedFolder(staging, info); err != nil {
		if info.IsDir() {
			return fmt.Errorf("%w: the staging folder %w; %s", fs.ErrPermission, err, sameUserHint)
		}
		return fmt.Errorf("%w: %w", fs.ErrPermission, err)
	}
	return nil
}

// sameUserHint is the advice for a worker that may not use a staging folder that another worker has created.
const sameUserHint = "workers that share an output folder need the same numeric user ID"

// readStagingMarker returns a staging folder's marker.
func (f *DiskFolder) readStagingMarker(staging string) (string, error) {
	if err := f.checkOwnedFolder(staging); errors.Is(err, fs.ErrPermission) {
		return "", err
	} else if err != nil {
		return "", errors.Join(err, fs.ErrNotExist)
	}
	entries, err := f.fsys.ReadDir(filepath.Join(staging, stagingMarkerName))
	if errors.Is(err, fs.ErrPermission) { // checkOwnedFolder also accepts a folder that root owns
		return "", fmt.Errorf("%w; %s", err, sameUserHint)
	}
	if err != nil || len(entries) != 1 {
		return "", errors.Join(err, fs.ErrNotExist)
	}
	return entries[0].Name(), nil
}

// findStaging returns the path of the staging folder that has the job's marker. It fails on a worker that doesn't share
// the planner's file system.
func (f *DiskFolder) findStaging() (string, error) {
	if err := f.fsys.CheckWritable(f.path); errors.As(err, new(*dataroots.DeniedPathError)) {
		return "", processor.Ineligible("the output folder: %v", err).WithNoteKind(note.OutputUnreachable)
	}

	inside, beside := f.stagingPaths()
	marker, err := f.readStagingMarker(inside)
	if err == nil && marker == f.stagingMarker {
		return inside, nil
	}
	marker, besideErr := f.readStagingMarker(beside)
	if besideErr == nil && marker == f.stagingMarker {
		return beside, nil
	}
	// Other errors are expected beside the output folder, because that place may be outside the data roots.
	if errors.Is(besideErr, fs.ErrPermission) {
		err = besideErr
	}

	var outside *dataroots.DeniedPathError
	switch {
	case errors.As(err, &outside):
		outside.Path = f.path
		return "", processor.Ineligible("the output folder: %v", outside).WithNoteKind(note.OutputUnreachable)
	case errors.Is(err, fs.ErrPermission):
		return "", processor.Ineligible("this worker may not use the output folder: %v", err)
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return "", fmt.Errorf("the output folder: %w", err)
	}
	return "", processor.Ineligible("this worker does not see the marker of the job in the output folder %s: "+
		"the folder must be on a file system that all workers share, and no other job may overwrite it meanwhile", f.path).WithNoteKind(note.OutputUnreachable)
}

// Discard undoes an ended job's unfinished commit, and removes the job's staging folder. It touches nothing else,
// because the output path could be an existing file of the user.
func (f *DiskFolder) Discard(context.Context) error {
	inside, beside := f.stagingPaths()
	undone := inside + source.RolledBackStagingSuffix
	if f.checkOwnedFolder(inside) == nil && !f.exists(undone) {
		if err := ignoreErrNotExist(f.fsys.Rename(inside, undone)); err != nil {
			return fmt.Errorf("stop the commit: %w", err)
		}
	}

	if f.checkOwnedFolder(undone) == nil {
		if err := f.undoCommit(undone); err != nil {
			return fmt.Errorf("undo the commit: %w", err)
		}
	}

	for _, staging := range []string{inside, beside, undone, inside + sealedDirSuffix, beside + sealedDirSuffix} {
		if f.checkOwnedFolder(staging) != nil {
			continue
		}
		if err := f.fsys.RemoveAll(staging); err != nil {
			return fmt.Errorf("remove the job's temporary files: %w", err)
		}
	}
	return nil
}

// HasStagedFiles reports whether a folder holds a job's uncommitted files.
func HasStagedFiles(ctx context.Context, folder string) bool {
	if location.IsURL(folder) {
		// Ignore the error: if the bucket can't be listed, the job itself reports that.
		jobs, _ := newBucketFolder(nil, folderLayout{path: folder}).listOtherStagedJobs(ctx)
		return len(jobs) > 0
	}
	var anywhere *dataroots.Roots
	entries, _ := anywhere.ReadDir(folder) // a missing folder has no staged files
	return slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return strings.HasPrefix(e.Name(), stagingPrefix) })
}
