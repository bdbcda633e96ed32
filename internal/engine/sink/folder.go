package sink

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fileSystem is the part of [dataroots.Roots] that a DiskFolder uses. Tests wrap it to interrupt a commit at any
// change.
type fileSystem interface {
	CheckWritable(path string) error
	Real(path string) (string, error)
	Stat(path string) (fs.FileInfo, error)
	Lstat(path string) (fs.FileInfo, error)
	Open(path string) (*os.File, error)
	ReadDir(path string) ([]fs.DirEntry, error)
	Create(path string) (*os.File, error)
	Mkdir(path string) error
	MkdirAll(path string) error
	Rename(from, to string) error
	Remove(path string) error
	RemoveAll(path string) error
}

// DiskFolder is a job's output folder on a file system.
//
// The staging folder normally lies inside the output folder. It lies beside the output folder if that folder
// doesn't exist yet and can be created by a single rename.
type DiskFolder struct {
	folderLayout
	*epochCommitter
	fsys fileSystem
	// sshOrigin is the user's machine in `run --ssh`, which has the folder. It is nil if the folder is local. If
	// sshOrigin is set, Begin is the only method that works.
	sshOrigin dataroots.OriginMachine
}

// Check fails if the folder is a file, or if it has entries and the job needs it empty. Another job's staging
// folder counts as an entry, because that job may still be running. This job's staging folder doesn't count.
func (f *DiskFolder) Check(ctx context.Context) error {
	if _, err := f.findEarlierOutput(ctx, f.walkFiles); err != nil {
		return err
	}

	info, err := f.fsys.Stat(f.path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		// Another job may have created the folder since the first look.
		if link, err := f.fsys.Lstat(f.path); err == nil && link.Mode()&fs.ModeSymlink != 0 {
			return processor.Fatal("the output folder %s is a broken link: create its target, or choose another folder", f.path)
		}
		return nil
	case err == nil && !info.IsDir():
		return processor.Fatal("the output folder %s is a file: name a folder", f.path)
	case err == nil && f.mode != modeRequireEmpty:
		return nil
	}

	entries, err := f.fsys.ReadDir(f.path)
	if err != nil {
		return f.accessError("can't be used", err)
	}
	for _, entry := range entries {
		// Accept the staging folder's name, with or without a suffix that begins with a dot.
		if !strings.HasPrefix(entry.Name()+".", f.stagingFolderName()+".") && !isAdoptionMarker(entry.Name()) {
			return f.notEmptyError(entry.Name())
		}
	}
	return nil
}

// accessError returns the failure for an error in accessing the folder. The batch may be retried on another worker,
// which may have different roots, mounts or permissions.
func (f *DiskFolder) accessError(what string, err error) error {
	var outside *dataroots.DeniedPathError
	switch {
	case errors.As(err, &outside) && filepath.IsAbs(f.path):
		outside.Path = f.path
		return processor.InputMissing("the output folder: %v", outside).WithNoteKind(note.OutputUnreachable)
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return fmt.Errorf("the output folder: %w", err)
	}

	if at, is := errors.AsType[*fs.PathError](err); is {
		err = at.Err
	}
	fail := processor.InputMissing
	if outside != nil { // no worker accepts a relative path
		fail = processor.Fatal
	}
	return fail("the output folder %s %s: %v", f.path, what, err).WithNoteKind(note.OutputUnreachable)
}

// CheckInputsPreserved fails if overwriting the folder would remove an input file.
func (f *DiskFolder) CheckInputsPreserved(fragments []*workpb.Fragment) error {
	if !f.mode.removesOldFiles() {
		return nil
	}

	folder, err := filepath.Abs(f.path)
	if err != nil {
		return fmt.Errorf("the output folder: %w", err)
	}
	if real, err := f.fsys.Real(folder); err == nil {
		folder = real
	}
	inside := func(path string) bool { return strings.HasPrefix(path, strings.TrimSuffix(folder, "/")+"/") }

	for _, fragment := range fragments {
		path := fragment.GetPath()
		if location.IsURL(path) {
			continue
		}
		if real, err := f.fsys.Real(filepath.Dir(path)); err == nil {
			path = filepath.Join(real, filepath.Base(path))
		}
		// Resolve links, because an input outside the folder may be a link to a file inside it.
		target, err := f.fsys.Real(path)
		if inside(path) || err == nil && inside(target) {
			return f.containsInputError(fragment.GetPath())
		}
	}
	return nil
}
