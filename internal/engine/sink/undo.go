package sink

import (
	"cmp"
	"crypto/rand"
	"errors"
	"io"
	"path/filepath"
	"slices"

	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// undoName is the entry of a staging folder that lists the files to take back if the commit is given up.
// Otherwise a job that appends, fails and is run again would add some records twice.
const undoName = "undo"

// undoneSuffix is added to the staging folder's name before its files are taken back. That stops the commit.
const undoneSuffix = ".undone"

// prepareUndo records the files that the commit adds to an existing folder.
func (f *Folder) prepareUndo(staging string, list *workpb.CommitList) error {
	added := slices.DeleteFunc(slices.Clone(list.GetFiles()), func(file *workpb.OutputFile) bool { return f.mayReplace(file.GetName()) })
	text, err := proto.Marshal(&workpb.CommitList{Files: added})
	if err != nil || len(added) < 2 { // one rename can't stop halfway
		return err
	}
	path := filepath.Join(staging, undoName+rand.Text())
	file, err := f.roots.Create(path)
	if err != nil {
		return err
	}
	_, err = file.Write(text)
	if err = errors.Join(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return f.roots.Rename(path, filepath.Join(staging, undoName))
}

// undo moves the added files back into the staging folder, unless all are in place.
func (f *Folder) undo(staging string) error {
	record := filepath.Join(staging, undoName)
	from, err := f.roots.Open(record)
	if err != nil {
		return missingIsNil(err)
	}
	added := &workpb.CommitList{}
	text, err := io.ReadAll(from)
	if err = cmp.Or(err, from.Close(), proto.Unmarshal(text, added)); err != nil {
		return err
	}
	placed := slices.DeleteFunc(slices.Clone(added.GetFiles()), func(file *workpb.OutputFile) bool { return f.isStaged(staging, file) })
	// Without the record, another worker is deleting the staged files, and a missing one proves nothing.
	if len(placed) == len(added.GetFiles()) || !f.exists(record) {
		placed = nil
	}
	for _, file := range placed {
		if !isPlainName(file.GetAside()) || !isBelow(file.GetName()) || f.crossesLink(file.GetName()) {
			return f.forged(file.GetName())
		}
		if err := missingIsNil(f.roots.Rename(filepath.Join(f.path, file.GetName()), filepath.Join(staging, file.GetAside()))); err != nil {
			return err
		}
	}
	return missingIsNil(f.roots.RemoveAll(record))
}

func (f *Folder) isStaged(staging string, file *workpb.OutputFile) bool {
	return f.exists(filepath.Join(staging, file.GetAside()))
}

func (f *Folder) exists(path string) bool {
	_, err := f.roots.Lstat(path)
	return err == nil
}
