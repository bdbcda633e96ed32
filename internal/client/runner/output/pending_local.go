package output

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// pendingLocalFile implements pendingOutput for a local output. It writes a temporary file, which is renamed when the
// result is complete.
type pendingLocalFile struct {
	path      string // as the user typed it
	overwrite bool

	resolvedPath        string // the final destination: path, with symbolic links resolved
	tempFile            *durable.PendingFile
	bytesSinceWriteback int // bytes written since the last call of startWriteback
}

func createPendingLocalFile(path string, overwrite bool) (*pendingLocalFile, error) {
	f := &pendingLocalFile{path: path, overwrite: overwrite}
	old, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return nil, err
	case !old.Mode().IsRegular():
		return nil, rpc.Errorf(api.Invalid, "%s is not a regular file: give --output a file name, or redirect standard output", path)
	case !overwrite:
		return nil, outputExistsError(f.path)
	}

	mode := fs.FileMode(0o666)
	if old != nil {
		mode = old.Mode().Perm()
	}
	resolved, _ := filepath.EvalSymlinks(path) // empty for a new file
	f.resolvedPath = cmp.Or(resolved, path)
	folder := filepath.Dir(f.resolvedPath)
	// Make the path absolute, because continuing an earlier job may change the working directory.
	if workDir, err := os.Getwd(); err == nil && !filepath.IsAbs(f.resolvedPath) {
		f.resolvedPath = workDir + "/" + f.resolvedPath
	}

	f.tempFile, err = durable.NewPendingFile(f.resolvedPath, mode)
	if err != nil {
		return nil, fmt.Errorf("can't create a file in the folder %s: %w", folder, cmp.Or(errors.Unwrap(err), err))
	}
	return f, nil
}

// writebackIntervalBytes is how much output accumulates before the kernel is asked to write it to disk. Writing
// while the job runs keeps the final sync short.
const writebackIntervalBytes = 8 << 20

// Write appends to the temporary file.
func (f *pendingLocalFile) Write(p []byte) (n int, err error) {
	f.bytesSinceWriteback += len(p)
	if f.bytesSinceWriteback >= writebackIntervalBytes {
		f.bytesSinceWriteback = 0
		startWriteback(f.tempFile.File)
	}
	return f.tempFile.Write(p)
}

// commit publishes the temporary file. Without --overwrite, it fails if another file with the same name has appeared
// while the job ran.
func (f *pendingLocalFile) commit() (int64, error) {
	info, err := f.tempFile.Stat()
	if err != nil {
		return 0, err
	}

	ifExists := durable.FailIfExists
	if f.overwrite {
		ifExists = durable.ReplaceIfExists
	}
	err = f.tempFile.Publish(ifExists)
	if errors.Is(err, fs.ErrExist) && !f.overwrite {
		return 0, outputExistsError(f.path)
	}
	return info.Size(), err
}

func (f *pendingLocalFile) close() { f.tempFile.Close() }

// truncate empties the temporary file.
func (f *pendingLocalFile) truncate() error {
	_, seekErr := f.tempFile.Seek(0, io.SeekStart)
	return errors.Join(seekErr, f.tempFile.Truncate(0))
}

// siblingPath returns the path of a file in the output's folder. If name is "", it returns the output's path.
func (f *pendingLocalFile) siblingPath(name string) string {
	folder, outputName := filepath.Split(f.resolvedPath)
	return folder + cmp.Or(name, outputName)
}

func (f *pendingLocalFile) openSibling(name string) (io.ReadCloser, error) {
	return os.Open(f.siblingPath(name))
}

func (f *pendingLocalFile) removeSibling(name string) { os.Remove(f.siblingPath(name)) }

func (f *pendingLocalFile) writeSibling(name string, content []byte) error {
	other, err := createPendingLocalFile(f.siblingPath(name), true)
	if err != nil {
		return err
	}
	defer other.close()

	if _, err := other.Write(content); err != nil {
		return err
	}
	_, err = other.commit()
	return err
}
