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

// Place applies a commit list: it moves the files into place, writes the success mark, and removes the staging
// folder. It can be called again after an interruption at any point, and may run on several workers at once.
func (f *Folder) Place(ctx context.Context, list *workpb.CommitList) error {
	if err := f.verify(list); err != nil {
		return err
	}
	return f.place(ctx, list)
}

// place does the work of Place, after the commit list has been verified.
func (f *Folder) place(ctx context.Context, list *workpb.CommitList) error {
	staging, err := f.find()
	if err == nil {
		err = f.apply(ctx, staging, list)
	}
	if err != nil && !f.finishedElsewhere(list) {
		return err
	}
	if err := f.close(); err != nil {
		return fmt.Errorf("end the commit: %w", err)
	}
	if f.wasUndone(list) {
		return processor.Fatal("another job has undone or replaced the commit to %s: run this job again", f.path)
	}
	if err := f.Discard(ctx); err != nil { // don't fail the commit: the cleanup at the job's end tries again
		slog.Warn("temporary files of a finished job remain in its output folder", "job", f.job, "error", err)
	}
	return nil
}

// apply performs the whole commit except for the cleanup. If a file is missing, apply assumes that an earlier or
// concurrent try has moved it.
func (f *Folder) apply(ctx context.Context, staging string, list *workpb.CommitList) error {
	if err := f.checkFree(staging, list.GetFiles()); err != nil {
		return err
	}
	if f.appears(staging) {
		return f.appear(ctx, staging, list)
	}
	if err := f.prepare(ctx, staging, list); err != nil {
		return err
	}
	if err := f.writeIntent(staging, list); err != nil {
		return fmt.Errorf("prepare the commit: %w", err)
	}
	inTheWay, rest := f.previous(list)
	if err := f.moveAway(ctx, inTheWay, filepath.Join(staging, displacedName)); err != nil {
		return fmt.Errorf("make room for the output files: %w", err)
	}
	if err := f.arrange(ctx, staging, f.path, list); err != nil {
		return fmt.Errorf("put the output files in place: %w", err)
	}
	if err := f.moveAway(ctx, rest, filepath.Join(staging, removedName)); err != nil {
		return fmt.Errorf("remove the previous files: %w", err)
	}
	return f.mark(ctx, staging, f.path, list)
}

// appear builds a new output folder in the staging folder, and moves it into place.
func (f *Folder) appear(ctx context.Context, staging string, list *workpb.CommitList) error {
	fresh := filepath.Join(staging, freshName)
	if err := f.arrange(ctx, staging, fresh, list); err != nil {
		return fmt.Errorf("put the output files in place: %w", err)
	}
	if err := cmp.Or(f.mark(ctx, staging, fresh, list), f.checkAbsent()); err != nil {
		return err
	}
	if err := errors.Join(f.roots.Rename(fresh, f.path), f.sync(filepath.Dir(staging))); err != nil {
		return fmt.Errorf("move the output folder into place: %w", err)
	}
	return nil
}

// close ends the commit by renaming the staging folder. It is called once all files are in place. Until then,
// Discard would undo the commit.
func (f *Folder) close() error {
	inside, beside := f.stagingPaths()
	for _, staging := range []string{inside, beside} {
		if f.checkOwn(staging) != nil {
			continue
		}
		closed := staging + closedSuffix
		err := f.roots.Rename(staging, closed)
		// A killed run of this job may have left a folder with the new name. Remove that folder and try again.
		if errors.Is(err, fs.ErrExist) && f.roots.RemoveAll(closed) == nil {
			err = f.roots.Rename(staging, closed)
		}
		if missingIsNil(err) != nil {
			return err
		}
	}
	return nil
}

// wasUndone reports whether Discard removed the staging folder before close could rename it. Call it after close.
func (f *Folder) wasUndone(list *workpb.CommitList) bool {
	inside, beside := f.stagingPaths()
	if f.exists(inside+closedSuffix) || f.exists(beside+closedSuffix) {
		return false
	}
	return f.exists(inside+source.UndoneSuffix) || !f.succeeded(f.path, list)
}

