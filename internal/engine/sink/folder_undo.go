package sink

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"

	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// undo removes the files that an interrupted commit has placed, and restores the previous files. Without it,
// running a failed appending job again would add some records twice. It may run on several workers at once.
func (f *Folder) undo(staging string) error {
	commit, list, err := f.readIntent(staging)
	if err != nil {
		return missingIsNil(err)
	}
	// A commit places no new file before it has renamed this subfolder. Until then there is nothing to take back.
	if f.exists(filepath.Join(staging, displacedName+closedSuffix)) {
		if err := commit.takeBack(staging, list); err != nil {
			return err
		}
	}
	inTheWay, rest := commit.previous(list)
	if err := f.moveBack(rest, filepath.Join(staging, removedName)); err != nil {
		return err
	}
	if err := f.moveBack(inTheWay, filepath.Join(staging, displacedName)); err != nil {
		return err
	}
	return f.roots.RemoveAll(filepath.Join(staging, source.RecordName))
}

// takeBack removes what a commit has added to the output folder.
func (f *Folder) takeBack(staging string, list *workpb.CommitList) error {
	var added []string
	if removesMark(list) {
		added = append(added, SuccessMark)
	}
	if receipt := f.receipt(list); receipt != "" {
		added = append(added, receipt)
	}
	for _, file := range list.GetFiles() {
		if !f.isStaged(staging, file) {
			added = append(added, file.GetName())
		}
	}
	if err := f.moveAway(context.Background(), added, filepath.Join(staging, freshName)); err != nil || f.mode.shares() {
		return err // keep the empty subfolders of a shared folder: another job may be about to use them
	}
	for _, file := range list.GetFiles() {
		for dir := filepath.Dir(file.GetName()); dir != "."; dir = filepath.Dir(dir) {
			if info, err := f.roots.Lstat(filepath.Join(f.path, dir)); err == nil && info.IsDir() && !f.crossesLink(dir) {
				_ = f.roots.Remove(filepath.Join(f.path, dir)) // this removes only an empty folder
			}
		}
	}
	return nil
}

// moveBack reverses moveAway. It moves the first name back last, because that name may be the success mark.
func (f *Folder) moveBack(names []string, from string) error {
	if f.exists(from + closedSuffix) {
		from += closedSuffix
	}
	if f.isLink(from) {
		return f.forged(from)
	}
	for i, name := range slices.Backward(names) {
		kept := filepath.Join(from, removedAs(i, name))
		path := filepath.Join(f.path, name)
		if !f.exists(kept) {
			continue
		} else if f.crossesLink(name) {
			return f.forged(name)
		}
		if err := cmp.Or(f.roots.MkdirAll(filepath.Dir(path)), f.roots.Rename(kept, path)); err != nil && f.exists(kept) {
			return err
		}
	}
	return nil
}

func (f *Folder) isStaged(staging string, file *workpb.OutputFile) bool {
	return f.exists(filepath.Join(staging, file.GetAside()))
}

func (f *Folder) exists(path string) bool {
	_, err := f.roots.Lstat(path)
	return err == nil
}
