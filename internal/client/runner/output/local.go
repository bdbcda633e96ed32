package output

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// localFile implements draft for a local output. It writes a temporary file, which is renamed when the result is
// complete.
type localFile struct {
	path      string // as the user typed it
	overwrite bool

	target   string // the final destination: path, with symbolic links resolved
	temp     *os.File
	tempPath string
	unnamed  bool // temp has no name yet (O_TMPFILE); commit links it to tempPath
	unsent   int  // bytes written since the last call of startWriteback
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
	if err := f.createTemp(old); err != nil {
		return nil, fmt.Errorf("can't create a file in the folder %s: %w", filepath.Dir(f.target), cmp.Or(errors.Unwrap(err), err))
	}
	// Make the paths absolute, because continuing an earlier job may change the working directory.
	if workDir, err := os.Getwd(); err == nil && !filepath.IsAbs(f.target) {
		f.target = workDir + "/" + f.target
		f.tempPath = workDir + "/" + f.tempPath
	}
	return f, nil
}

// createTemp creates the temporary file. The parameter old describes the file that the output replaces,
// and is nil for a new file. The temporary file gets the old file's permissions.
func (f *localFile) createTemp(old fs.FileInfo) (err error) {
	resolved, _ := filepath.EvalSymlinks(f.path) // empty for a new file
	f.target = cmp.Or(resolved, f.path)
	folder, _ := filepath.Split(f.target)
	f.tempPath = folder + tempPrefix + rand.Text()
	mode := fs.FileMode(0o666)
	if old != nil {
		mode = old.Mode().Perm()
	}
	f.temp, f.unnamed = createUnnamed(folder+".", mode)
	if !f.unnamed {
		f.temp, err = os.OpenFile(f.tempPath, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
	}
	return err
}

// writebackBytes is how much output accumulates before the kernel is asked to write it to disk. Writing
// while the job runs keeps the final sync short.
const writebackBytes = 8 << 20

// Write appends to the temporary file.
func (f *localFile) Write(p []byte) (n int, err error) {
	f.unsent += len(p)
	if f.unsent >= writebackBytes {
		f.unsent = 0
		startWriteback(f.temp)
	}
	return f.temp.Write(p)
}

// commit syncs the temporary file and moves it into place.
func (f *localFile) commit() (int64, error) {
	info, err := f.temp.Stat()
	if err = errors.Join(err, f.temp.Sync()); err == nil && f.unnamed {
		err = linkUnnamed(f.temp, f.tempPath)
	}
	if err != nil {
		return 0, err
	}
	return info.Size(), f.rename()
}

func (f *localFile) close() {
	f.temp.Close()
	os.Remove(f.tempPath)
}

// rename gives the temporary file its final name. Without --overwrite, rename fails if another file with
// that name has appeared while the job ran.
func (f *localFile) rename() error {
	if !f.overwrite {
		if os.Link(f.tempPath, f.target) == nil {
			return nil
		}
		// The link failed. Either the target exists, or the file system lacks hard links and needs
		// os.Rename.
		if _, err := os.Lstat(f.target); err == nil {
			return errExists(f.path)
		}
	}
	return os.Rename(f.tempPath, f.target)
}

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
