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

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/private"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
)

// The staging folder has these entries in addition to the attempts' files. Only the planner creates them. If
// commits created them, a delayed commit could bring back a folder that another commit has removed.
const (
	markerName    = source.MarkerName // a folder whose only entry is named after the marker
	freshName     = "fresh"           // becomes a new output folder, or receives an undone commit's files
	displacedName = "displaced"       // holds the previous entries that are in the way of the new files
	removedName   = "removed"         // holds the rest of the previous output
)

// closedSuffix is appended to the staging folder's name once all files are in place. After this rename, a delayed
// worker can no longer find the folder.
const closedSuffix = source.ClosedSuffix

// stagingPaths returns the two places where the staging folder can be.
func (f *Folder) stagingPaths() (inside, beside string) {
	around := filepath.Dir(strings.TrimRight(f.path, "/"))
	return filepath.Join(f.path, f.hidden()), filepath.Join(around, f.hidden())
}

// appears reports whether the commit creates the output folder with a single rename. That is the case if the
// staging folder lies beside the output folder rather than inside it.
func (f *Folder) appears(staging string) bool {
	inside, _ := f.stagingPaths()
	return staging != inside
}

// Mark implements Target.
func (f *Folder) Mark(context.Context) (string, error) {
	if err := f.roots.CheckWritable(f.path); err != nil {
		return "", f.unusable("can't be used", err)
	}
	staging, beside := f.stagingPaths()
	if _, err := f.roots.Stat(f.path); errors.Is(err, fs.ErrNotExist) && !f.mode.shares() && f.draft == nil {
		staging = beside
	}
	if marker, err := f.readMarker(staging); err == nil {
		return marker, nil
	}
	if err := cmp.Or(f.roots.MkdirAll(staging), f.checkOwn(staging)); err != nil {
		return "", f.unusable("can't be made", err)
	}
	own := strings.ToLower(rand.Text()) + f.conflictSuffix()
	entries := []string{freshName, displacedName, removedName}
	if f.publishes {
		entries = append(entries, claimsName)
	}
	for _, name := range append(entries, filepath.Join(own, own)) {
		if err := f.roots.MkdirAll(filepath.Join(staging, name)); err != nil {
			return "", f.unusable("can't be made", err)
		}
	}
	// This rename fails if another planner has already created a marker.
	err := f.roots.Rename(filepath.Join(staging, own), filepath.Join(staging, markerName))
	marker, unmarked := f.readMarker(staging)
	if unmarked != nil {
		return "", f.unusable("can't be made", errors.Join(err, unmarked))
	}
	return marker, nil
}

// checkOwn fails if the staging folder is missing, is a link, or belongs to another user. Another user could have
// created it, because its name is easy to guess and it may lie in a shared folder such as /tmp.
func (f *Folder) checkOwn(staging string) error {
	info, err := f.roots.Lstat(staging)
	if err != nil {
		return err
	}
	if err := private.CheckFolder(staging, info); err != nil {
		if info.IsDir() {
			return fmt.Errorf("%w: the staging folder %w; %s", fs.ErrPermission, err, sameUserHint)
		}
		return fmt.Errorf("%w: %w", fs.ErrPermission, err)
	}
	return nil
}

// sameUserHint is the advice for a worker that may not use a staging folder that another worker has created.
const sameUserHint = "workers that share an output folder need the same numeric user ID"

// readMarker returns a staging folder's marker.
func (f *Folder) readMarker(staging string) (string, error) {
	if err := f.checkOwn(staging); errors.Is(err, fs.ErrPermission) {
		return "", err
	} else if err != nil {
		return "", errors.Join(err, fs.ErrNotExist)
	}
	entries, err := f.roots.ReadDir(filepath.Join(staging, markerName))
	if errors.Is(err, fs.ErrPermission) { // checkOwn accepts a folder of root
		return "", fmt.Errorf("%w; %s", err, sameUserHint)
	}
	if err != nil || len(entries) != 1 {
		return "", errors.Join(err, fs.ErrNotExist)
	}
	return entries[0].Name(), nil
}

// find returns the path of the staging folder that has the job's marker. It fails on a worker that doesn't share
// the planner's file system.
func (f *Folder) find() (string, error) {
	if err := f.roots.CheckWritable(f.path); errors.As(err, new(*roots.Outside)) {
		return "", processor.Ineligible("the output folder: %v", err).WithKind(note.OutputUnreachable)
	}
	inside, beside := f.stagingPaths()
	marker, err := f.readMarker(inside)
	if err == nil && marker == f.marker {
		return inside, nil
	}
	marker, besideErr := f.readMarker(beside)
	if besideErr == nil && marker == f.marker {
		return beside, nil
	}
	// Other errors are expected beside the output folder, because that place may be outside the data roots.
	if errors.Is(besideErr, fs.ErrPermission) {
		err = besideErr
	}

	var outside *roots.Outside
	switch {
	case errors.As(err, &outside):
		outside.Path = f.path
		return "", processor.Ineligible("the output folder: %v", outside).WithKind(note.OutputUnreachable)
	case errors.Is(err, fs.ErrPermission):
		return "", processor.Ineligible("this worker may not use the output folder: %v", err)
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return "", fmt.Errorf("the output folder: %w", err)
	}
	return "", processor.Ineligible("this worker does not see the marker of the job in the output folder %s: "+
		"the folder must be on a file system that all workers share, and no other job may overwrite it meanwhile", f.path).WithKind(note.OutputUnreachable)
}

// Discard undoes an ended job's unfinished commit, and removes the job's staging folder. It touches nothing else,
// because the output path could be an existing file of the user.
func (f *Folder) Discard(context.Context) error {
	inside, beside := f.stagingPaths()
	undone := inside + source.UndoneSuffix
	if f.checkOwn(inside) == nil && !f.exists(undone) {
		if err := missingIsNil(f.roots.Rename(inside, undone)); err != nil {
			return fmt.Errorf("stop the commit: %w", err)
		}
	}
	if f.checkOwn(undone) == nil {
		if err := f.undo(undone); err != nil {
			return fmt.Errorf("undo the commit: %w", err)
		}
	}
	for _, staging := range []string{inside, beside, undone, inside + closedSuffix, beside + closedSuffix} {
		if f.checkOwn(staging) != nil {
			continue
		}
		if err := f.roots.RemoveAll(staging); err != nil {
			return fmt.Errorf("remove the files of attempts: %w", err)
		}
	}
	return nil
}

// HasStaging reports whether a folder holds a job's uncommitted files.
func HasStaging(ctx context.Context, folder string) bool {
	if location.IsURL(folder) {
		// Ignore the error: if the bucket can't be listed, the job itself reports that.
		jobs, _ := inBucket(nil, layout{path: folder}).otherJobs(ctx)
		return len(jobs) > 0
	}
	var anywhere *roots.Roots
	entries, _ := anywhere.ReadDir(folder) // a missing folder has no staged files
	return slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return strings.HasPrefix(e.Name(), stagingPrefix) })
}
