package sink

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file applies a commit list on a file system. If the output folder is new, it is built inside the staging folder
// and appears by one rename (createOutputByRename). Otherwise, applyChanges goes through these steps:
//
//  1. Decide the commit (folder_claim.go). This stores the commit intent, so that any process can finish or undo it.
//  2. Move the previous entries that are in the way, such as the success mark, into the staging folder.
//  3. Move the new files into place.
//  4. Move the remaining previous entries into the staging folder.
//  5. Write the receipt and the success mark.
//
// Renaming the staging folder (sealStaging) is the commit point. Several workers may run these steps at once, and each
// such run is called a try. Because every change is a move into or out of the staging folder, a delayed try can change
// nothing after that rename.

// ApplyCommit applies a commit list: it moves the files into place, writes the success mark, and removes the staging
// folder. It can be called again after an interruption at any point, and may run on several workers at once.
func (f *DiskFolder) ApplyCommit(ctx context.Context, list *workpb.CommitList) error {
	if err := f.verifyCommitList(list); err != nil {
		return err
	}
	return f.applyAndCleanUp(ctx, list)
}

// applyAndCleanUp does the work of ApplyCommit, after the commit list has been verified.
func (f *DiskFolder) applyAndCleanUp(ctx context.Context, list *workpb.CommitList) error {
	staging, err := f.findStaging()
	if err == nil {
		err = f.applyChanges(ctx, staging, list)
	}
	// Either call fails if another try has finished the commit and taken the staging folder away.
	if err != nil && !f.wasFinishedElsewhere(list) {
		return err
	}

	// A receipt for the job is prepared before the commit point, and placed after it. Ignore errors in both steps: they
	// mean that the commit's own job has got there first, and needs no receipt.
	receipt, inside := f.receiptToLeave, f.stagingPathOf(f.commitName)
	if receipt != "" {
		_ = f.placeEmptyFile(inside, inside, receipt)
	}
	hasSealed, err := f.sealStaging()
	if err != nil {
		return fmt.Errorf("end the commit: %w", err)
	}
	if receipt != "" {
		_ = f.fsys.Rename(filepath.Join(inside+sealedDirSuffix, receipt), filepath.Join(f.path, receipt))
	}
	if !hasSealed && f.wasUndone(list) {
		return f.commitUndoneError()
	}

	if err := f.Discard(ctx); err != nil { // don't fail the commit: the cleanup at the job's end tries again
		slog.Warn("temporary files of a finished job remain in its output folder", "job", f.commitName, "error", err)
	}
	if receipt := f.handoverReceiptName(list); receipt != "" && !f.isResumedCommit {
		_ = f.removeFile(ctx, receipt)
	}
	return f.reclaimCommit(ctx, f)
}

// applyChanges performs the whole commit except for the cleanup. If a file is missing, it assumes that an earlier or
// concurrent try has moved it.
func (f *DiskFolder) applyChanges(ctx context.Context, staging string, list *workpb.CommitList) error {
	if err := f.checkNamesFree(staging, list.GetFiles()); err != nil {
		return err
	}
	if f.createsOutputByRename(staging) {
		return f.createOutputByRename(ctx, staging, list)
	}

	if !f.isResumedCommit {
		var err error
		if list, err = f.decideCommit(ctx, f, list); err != nil {
			return err
		}
	}

	inTheWay, rest := f.previousEntries(list)
	if err := f.moveIntoStaging(ctx, inTheWay, filepath.Join(staging, displacedFilesDirName)); err != nil {
		return fmt.Errorf("make room for the output files: %w", err)
	}
	if err := f.moveFilesIntoPlace(ctx, staging, f.path, list); err != nil {
		return fmt.Errorf("put the output files in place: %w", err)
	}
	if err := f.moveIntoStaging(ctx, rest, filepath.Join(staging, removedFilesDirName)); err != nil {
		return fmt.Errorf("remove the previous files: %w", err)
	}
	return f.writeCompletionMarks(ctx, staging, f.path, list)
}

// createOutputByRename builds a new output folder in the staging folder, and moves it into place.
func (f *DiskFolder) createOutputByRename(ctx context.Context, staging string, list *workpb.CommitList) error {
	newOutput := filepath.Join(staging, newOutputDirName)
	if err := f.moveFilesIntoPlace(ctx, staging, newOutput, list); err != nil {
		return fmt.Errorf("put the output files in place: %w", err)
	}
	markErr := f.writeCompletionMarks(ctx, staging, newOutput, list)
	existsErr := f.checkOutputAbsent()
	if err := cmp.Or(markErr, existsErr); err != nil {
		return err
	}

	if err := errors.Join(f.fsys.Rename(newOutput, f.path), f.syncDir(filepath.Dir(staging))); err != nil {
		return fmt.Errorf("move the output folder into place: %w", err)
	}
	return nil
}

