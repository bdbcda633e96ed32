// Package sandboxdir gives the worker safe access to the folders that it lends to a sandboxed program: the folder of
// {out}, a copy of the program's input, its home folder, and its job's uploads. The worker must not access them in any
// other way. Data roots are left to package dataroots.
//
// # Threat model
//
// The worker may read files that a program may not, such as its keys. A malicious program could therefore try to make
// the worker follow a link to such a file, or block on a named pipe. Ending the program's processes doesn't help,
// because the program can pass a descriptor of its folder to another job, which can then change the folder at any time,
// even after a rename. We call a name hostile if a program could have changed what it refers to.
//
// Invariants:
//
//   - The folder itself and its parents are the worker's own, and no sandbox can replace them. Only the names below the
//     folder are hostile.
//   - The worker resolves a hostile name only through an os.Root, so no link leads it out of the folder.
//   - No open blocks, and the type of a file is checked on the open file. A listing or an Lstat is only a hint, because
//     the name may refer to another file a moment later.
//   - A path from Path is for programs and messages. A program resolves it inside its own sandbox. The worker may use
//     it only to fill a new folder, before the first program starts.
//
// TestFolder_ResistsSymlinksAndPipes checks each method, and TestSandbox_SwapsInOutNeverReachKeys in internal/tests/e2e
// checks each use of {out}.
package sandboxdir

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"
)

// Folder is an open folder whose content is hostile. It is an fs.FS, and is safe for concurrent use. Names are
// relative to the folder.
type Folder struct{ root *os.Root }

// MakeTemp creates a folder with a new name that begins with prefix.
func MakeTemp(parent, prefix string) (*Folder, error) {
	path, err := os.MkdirTemp(parent, prefix)
	if err != nil {
		return nil, err
	}
	return Open(path)
}

// Open opens an existing folder. The path must be the worker's own, and never lie below a lent folder.
func Open(path string) (*Folder, error) {
	root, err := os.OpenRoot(path)
	if err != nil {
		return nil, err
	}
	return &Folder{root}, nil
}

// FromRoot wraps an open os.Root in a Folder.
func FromRoot(root *os.Root) *Folder { return &Folder{root} }

// Path returns the path at which a program finds a name. The name "." is the folder itself.
func (f *Folder) Path(name string) string { return filepath.Join(f.root.Name(), name) }

// maxPathBytes is Linux's limit on the length of a path. An os.Root has no such limit, and a walk through a million
// nested folders would take all memory.
const maxPathBytes = 4096

var errSpecialFile = errors.New("it is neither a file nor a folder")

// Open opens a regular file or a folder for reading. The result is an *os.File.
func (f *Folder) Open(name string) (fs.File, error) {
	file, _, err := f.OpenFile(name)
	if err != nil {
		return nil, err
	}
	return file, nil
}

// OpenFile is like Open, and also describes the open file.
func (f *Folder) OpenFile(name string) (*os.File, fs.FileInfo, error) {
	if len(name) > maxPathBytes {
		return nil, nil, &fs.PathError{Op: "open", Path: name[:100] + "…", Err: syscall.ENAMETOOLONG}
	}

	// O_NONBLOCK keeps the open from blocking if the name refers to a named pipe.
	file, err := f.root.OpenFile(name, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return nil, nil, err
	}
	info, err := file.Stat()
	if err == nil && !info.Mode().IsRegular() && !info.IsDir() {
		err = &fs.PathError{Op: "open", Path: name, Err: errSpecialFile}
	}
	if err != nil {
		file.Close()
		return nil, nil, err
	}
	return file, info, nil
}

// Lstat describes a name without following a final link.
func (f *Folder) Lstat(name string) (fs.FileInfo, error) { return f.root.Lstat(name) }

// MkdirAll creates a folder and its missing parents.
func (f *Folder) MkdirAll(name string) error { return f.root.MkdirAll(name, 0o777) }

// MakeSubfolder creates and opens a subfolder. Call it before the first program starts. The result keeps referring to
// that subfolder even if a program replaces its name. Close it rather than discarding it, because its path is hostile.
func (f *Folder) MakeSubfolder(name string) (*Folder, error) {
	if err := f.root.Mkdir(name, 0o700); err != nil {
		return nil, err
	}
	return Open(f.Path(name))
}

// Create creates a new file and its missing parents, and opens it for writing. It never writes into a file, link
// or pipe that already has the name, but removes it.
func (f *Folder) Create(name string, mode fs.FileMode) (*os.File, error) {
	if err := f.MkdirAll(filepath.Dir(name)); err != nil {
		return nil, err
	}
	_ = f.root.Remove(name) // if this fails, so does the exclusive open
	return f.root.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
}

// Move renames an entry to the name `as` in the folder `to`, which may be f. It creates the missing parents, and
// replaces an existing file. The entry stays hostile.
func (f *Folder) Move(name string, to *Folder, as string) error {
	if err := to.MkdirAll(filepath.Dir(as)); err != nil {
		return err
	}

	// An os.Root can't rename into another root, so open both parents safely and rename relative to their descriptors.
	oldParent, _, err := f.OpenFile(filepath.Dir(name))
	if err != nil {
		return err
	}
	defer oldParent.Close()
	newParent, _, err := to.OpenFile(filepath.Dir(as))
	if err != nil {
		return err
	}
	defer newParent.Close()

	err = unix.Renameat(int(oldParent.Fd()), filepath.Base(name), int(newParent.Fd()), filepath.Base(as))
	if err != nil {
		return &os.LinkError{Op: "rename", Old: name, New: as, Err: err}
	}
	return nil
}

// Close closes the folder, and leaves its files. It may be called several times.
func (f *Folder) Close() { _ = f.root.Close() }
