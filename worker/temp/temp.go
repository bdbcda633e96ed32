// Package temp gives a worker a folder for what its batches can't keep in memory,
// and removes what crashed workers left in theirs. How much may lie there is bound
// by those who write it.
package temp

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"unicode/utf8"
)

// prefix begins the name of every worker's folder, and says which ones may be
// cleaned up after a crash.
const prefix = "millrace-worker-"

// Folder is one worker's. It is safe for use by several goroutines.
type Folder struct {
	path  string
	clean *cleaner

	mu   sync.Mutex
	lock lock
	made int // how often it was made
}

// Open makes a new folder under parent, which is made when absent. Those that
// crashed workers left there are removed meanwhile.
func Open(parent string) (*Folder, error) {
	if !utf8.ValidString(parent) {
		return nil, fmt.Errorf("the folder for temporary files, %q, has a name that is not UTF-8: choose another", parent)
	}
	if err := os.MkdirAll(parent, 0o700); err != nil {
		return nil, fmt.Errorf("make the folder for temporary files: %w", err)
	}
	clean := startCleaner(parent)
	path, lock, err := makeFolder(parent, "")
	if IsFull(err) { // of what is being removed, perhaps
		<-clean.done
		path, lock, err = makeFolder(parent, "")
	}
	if err != nil {
		clean.stop()
		return nil, fmt.Errorf("make a folder for temporary files in %s: %w", parent, err)
	}
	return &Folder{path: path, clean: clean, lock: lock, made: 1}, nil
}

// Path is where the folder is.
func (f *Folder) Path() string { return f.path }

// maxCounted is how many files Bytes looks at.
const maxCounted = 100_000

// Bytes is how much lies in the folder: in its first files, if there are very many.
func (f *Folder) Bytes() (sum int64) {
	counted := 0
	filepath.WalkDir(f.path, func(_ string, entry fs.DirEntry, err error) error { //nolint:errcheck // files go while they are counted
		if err != nil || entry.IsDir() {
			return nil
		}
		if info, err := entry.Info(); err == nil {
			sum += info.Size()
		}
		if counted++; counted == maxCounted {
			return fs.SkipAll
		}
		return nil
	})
	return sum
}

// Close removes the folder and all it holds. What crashed workers left, and is still
// there, stays.
func (f *Folder) Close() error {
	f.clean.stop()
	f.mu.Lock()
	defer f.mu.Unlock()
	return errors.Join(os.RemoveAll(f.path), f.lock.release())
}

// IsFull says whether an error is that a disk is full, or its user's part of it.
func IsFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// Full reports whether the folder's file system has no free block or no free inode.
func (f *Folder) Full() bool {
	var s syscall.Statfs_t
	return syscall.Statfs(f.path, &s) == nil && (s.Blocks > 0 && s.Bavail == 0 || s.Files > 0 && s.Ffree == 0)
}

// Made is how often the folder was made, which Excuse wants to know.
func (f *Folder) Made() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.made
}

// Excuse says why an attempt is not to blame for its error, if it is not: since the
// folder was made for the nth time somebody removed it, and it is made again then; or
// the disk is full of what dead workers left, which is removed then, or ctx has
// ended. The error is of making the folder.
func (f *Folder) Excuse(ctx context.Context, err error, n int) (string, error) {
	switch mended, fault := f.mend(n); {
	case fault != nil:
		return "", fmt.Errorf("the folder for temporary files was removed, and can't be made again: %w", fault)
	case mended:
		return "the folder for temporary files was removed", nil
	case IsFull(err) && f.clean.wait(ctx):
		return "the temporary files of dead workers had to be removed first", nil
	}
	return "", nil
}

// mend makes the folder anew if somebody removed it since it was made for the nth
// time, as those do who tidy up.
func (f *Folder) mend(n int) (bool, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.made != n {
		return true, nil // another one has found it
	}
	if _, err := os.Lstat(f.path); !errors.Is(err, os.ErrNotExist) {
		return false, nil
	}
	parent := filepath.Dir(f.path)
	if err := os.MkdirAll(parent, 0o700); err != nil {
		return false, err
	}
	_, held, err := makeFolder(parent, f.path)
	if err != nil {
		return false, err
	}
	slog.Warn("the folder for temporary files was removed; recreating it", "folder", f.path)
	f.lock.release() //nolint:errcheck // of files that are gone
	f.lock = held
	f.made++
	return true, nil
}

// makeFolder makes a folder and locks it: path, or a new one under parent when that
// is empty. It gets its name only then: others that clean up at the same time would
// take it for one that was left.
func makeFolder(parent, path string) (string, lock, error) {
	made, err := os.MkdirTemp(parent, "new-"+prefix)
	if err != nil {
		return "", lock{}, err
	}
	if path == "" {
		path = filepath.Join(parent, strings.TrimPrefix(filepath.Base(made), "new-"))
	}
	held, err := takeLock(made)
	if err != nil {
		return "", lock{}, errors.Join(err, os.RemoveAll(made))
	}
	if err := os.Rename(made, path); err != nil {
		return "", lock{}, errors.Join(err, held.release(), os.RemoveAll(made))
	}
	return path, held, nil
}