// sealStaging ends the commit by renaming the staging folder. It is called once all files are in place. Until then,
// Discard would undo the commit. It returns false if the folder was already gone.
func (f *DiskFolder) sealStaging() (hasSealed bool, _ error) {
	inside, beside := f.stagingPaths()
	for _, staging := range []string{inside, beside} {
		if f.checkOwnedFolder(staging) != nil {
			continue
		}
		sealed := staging + sealedDirSuffix
		err := f.fsys.Rename(staging, sealed)
		// A killed run of this job may have left a folder with the new name. Remove that folder and try again.
		if errors.Is(err, fs.ErrExist) && f.fsys.RemoveAll(sealed) == nil {
			err = f.fsys.Rename(staging, sealed)
		}
		if ignoreErrNotExist(err) != nil {
			return false, err
		}
		hasSealed = hasSealed || err == nil
	}
	return hasSealed, nil
}

// wasUndone reports whether Discard took the staging folder before sealStaging could rename it. Call it after
// sealStaging.
func (f *DiskFolder) wasUndone(list *workpb.CommitList) bool {
	inside, beside := f.stagingPaths()
	if f.exists(inside+sealedDirSuffix) || f.exists(beside+sealedDirSuffix) {
		return false
	}
	return f.exists(inside+source.RolledBackStagingSuffix) || !f.isCommitComplete(f.path, list)
}

// previousEntries returns the existing entries that a commit removes or replaces, in two groups. The entries in
// inTheWay must be removed before the new files are placed. They are success marks, other jobs' staging folders, and
// entries whose names the commit needs. The entries in rest are removed last.
func (f *DiskFolder) previousEntries(list *workpb.CommitList) (inTheWay, rest []string) {
	needed := map[string]bool{} // in lower case, because a file system may ignore case
	for _, file := range list.GetFiles() {
		for name := file.GetName(); name != "."; name = filepath.Dir(name) {
			needed[strings.ToLower(name)] = true
		}
	}

	for _, raw := range list.GetRemove() {
		name := string(raw)
		isControlEntry := strings.HasPrefix(name, SuccessFileName) || strings.HasPrefix(name, stagingPrefix)
		if isControlEntry || needed[strings.ToLower(name)] {
			inTheWay = append(inTheWay, name)
		} else {
			rest = append(rest, name)
		}
	}
	for _, file := range list.GetFiles() {
		if f.mayReplace(file.GetName()) {
			inTheWay = append(inTheWay, file.GetName())
		}
	}
	return inTheWay, rest
}

// moveIntoStaging moves the named entries of the output folder into a subfolder of the staging folder. It then renames
// the subfolder, so that a late worker can't move anything else into it.
func (f *DiskFolder) moveIntoStaging(ctx context.Context, names []string, to string) error {
	if f.isSymlink(to) {
		return f.forgedCommitError(to)
	}
	for i, name := range names {
		// Skip the entry if one of its parents is a file or a link rather than a folder.
		if _, err := f.fsys.Lstat(filepath.Join(f.path, name)); errors.Is(err, syscall.ENOTDIR) || f.hasSymlinkParent(name) {
			continue
		}
		err := f.fsys.Rename(filepath.Join(f.path, name), filepath.Join(to, backupFileName(i, name)))
		if err = errors.Join(ignoreErrNotExist(err), ctx.Err()); err != nil {
			return err
		}
	}
	return ignoreErrExist(ignoreErrNotExist(f.fsys.Rename(to, to+sealedDirSuffix)))
}

// backupFileName returns the name that a previous file gets when it is moved into the staging folder. The name has no
// slashes, because a commit may not create subfolders there.
func backupFileName(i int, name string) string {
	flat := strings.ReplaceAll(name, "/", "-")
	const fits = 200 // in bytes; a whole name may have 255
	return strconv.Itoa(i) + "-" + flat[max(len(flat)-fits, 0):]
}

