package temp

import (
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
)

// A worker that crashes leaves its temporary folder behind. To tell such orphans from folders that are in use, every
// worker holds an flock on a file in its folder, which the kernel releases when the process dies. A starting worker
// runs an orphanCleaner, which removes each of its user's folders whose lock it can acquire.

// lockFileName is the file that a worker keeps locked in its folder. It is created first and removed
// last.
const lockFileName = "lock"

// folderLock marks a folder as in use. Other workers check the lock file, and the system's cleanup tools
// check the lock on the folder itself.
type folderLock struct{ file, folder *os.File }

func (l folderLock) release() error { return errors.Join(l.file.Close(), l.folder.Close()) }

// lockFolder locks a folder. On file systems that can't lock folders, the lock file is enough.
func lockFolder(dir string) (l folderLock, err error) {
	l.file, err = os.OpenFile(filepath.Join(dir, lockFileName), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return l, err
	}
	if err := tryLock(l.file); err != nil {
		return l, errors.Join(err, l.file.Close())
	}

	l.folder, err = os.Open(dir)
	if err != nil {
		return l, errors.Join(err, l.file.Close())
	}
	if err := tryLock(l.folder); err != nil {
		slog.Debug("a folder can't be locked", "folder", dir, "error", err)
	}
	return l, nil
}

func tryLock(f *os.File) error {
	return syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
}

// orphanCleaner removes the folders of dead workers. A folder's worker is dead if no process holds its lock. The
// cleaner runs in the background, because the folders can be large.
type orphanCleaner struct {
	quit        chan struct{}
	done        chan struct{}
	foundOrphan bool // a dead worker's folder was found; read only after done is closed
}

// RemoveOrphanedFolders removes the folders of dead workers from parent.
func RemoveOrphanedFolders(parent string) { <-startCleaner(parent).done }

func startCleaner(parent string) *orphanCleaner {
	c := &orphanCleaner{quit: make(chan struct{}), done: make(chan struct{})}
	go func() {
		defer close(c.done)
		entries, _ := os.ReadDir(parent)
		for _, entry := range entries {
			if strings.HasPrefix(entry.Name(), folderNamePrefix) {
				c.removeIfOrphaned(filepath.Join(parent, entry.Name()))
			}
		}
	}()
	return c
}

// waitForFreedSpace waits for the cleaner to finish, and reports whether the cleaner may explain a full disk. That is
// the case if it was still running at the time of the call and has found an orphan, or if ctx ends first.
func (c *orphanCleaner) waitForFreedSpace(ctx context.Context) bool {
	select {
	case <-c.done:
		return false
	default:
	}
	select {
	case <-c.done:
		return c.foundOrphan
	case <-ctx.Done():
		return true
	}
}

// stop ends the cleaning, possibly in the middle of a folder.
func (c *orphanCleaner) stop() {
	close(c.quit)
	<-c.done
}

// removeIfOrphaned removes the folder at path if it belongs to this user and no process holds its lock. It works
// through an open handle of the folder, because another user could replace the path with a symbolic link.
func (c *orphanCleaner) removeIfOrphaned(path string) {
	info, err := os.Lstat(path)
	if err != nil {
		return
	}
	dir, err := fileperm.OpenCheckedFolder(path, info)
	if err != nil {
		return
	}
	defer dir.Close()
	if fileperm.CheckOwnedFolder(path, info) != nil {
		return
	}

	lock, err := dir.OpenFile(lockFileName, os.O_RDWR, 0)
	if err != nil {
		return // no lock file: the folder is not a worker's, or is still being created
	}
	defer lock.Close()
	if err := tryLock(lock); err != nil {
		return // the folder's worker is alive
	}

	c.foundOrphan = true
	if err := c.removeFolder(dir); err != nil && !errors.Is(err, fs.ErrNotExist) {
		slog.Warn("the temporary files of a dead worker could not be removed", "folder", path, "error", err)
	}
}

// removeFolder removes a folder. It deletes the lock file last, so that a later cleaner can finish an interrupted
// removal.
func (c *orphanCleaner) removeFolder(dir *os.Root) error {
	entries, err := fs.ReadDir(dir.FS(), ".")
	if err != nil {
		return err
	}

	for _, entry := range entries {
		select {
		case <-c.quit:
			return nil
		default:
		}
		if entry.Name() == lockFileName {
			continue
		}
		if err := sandboxdir.FromRoot(dir).Remove(entry.Name()); err != nil {
			return err
		}
	}

	return errors.Join(dir.Remove(lockFileName), os.Remove(filepath.Clean(dir.Name())))
}
