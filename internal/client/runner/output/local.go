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

// localFile implements draft for a local output. It writes a temporary file, which is renamed when the result is
// complete.
type localFile struct {
	path      string // as the user typed it
	overwrite bool

	target string // the final destination: path, with symbolic links resolved
	temp   *durable.Draft
	unsent int // bytes written since the last call of startWriteback
}

func createLocal(path string, overwrite bool) (*localFile, error) {
	f := &localFile{path: path, overwrite: overwrite}
	old, err := os.Stat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
	case err != nil:
		return nil, err
	case !old.Mode().IsRegular():
		return nil, rpc.Errorf(api.Invalid, "%s is not a regular file: give --output a file name, or redirect standard output", path)
	case !overwrite:
		return nil, errExists(f.path)
	}

	mode := fs.FileMode(0o666)
	if old != nil {
		mode = old.Mode().Perm()
	}
	resolved, _ := filepath.EvalSymlinks(path) // empty for a new file
	f.target = cmp.Or(resolved, path)
	folder := filepath.Dir(f.target)
	// Make the path absolute, because continuing an earlier job may change the working directory.
	if workDir, err := os.Getwd(); err == nil && !filepath.IsAbs(f.target) {
		f.target = workDir + "/" + f.target
	}

	f.temp, err = durable.NewDraft(f.target, mode)
	if err != nil {
		return nil, fmt.Errorf("can't create a file in the folder %s: %w", folder, cmp.Or(errors.Unwrap(err), err))
	}
	return f, nil
}

// writebackBytes is how much output accumulates before the kernel is asked to write it to disk. Writing
// while the job runs keeps the final sync short.
const writebackBytes = 8 << 20

// Write appends to the temporary file.
func (f *localFile) Write(p []byte) (n int, err error) {
	f.unsent += len(p)
	if f.unsent >= writebackBytes {
		f.unsent = 0
		startWriteback(f.temp.File)
	}
	return f.temp.Write(p)
}

// commit publishes the temporary file. Without --overwrite, it fails if another file with the same name has appeared
// while the job ran.
func (f *localFile) commit() (int64, error) {
	info, err := f.temp.Stat()
	if err != nil {
		return 0, err
	}

	ifExists := durable.Refuse
	if f.overwrite {
		ifExists = durable.Replace
	}
	err = f.temp.Publish(ifExists)
	if errors.Is(err, fs.ErrExist) && !f.overwrite {
		return 0, errExists(f.path)
	}
	return info.Size(), err
}

func (f *localFile) close() { f.temp.Close() }

// truncate empties the temporary file.
func (f *localFile) truncate() error {
	_, seekErr := f.temp.Seek(0, io.SeekStart)
	return errors.Join(seekErr, f.temp.Truncate(0))
}

// beside returns the path of a file in the target's folder. If name is "", it returns the target.
func (f *localFile) beside(name string) string {
	folder, own := filepath.Split(f.target)
	return folder + cmp.Or(name, own)
}

func (f *localFile) open(name string) (io.ReadCloser, error) { return os.Open(f.beside(name)) }
func (f *localFile) remove(name string)                      { os.Remove(f.beside(name)) }

func (f *localFile) put(name string, content []byte) error {
	other, err := createLocal(f.beside(name), true)
	if err != nil {
		return err
	}
	defer other.close()
	if _, err = other.Write(content); err == nil {
		_, err = other.commit()
	}
	return err
}
