package temp

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// lockName is the file in every folder that its worker holds locked. It is made
// first and removed last.
const lockName = "lock"

// lock says that a folder is in use: to other workers by a file in it, to programs
// that clean up temporary folders by the folder itself.
type lock struct{ file, folder *os.File }

func (l lock) release() error { return errors.Join(l.file.Close(), l.folder.Close()) }

// takeLock locks a folder. Some file systems have no locks on folders, which is
// no harm.
func takeLock(dir string) (l lock, err error) {
	if l.file, err = os.OpenFile(filepath.Join(dir, lockName), os.O_CREATE|os.O_RDWR, 0o600); err != nil {
		return l, err
	}
	if err = tryLock(l.file); err == nil {
		l.folder, err = os.Open(dir)
	}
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

// cleaner removes the folders of workers that are gone: those with a lock that
// nobody holds. They can be large, so it is done beside everything else.
type cleaner struct {
	quit    chan struct{}
	done    chan struct{}
	removed bool // something was; to be read once done is closed
}

func startCleaner(parent string) *cleaner {
	c := &cleaner{quit: make(chan struct{}), done: make(chan struct{})}
	go func() {
		defer close(c.done)
		entries, _ := os.ReadDir(parent)
		for _, entry := range entries {
			if strings.HasPrefix(entry.Name(), prefix) {
				c.consider(filepath.Join(parent, entry.Name()))
			}
		}
	}()
	return c
}

// wait waits until the cleaning is over, and says whether that was still to come
// and has removed anything. It is cut short, and says yes, when ctx ends.
func (c *cleaner) wait(ctx context.Context) bool {
	select {
	case <-c.done:
		return false
	default:
	}
	select {
	case <-c.done:
		return c.removed
	case <-ctx.Done():
		return true
	}
}

// stop ends the cleaning, in the middle of a folder if need be.
func (c *cleaner) stop() {
	close(c.quit)
	<-c.done
}

func (c *cleaner) consider(dir string) {
	lock, err := os.OpenFile(filepath.Join(dir, lockName), os.O_RDWR, 0)
	if err != nil {
		return // not ours, or just being made
	}
	defer lock.Close()
	if tryLock(lock) != nil {
		return
	}
	c.removed = true
	if err := c.remove(dir); err != nil {
		slog.Warn("the temporary files of a dead worker could not be removed", "folder", dir, "error", err)
	}
}

// remove removes a folder, its lock last: what is left of one is found again.
func (c *cleaner) remove(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		select {
		case <-c.quit:
			return nil
		default:
		}
		if entry.Name() == lockName {
			continue
		}
		if err := os.RemoveAll(filepath.Join(dir, entry.Name())); err != nil {
			return err
		}
	}
	return os.RemoveAll(dir)
}
