package sink

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/roots"
)

// What the folder aside holds beside the files of attempts. Who plans makes all of it:
// a commit that did could make the folder again with which another one has ended.
const (
	markerName  = "marker"  // a folder with one entry, whose name is what the marker says
	freshName   = "fresh"   // what becomes the sink's folder
	removedName = "removed" // what was in the sink's folder
)

// closedSuffix is added to the name of the folder aside once all files are in their
// places. Who still works there finds it gone.
const closedSuffix = ".closed"

// beforeSuffix is added to it for what was in the sink's folder, where a commit that had
// begun to take it away did not get to its end.
const beforeSuffix = "-before"

// asides are where files may lie aside: in the sink's folder, or in the one around it
// when there was none.
func (f *Folder) asides() (inside, beside string) {
	around := filepath.Dir(strings.TrimRight(f.path, "/"))
	return filepath.Join(f.path, f.hidden()), filepath.Join(around, f.hidden())
}

func (f *Folder) hidden() string { return asidePrefix + f.job }

// appears says whether the folder aside is one beside a sink's that is to appear as a
// whole.
func (f *Folder) appears(aside string) bool {
	inside, _ := f.asides()
	return aside != inside
}

// Mark makes the folder aside, and tells what its marker says. Done again it tells
// the same: of several who plan a job the first one's marker stays.
func (f *Folder) Mark() (string, error) {
	if err := f.roots.CheckWritable(f.path); err != nil {
		return "", f.unusable("can't be used", err)
	}
	aside, beside := f.asides()
	if _, err := f.roots.Stat(f.path); errors.Is(err, fs.ErrNotExist) {
		aside = beside
	}
	own := strings.ToLower(rand.Text())
	if said, err := f.marked(aside); err == nil {
		return said, nil
	}
	for _, name := range []string{freshName, removedName, filepath.Join(own, own)} {
		if err := f.roots.MkdirAll(filepath.Join(aside, name)); err != nil {
			return "", f.unusable("can't be made", err)
		}
	}
	err := f.roots.Rename(filepath.Join(aside, own), filepath.Join(aside, markerName)) // fails where another was first
	said, unmarked := f.marked(aside)
	if unmarked != nil {
		return "", f.unusable("can't be made", errors.Join(err, unmarked))
	}
	return said, nil
}

// marked is what the marker says in a folder.
func (f *Folder) marked(aside string) (string, error) {
	entries, err := f.roots.ReadDir(filepath.Join(aside, markerName))
	if err != nil || len(entries) != 1 {
		return "", errors.Join(err, fs.ErrNotExist)
	}
	return entries[0].Name(), nil
}

// find finds the folder aside by its marker. Only a worker that shares the sink's
// folder with the one that planned the job sees it.
func (f *Folder) find() (string, error) {
	if err := f.roots.CheckWritable(f.path); errors.As(err, new(*roots.Outside)) {
		return "", processor.Unable("the output folder: %v", err)
	}
	inside, beside := f.asides()
	said, err := f.marked(inside)
	if err == nil && said == f.marker {
		return inside, nil
	}
	if said, err := f.marked(beside); err == nil && said == f.marker {
		return beside, nil
	}
	var outside *roots.Outside
	switch {
	case errors.As(err, &outside):
		outside.Path = f.path
		return "", processor.Unable("the output folder: %v", outside)
	case errors.Is(err, fs.ErrPermission):
		return "", processor.Unable("this worker may not use the output folder: %v", err)
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return "", fmt.Errorf("the output folder: %w", err)
	}
	return "", processor.Unable("this worker does not see the marker of the job in the output folder %s: "+
		"the folder must be on a file system that all workers share", f.path)
}

// Discard removes what lies aside of a job that is over, but not what was in the folder
// before and was not replaced. Nothing else is touched: the path may name a file of the
// user's.
func (f *Folder) Discard() error {
	inside, beside := f.asides()
	for _, aside := range []string{inside, beside, inside + closedSuffix, beside + closedSuffix} {
		if _, err := f.roots.Lstat(aside); err != nil {
			continue
		}
		err := f.save(aside)
		if err == nil {
			err = f.roots.RemoveAll(aside)
		}
		if err != nil {
			return fmt.Errorf("remove the files of attempts: %w", err)
		}
	}
	return nil
}

// save keeps what was in the sink's folder, unless the commit was closed.
func (f *Folder) save(aside string) error {
	if strings.HasSuffix(aside, closedSuffix) {
		return nil
	}
	kept := aside + beforeSuffix
	for _, name := range []string{removedName, removedName + closedSuffix} {
		if err := missingIsNil(f.roots.Rename(filepath.Join(aside, name), kept)); err != nil {
			return err
		}
	}
	if entries, err := f.roots.ReadDir(kept); err != nil || len(entries) > 0 {
		return missingIsNil(err)
	}
	return f.roots.RemoveAll(kept)
}