// previous returns the existing entries that a commit removes or replaces, in two groups. The entries in inTheWay
// must be removed before the new files are placed. They are success marks, other jobs' staging folders, and
// entries whose names the commit needs. The entries in rest are removed last.
func (f *Folder) previous(list *workpb.CommitList) (inTheWay, rest []string) {
	needed := map[string]bool{} // in lower case, because a file system may ignore case
	for _, file := range list.GetFiles() {
		for name := file.GetName(); name != "."; name = filepath.Dir(name) {
			needed[strings.ToLower(name)] = true
		}
	}
	for _, raw := range list.GetRemove() {
		name := string(raw)
		if isOurs := strings.HasPrefix(name, SuccessMark) ||
			strings.HasPrefix(name, stagingPrefix); isOurs || needed[strings.ToLower(name)] {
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

// moveAway moves the named entries of the output folder into a subfolder of the staging folder. It then renames
// the subfolder, so that a late worker can't move anything else into it.
func (f *Folder) moveAway(ctx context.Context, names []string, to string) error {
	if f.isLink(to) {
		return f.forged(to)
	}
	for i, name := range names {
		// Skip the entry if one of its parents is a file or a link rather than a folder.
		if _, err := f.roots.Lstat(filepath.Join(f.path, name)); errors.Is(err, syscall.ENOTDIR) || f.crossesLink(name) {
			continue
		}
		err := f.roots.Rename(filepath.Join(f.path, name), filepath.Join(to, removedAs(i, name)))
		if err = errors.Join(missingIsNil(err), ctx.Err()); err != nil {
			return err
		}
	}
	return existingIsNil(missingIsNil(f.roots.Rename(to, to+closedSuffix)))
}

// removedAs returns the name that a previous file gets when it is moved into the staging folder. The name has no
// slashes, because a commit may not create subfolders there.
func removedAs(i int, name string) string {
	flat := strings.ReplaceAll(name, "/", "-")
	const fits = 200 // in bytes; a whole name may have 255
	return strconv.Itoa(i) + "-" + flat[max(len(flat)-fits, 0):]
}

func missingIsNil(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// arrange moves the files into place.
func (f *Folder) arrange(ctx context.Context, staging, to string, list *workpb.CommitList) error {
	made := map[string]bool{".": true}
	for _, file := range list.GetFiles() {
		// A valid commit list would have removed any link on the file's path, so this list must be forged.
		if !made[filepath.Dir(file.GetName())] && f.crossesLink(file.GetName()) {
			return f.forged(file.GetName())
		}
		if err := f.makeParents(file.GetName(), staging, to, made); err != nil {
			return err
		}
		err := f.roots.Rename(filepath.Join(staging, file.GetAside()), filepath.Join(to, file.GetName()))
		if err = errors.Join(missingIsNil(err), ctx.Err()); err != nil {
			return err
		}
	}
	return nil
}

// makeParents creates a file's parent folders. Each folder is made in the staging folder and then moved, so that a
// late worker can't create any.
func (f *Folder) makeParents(name, staging, to string, made map[string]bool) error {
	folder := filepath.Dir(name)
	if made[folder] {
		return nil
	}
	made[folder] = true
	if err := f.makeParents(folder, staging, to, made); err != nil {
		return err
	}
	empty := filepath.Join(staging, "folder-"+strconv.Itoa(len(made)))
	err := f.roots.Mkdir(empty)
	if err == nil || errors.Is(err, fs.ErrExist) {
		err = f.roots.Rename(empty, filepath.Join(to, folder))
	}
	if f.isLink(filepath.Join(to, folder)) { // someone planted a link in the staging folder
		return f.forged(folder)
	}
	return existingIsNil(missingIsNil(err))
}

// mark writes the receipt and the success mark, once every file is in place.
func (f *Folder) mark(ctx context.Context, staging, to string, list *workpb.CommitList) error {
	if !f.mode.shares() && f.succeeded(to, list) {
		return nil
	}
	if err := f.checkPlaced(ctx, staging, to, list); err != nil {
		return err
	}
	for _, name := range f.marks(list) {
		if err := f.placeEmpty(staging, to, name); err != nil {
			return fmt.Errorf("mark the output as complete: %w", err)
		}
	}
	return nil
}

// placeEmpty makes an empty file in the staging folder, and moves it into place.
func (f *Folder) placeEmpty(staging, to, name string) error {
	path := filepath.Join(staging, SuccessMark+rand.Text())
	file, err := f.roots.Create(path)
	if err == nil {
		err = errors.Join(file.Sync(), file.Close())
	}
	if err == nil {
		err = f.roots.Rename(path, filepath.Join(to, name))
	}
	return errors.Join(err, f.sync(to))
}

// checkPlaced checks that every file is in place, and syncs the folders that contain the files.
func (f *Folder) checkPlaced(ctx context.Context, staging, to string, list *workpb.CommitList) error {
	folders := map[string]bool{}
	for _, file := range list.GetFiles() {
		path := filepath.Join(to, file.GetName())
		if info, err := f.roots.Stat(path); err != nil || !isComplete(info, file) {
			// A file of a bookmark may be missing because a consumer has already taken it. That is not an error.
			if f.draft != nil && f.exists(staging) && !f.isStaged(staging, file) {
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
		if err := f.sync(folder); err != nil {
			return err
		}
	}
	return nil
}

// sync makes a folder's entries durable.
func (f *Folder) sync(folder string) error {
	dir, err := f.roots.Open(folder)
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}

// succeeded reports whether this job's commit to a folder is complete. It looks for the job's files first and for
// the success mark last, because a commit removes the old mark before it places any file. Finding just one of the
// files is not enough: another job may have overwritten the folder in the middle of this commit.
func (f *Folder) succeeded(folder string, list *workpb.CommitList) bool {
	lacks := func(file *workpb.OutputFile) bool {
		info, err := f.roots.Lstat(filepath.Join(folder, file.GetName()))
		return err != nil || !isComplete(info, file)
	}
	if slices.ContainsFunc(f.proof(list), lacks) {
		return false
	}
	return !f.endsWithSuccessMark(list) || f.exists(filepath.Join(folder, SuccessMark))
}

// finishedElsewhere reports whether another try has finished the commit. In a shared folder, the success mark says
// nothing about this job, so this job's staging folder must also be gone.
func (f *Folder) finishedElsewhere(list *workpb.CommitList) bool {
	inside, _ := f.stagingPaths()
	return !(f.mode.shares() && f.exists(inside)) && f.succeeded(f.path, list)
}
