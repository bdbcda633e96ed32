package roots

import (
	"cmp"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

// Open opens a file or folder for reading.
func (r *Roots) Open(path string) (*os.File, error) {
	if err := r.checkLocal(path); err != nil {
		return nil, err
	}
	if r.Plain() {
		return openUnconfined(path, os.O_RDONLY)
	}
	return reach(r, path, func(dir *os.Root, name string) (*os.File, error) { return open(dir.OpenFile, name, os.O_RDONLY) })
}

// File is a file for reads at offsets. *os.File implements it.
type File interface {
	io.ReaderAt
	io.Closer
	Stat() (os.FileInfo, error)
}

// Info is the fs.FileInfo of a File that is not an *os.File.
type Info struct {
	Path     string
	Bytes    int64
	Modified time.Time
	Folder   bool
}

// Name returns the base name.
func (i *Info) Name() string { return filepath.Base(i.Path) }

// Size is in bytes.
func (i *Info) Size() int64 { return i.Bytes }

// ModTime returns the modification time.
func (i *Info) ModTime() time.Time { return i.Modified }

// IsDir reports whether the file is a folder.
func (i *Info) IsDir() bool { return i.Folder }

// Sys returns nil.
func (i *Info) Sys() any { return nil }

// Mode sets at most the bit fs.ModeDir, because callers need no other bits.
func (i *Info) Mode() fs.FileMode {
	if i.Folder {
		return fs.ModeDir
	}
	return 0
}

// OpenAt opens a file for reads at offsets. It is faster than Open for many tiny files.
func (r *Roots) OpenAt(path string) (File, error) {
	if r.Plain() && r.checkLocal(path) == nil {
		return withRevalidation(path, openFile)
	}
	return r.Open(path)
}

// OpenForProgram opens a file so that a program can inherit its descriptor. It refuses files in read-only roots,
// because the program could reopen the descriptor for writing through /proc.
func (r *Roots) OpenForProgram(path string) (*os.File, error) {
	return r.openWritable(path, os.O_RDONLY)
}

// openUnconfined is like open, for a path that need not be inside a root.
func openUnconfined(path string, flags int) (*os.File, error) {
	return withRevalidation(path, func(path string) (*os.File, error) { return open(os.OpenFile, path, flags) })
}

// open opens a regular file or a folder. It refuses a named pipe, which would block for ever.
func open(openFile func(string, int, fs.FileMode) (*os.File, error), name string, flags int) (*os.File, error) {
	file, err := openFile(name, flags|syscall.O_NONBLOCK, 0o666)
	if err != nil {
		return nil, err
	}
	info, err := file.Stat()
	if err = cmp.Or(err, checkType(info, name)); err != nil {
		file.Close()
		return nil, err
	}
	return file, nil
}

// reach finds the root that contains a path, and calls `do` with that root and the relative path. It first tries
// the path as written, which works unless a symbolic link leaves the root. If that fails, it resolves the links
// and tries again, possibly in another root.
func reach[T any](r *Roots, path string, do func(*os.Root, string) (T, error)) (T, error) {
	if at, ok := r.lexically(path); ok {
		if done, err := do(at.dir, at.rel); err == nil {
			return done, nil
		}
	}
	at, err := r.find(path)
	if err != nil {
		var none T
		return none, err
	}
	done, err := do(at.dir, at.rel)
	return done, named(err, path)
}

// checkType returns an error unless info describes a regular file or a folder.
func checkType(info fs.FileInfo, name string) error {
	if info == nil || info.Mode().IsRegular() || info.IsDir() {
		return nil
	}
	return &fs.PathError{Op: "open", Path: name, Err: errors.New("it is neither a file nor a folder")}
}

// Stat describes a file or folder. It follows links.
func (r *Roots) Stat(path string) (fs.FileInfo, error) {
	if err := r.checkLocal(path); err != nil {
		return nil, err
	}
	if r.Plain() {
		return withRevalidation(path, os.Stat)
	}
	return reach(r, path, (*os.Root).Stat)
}

// Lstat is like Stat, but doesn't follow a final link.
func (r *Roots) Lstat(path string) (fs.FileInfo, error) {
	if err := r.checkLocal(path); err != nil {
		return nil, err
	}
	if r.Plain() {
		return withRevalidation(path, os.Lstat)
	}
	at, err := findEntry(path, r.find)
	if err != nil {
		return nil, err
	}
	info, err := withRevalidation(path, func(string) (fs.FileInfo, error) { return at.dir.Lstat(at.rel) })
	return info, named(err, path)
}

// ReadDir lists a folder, sorted by name.
func (r *Roots) ReadDir(path string) ([]fs.DirEntry, error) {
	dir, err := r.Open(path)
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	entries, err := dir.ReadDir(-1)
	slices.SortFunc(entries, func(a, b fs.DirEntry) int { return strings.Compare(a.Name(), b.Name()) })
	return entries, named(err, path)
}

// ReadFile reads a small file.
func (r *Roots) ReadFile(path string) ([]byte, error) {
	file, err := r.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	text, err := io.ReadAll(file)
	return text, named(err, path)
}
