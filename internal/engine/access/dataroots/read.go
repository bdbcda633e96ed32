package dataroots

import (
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
	if err := r.checkLocalPath(path); err != nil {
		return nil, err
	}
	if r.AllowsAllLocalPaths() {
		return openUnconfined(path, os.O_RDONLY)
	}
	return callInRoot(r, path, func(dir *os.Root, name string) (*os.File, error) {
		return openFileOrDir(dir.OpenFile, name, os.O_RDONLY)
	})
}

// File is a file for reads at offsets. *os.File implements it.
type File interface {
	io.ReaderAt
	io.Closer
	Stat() (os.FileInfo, error)
}

// FileInfo is the fs.FileInfo of a File that is not an *os.File.
type FileInfo struct {
	Path       string
	SizeBytes  int64
	ModifiedAt time.Time
	IsFolder   bool
}

// Name returns the base name.
func (i *FileInfo) Name() string { return filepath.Base(i.Path) }

// Size returns the file's length in bytes.
func (i *FileInfo) Size() int64 { return i.SizeBytes }

// ModTime returns the modification time.
func (i *FileInfo) ModTime() time.Time { return i.ModifiedAt }

// IsDir reports whether the file is a folder.
func (i *FileInfo) IsDir() bool { return i.IsFolder }

// Sys returns nil.
func (i *FileInfo) Sys() any { return nil }

// Mode sets at most the bit fs.ModeDir, because callers need no other bits.
func (i *FileInfo) Mode() fs.FileMode {
	if i.IsFolder {
		return fs.ModeDir
	}
	return 0
}

// OpenReaderAt opens a file for reads at offsets. It is faster than Open for many tiny files.
func (r *Roots) OpenReaderAt(path string) (File, error) {
	if r.AllowsAllLocalPaths() && r.checkLocalPath(path) == nil {
		return withNFSRevalidation(path, openFile)
	}
	return r.Open(path)
}

// OpenForProgram opens a file so that a program can inherit its descriptor. It refuses files in read-only roots,
// because the program could reopen the descriptor for writing through /proc.
func (r *Roots) OpenForProgram(path string) (*os.File, error) {
	return r.openWritable(path, os.O_RDONLY)
}

// openUnconfined is like openFileOrDir, for a path that need not be inside a root.
func openUnconfined(path string, flags int) (*os.File, error) {
	return withNFSRevalidation(path, func(path string) (*os.File, error) { return openFileOrDir(os.OpenFile, path, flags) })
}

// openFileOrDir opens a regular file or a folder. It refuses a named pipe, which would block forever.
func openFileOrDir(openFile func(string, int, fs.FileMode) (*os.File, error), name string, flags int) (*os.File, error) {
	file, err := openFile(name, flags|syscall.O_NONBLOCK, 0o666)
	if err != nil {
		return nil, err
	}

	info, err := file.Stat()
	if err != nil {
		file.Close()
		return nil, err
	}
	if err := checkFileOrDir(info, name); err != nil {
		file.Close()
		return nil, err
	}
	return file, nil
}

// callInRoot finds the root that contains a path, and calls `do` with that root and the relative path. It first tries
// the path as written, which works unless a symbolic link leaves the root. If that fails, it resolves the links
// and tries again, possibly in another root.
func callInRoot[T any](r *Roots, path string, do func(*os.Root, string) (T, error)) (T, error) {
	if at, ok := r.findRootLexically(path); ok {
		if result, err := do(at.dir, at.relativePath); err == nil {
			return result, nil
		}
	}

	at, err := r.resolvePath(path)
	if err != nil {
		var none T
		return none, err
	}
	result, err := do(at.dir, at.relativePath)
	return result, withErrorPath(err, path)
}

// checkFileOrDir returns an error unless info describes a regular file or a folder.
func checkFileOrDir(info fs.FileInfo, name string) error {
	if info == nil || info.Mode().IsRegular() || info.IsDir() {
		return nil
	}
	return &fs.PathError{Op: "open", Path: name, Err: errors.New("it is neither a file nor a folder")}
}

// Stat describes a file or folder. It follows links.
func (r *Roots) Stat(path string) (fs.FileInfo, error) {
	if err := r.checkLocalPath(path); err != nil {
		return nil, err
	}
	if r.AllowsAllLocalPaths() {
		return withNFSRevalidation(path, os.Stat)
	}
	return callInRoot(r, path, (*os.Root).Stat)
}

// Lstat is like Stat, but doesn't follow a final link.
func (r *Roots) Lstat(path string) (fs.FileInfo, error) {
	if err := r.checkLocalPath(path); err != nil {
		return nil, err
	}
	if r.AllowsAllLocalPaths() {
		return withNFSRevalidation(path, os.Lstat)
	}

	at, err := resolveNoFollow(path, r.resolvePath)
	if err != nil {
		return nil, err
	}
	info, err := withNFSRevalidation(path, func(string) (fs.FileInfo, error) { return at.dir.Lstat(at.relativePath) })
	return info, withErrorPath(err, path)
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
	return entries, withErrorPath(err, path)
}

// ReadFile reads a small file.
func (r *Roots) ReadFile(path string) ([]byte, error) {
	file, err := r.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	text, err := io.ReadAll(file)
	return text, withErrorPath(err, path)
}
