package sandboxdir

import (
	"crypto/rand"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// Remove removes an entry and everything below it, however deep, and even if a program has taken permissions away
// there. A missing entry is not an error.
func (f *Folder) Remove(name string) error {
	if unlessMissing(f.root.Remove(name)) == nil {
		return nil
	}
	f.unlock(name)
	below, err := f.root.OpenRoot(name + "/.") // without the dot, this would block on a named pipe
	if err != nil {
		return unlessMissing(err)
	}
	defer below.Close()
	return Of(below).emptyAndRemove(func() error { return f.root.Remove(name) })
}

// Discard removes the folder with its content, and closes it. A nil Folder has nothing to remove. If the removal
// fails, Discard returns the error, and keeps trying in the background.
func (f *Folder) Discard() error {
	if f == nil {
		return nil
	}
	defer f.Close()
	path := f.root.Name()
	_ = os.Chmod(path, 0o700) // by its path, because a locked root can't resolve even "."
	return retryIfFailed(path, f.emptyAndRemove(func() error { return os.Remove(path) }))
}

// Discard opens and discards a lent folder, or a folder of the worker that contains lent folders. The folder may be
// missing, and the path may be empty.
func Discard(path string) error {
	if path == "" {
		return nil
	}
	f, err := Open(path)
	if errors.Is(err, fs.ErrPermission) {
		_ = os.Chmod(path, 0o700)
		f, err = Open(path)
	}
	if err != nil {
		return retryIfFailed(path, unlessMissing(err))
	}
	return f.Discard()
}

// retryAfter is the pause between two attempts to discard a folder.
const retryAfter = 10 * time.Second

// retryIfFailed returns err, and unless that is nil, discards the folder again later. Another job that holds a descriptor
// of the folder can keep locking it, but only until that job ends. The folder is renamed first, because the worker may
// use its name again.
func retryIfFailed(path string, err error) error {
	if err == nil {
		return nil
	}
	const mark = ".discarded-"
	name, _, _ := strings.Cut(filepath.Base(path), mark)
	aside := filepath.Join(filepath.Dir(path), name+mark+rand.Text())
	if before, statErr := os.Lstat(path); statErr == nil && os.Rename(path, aside) == nil {
		time.AfterFunc(retryAfter, func() {
			if now, err := os.Lstat(aside); err == nil && now.IsDir() && os.SameFile(before, now) {
				_ = Discard(aside)
			}
		})
	}
	return err
}

// emptyAndRemove sweeps the folder until removeEmpty succeeds, or until a sweep makes no progress. One sweep may not
// be enough, because a listing can skip entries while the folder changes, and because a rename on a full disk may
// succeed only after other files are gone.
func (f *Folder) emptyAndRemove(removeEmpty func() error) error {
	for {
		s := sweep{folder: f, prefix: rand.Text()}
		s.run()
		err := unlessMissing(removeEmpty())
		if err == nil {
			return nil
		}
		if !s.progressed {
			return errors.Join(s.err, err)
		}
	}
}

// sweep is one attempt to empty a folder. A program can nest folders deeper than any limit on paths, descriptors or
// the stack, so a sweep never descends. Instead, it moves subfolders to the top, where they wait in a queue under
// numbered names. This takes constant memory, and time proportional to the number of entries.
type sweep struct {
	folder     *Folder
	prefix     string // begins the names in the queue; random, so that a program can't have taken them
	head, tail int    // the queue holds the numbers from head up to, but not including, tail
	progressed bool   // an entry was removed or moved
	err        error  // the last failure
}

func (s *sweep) run() {
	s.eachEntry(".", func(name string) {
		if !s.remove(name) {
			s.dissolve(name)
		}
		for ; s.head < s.tail; s.head++ {
			s.dissolve(s.queued(s.head))
		}
	})
}

func (s *sweep) queued(number int) string { return s.prefix + strconv.Itoa(number) }

// dissolve removes a folder at the top, after it has removed its files and moved its subfolders into the queue.
func (s *sweep) dissolve(folder string) {
	s.folder.unlock(folder)
	s.eachEntry(folder, func(name string) {
		if s.remove(name) {
			return
		}
		s.folder.unlock(name) // moving a folder requires permission to write to it
		if err := s.folder.root.Rename(name, s.queued(s.tail)); err != nil {
			s.err = err
			return
		}
		s.tail++
		s.progressed = true
	})
	s.remove(folder)
}

// remove removes a file or an empty folder, and reports whether it succeeded.
func (s *sweep) remove(name string) bool {
	removed := s.folder.root.Remove(name) == nil
	s.progressed = s.progressed || removed
	return removed
}

// namesAtOnce is how many entries of a folder a sweep holds in memory.
const namesAtOnce = 1024

// eachEntry calls visit with each entry of a folder, named relative to the top.
func (s *sweep) eachEntry(folder string, visit func(name string)) {
	file, _, err := s.folder.OpenFile(folder)
	if err != nil {
		s.err = err
		return
	}
	defer file.Close()
	for err == nil {
		var names []string
		names, err = file.Readdirnames(namesAtOnce)
		for _, name := range names {
			visit(filepath.Join(folder, name))
		}
	}
	if err != io.EOF {
		s.err = err
	}
}

// unlock gives the worker all permissions on an entry. It ignores errors, because the removal reports them.
func (f *Folder) unlock(name string) { _ = f.root.Chmod(name, 0o700) }

func unlessMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