func ignoreErrNotExist(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// moveFilesIntoPlace moves the staged files to their final names below the folder to. It skips missing files.
func (f *DiskFolder) moveFilesIntoPlace(ctx context.Context, staging, to string, list *workpb.CommitList) error {
	made := map[string]bool{".": true}
	for _, file := range list.GetFiles() {
		// A valid commit list would have removed any link on the file's path, so this list must be forged.
		if !made[filepath.Dir(file.GetName())] && f.hasSymlinkParent(file.GetName()) {
			return f.forgedCommitError(file.GetName())
		}
		if err := f.makeParents(file.GetName(), staging, to, made); err != nil {
			return err
		}
		err := f.fsys.Rename(filepath.Join(staging, file.GetAside()), filepath.Join(to, file.GetName()))
		if err = errors.Join(ignoreErrNotExist(err), ctx.Err()); err != nil {
			return err
		}
	}
	return nil
}

// makeParents creates a file's parent folders. Each folder is made in the staging folder and then moved, so that a
// late worker can't create any. The set made records the folders that have been handled already.
func (f *DiskFolder) makeParents(name, staging, to string, made map[string]bool) error {
	folder := filepath.Dir(name)
	if made[folder] {
		return nil
	}
	made[folder] = true
	if err := f.makeParents(folder, staging, to, made); err != nil {
		return err
	}

	empty := filepath.Join(staging, "folder-"+strconv.Itoa(len(made)))
	err := f.fsys.Mkdir(empty)
	if err == nil || errors.Is(err, fs.ErrExist) {
		err = f.fsys.Rename(empty, filepath.Join(to, folder))
	}
	if f.isSymlink(filepath.Join(to, folder)) { // someone planted a link in the staging folder
		return f.forgedCommitError(folder)
	}
	return ignoreErrExist(ignoreErrNotExist(err))
}

// writeCompletionMarks writes the receipt and the success mark, once every file is in place.
func (f *DiskFolder) writeCompletionMarks(ctx context.Context, staging, to string, list *workpb.CommitList) error {
	if !f.mode.sharesFolder() && f.isCommitComplete(to, list) {
		return nil
	}
	if err := f.checkPlacedAndSync(ctx, staging, to, list); err != nil {
		return err
	}
	for _, name := range f.completionMarkNames(list) {
		if err := f.placeEmptyFile(staging, to, name); err != nil {
			return fmt.Errorf("mark the output as complete: %w", err)
		}
	}
	return nil
}

// placeEmptyFile makes an empty file in the staging folder, and moves it into place.
func (f *DiskFolder) placeEmptyFile(staging, to, name string) error {
	path := filepath.Join(staging, SuccessFileName+rand.Text())
	file, err := f.fsys.Create(path)
	if err == nil {
		err = errors.Join(file.Sync(), file.Close())
	}
	if err == nil {
		err = f.fsys.Rename(path, filepath.Join(to, name))
	}
	return errors.Join(err, f.syncDir(to))
}

// checkPlacedAndSync checks that every file is in place, and syncs the folders that contain the files.
func (f *DiskFolder) checkPlacedAndSync(ctx context.Context, staging, to string, list *workpb.CommitList) error {
	folders := map[string]bool{}
	for _, file := range list.GetFiles() {
		path := filepath.Join(to, file.GetName())
		if info, err := f.fsys.Stat(path); err != nil || !matchesReportedFile(info, file) {
			// A file of a bookmark may be missing because a consumer has already taken it. That is not an error.
			if f.bookmarkDraft != nil && f.exists(staging) && !f.isStaged(staging, file) {
				continue
			}
			return processor.InputMissing("the output file %s that worker %s wrote is gone from %s", file.GetName(), file.GetWorker(), f.path)
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		folders[filepath.Dir(path)] = true
	}

	for folder := range folders {
		if err := f.syncDir(folder); err != nil {
			return err
		}
	}
	return nil
}

// syncDir makes a folder's entries durable.
func (f *DiskFolder) syncDir(folder string) error {
	dir, err := f.fsys.Open(folder)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// isCommitComplete reports whether this job's commit to a folder is complete. It looks for the job's files first and
// for the success mark last, because a commit removes the old mark before it places any file. Finding just one of the
// files is not enough: another job may have overwritten the folder in the middle of this commit.
func (f *DiskFolder) isCommitComplete(folder string, list *workpb.CommitList) bool {
	lacks := func(file *workpb.OutputFile) bool {
		info, err := f.fsys.Lstat(filepath.Join(folder, file.GetName()))
		return err != nil || !matchesReportedFile(info, file)
	}
	hasFiles := !slices.ContainsFunc(f.filesProvingCommit(list), lacks)
	if hasFiles && (!f.endsWithSuccessMark(list) || f.exists(filepath.Join(folder, SuccessFileName))) {
		return true
	}
	receipt := f.handoverReceiptName(list)
	return receipt != "" && f.exists(filepath.Join(folder, receipt))
}

// wasFinishedElsewhere reports whether another try has finished the commit. In a shared folder, the success mark says
// nothing about this job, so this job's staging folder must also be gone.
func (f *DiskFolder) wasFinishedElsewhere(list *workpb.CommitList) bool {
	inside, _ := f.stagingPaths()
	if f.mode.sharesFolder() && f.exists(inside) {
		return false
	}
	return f.isCommitComplete(f.path, list)
}
