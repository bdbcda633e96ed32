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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// files is the part of [roots.Roots] that a Folder uses. Tests wrap it to interrupt a commit at any change.
type files interface {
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

// Folder is a job's output folder on a file system.
//
// The staging folder normally lies inside the output folder. It lies beside the output folder if that folder
// doesn't exist yet and can be created by a single rename.
type Folder struct {
	layout
	*epochs
	roots files
	// origin is the user's machine in `run --ssh`, which has the folder. It is nil if the folder is local. If
	// origin is set, Begin is the only method that works.
	origin roots.Origin
}

// Check fails if the folder is a file, or if it has entries and the job needs it empty. Another job's staging
// folder counts as an entry, because that job may still be running. This job's staging folder doesn't count.
func (f *Folder) Check(ctx context.Context) error {
	if _, err := f.ownOutput(ctx, f.walk); err != nil {
		return err
	}
	info, err := f.roots.Stat(f.path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		if _, err := f.roots.Lstat(f.path); err == nil {
			return processor.Fatal("the output folder %s is a broken link: create its target, or choose another folder", f.path)
		}
		return nil
	case err == nil && !info.IsDir():
		return processor.Fatal("the output folder %s is a file: name a folder", f.path)
	case err == nil && f.mode != needsEmpty:
		return nil
	}
	entries, err := f.roots.ReadDir(f.path)
	if err != nil {
		return f.unusable("can't be used", err)
	}
	for _, entry := range entries {
		if !strings.HasPrefix(entry.Name()+".", f.hidden()+".") {
			return f.notEmpty(entry.Name())
		}
	}
	return nil
}

// unusable returns the failure for an error in accessing the folder. The batch may be retried on another worker,
// which may have different roots, mounts or permissions.
func (f *Folder) unusable(what string, err error) error {
	var outside *roots.Outside
	switch {
	case errors.As(err, &outside) && filepath.IsAbs(f.path):
		outside.Path = f.path
		return processor.InputMissing("the output folder: %v", outside).WithKind(note.OutputUnreachable)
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
	return fail("the output folder %s %s: %v", f.path, what, err).WithKind(note.OutputUnreachable)
}

// CheckInputs fails if overwriting the folder would remove an input file.
func (f *Folder) CheckInputs(fragments []*workpb.Fragment) error {
	if !f.mode.removes() {
		return nil
	}
	folder, err := filepath.Abs(f.path)
	if err != nil {
		return fmt.Errorf("the output folder: %w", err)
	}
	if real, err := f.roots.Real(folder); err == nil {
		folder = real
	}
	inside := func(path string) bool { return strings.HasPrefix(path, strings.TrimSuffix(folder, "/")+"/") }
	for _, fragment := range fragments {
		path := fragment.GetPath()
		if location.IsURL(path) {
			continue
		}
		if real, err := f.roots.Real(filepath.Dir(path)); err == nil {
			path = filepath.Join(real, filepath.Base(path))
		}
		// Resolve links, because an input outside the folder may be a link to a file inside it.
		target, err := f.roots.Real(path)
		if inside(path) || err == nil && inside(target) {
			return f.holdsInput(fragment.GetPath())
		}
	}
	return nil
}
