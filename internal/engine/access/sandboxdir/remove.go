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

// This file removes folders whose content an untrusted program controls. os.RemoveAll is not enough, because the
// program can revoke permissions, nest folders to any depth, and keep changing the folder through a descriptor that it
// has passed to another job. Removal therefore restores permissions as it goes, flattens the tree instead of descending
// into it (see removalPass), and is retried in the background if it fails.

// Remove removes an entry and everything below it, however deep, and even if a program has taken permissions away
// there. A missing entry is not an error.
func (f *Folder) Remove(name string) error {
	if ignoreNotExist(f.root.Remove(name)) == nil {
		return nil
	}

	f.restorePermissions(name)
	subfolder, err := f.root.OpenRoot(name + "/.") // without the dot, this would block on a named pipe
	if err != nil {
		return ignoreNotExist(err)
	}
	defer subfolder.Close()
	return FromRoot(subfolder).emptyAndRemove(func() error { return f.root.Remove(name) })
}

// Discard removes the folder with its content, and closes it. A nil Folder has nothing to remove. If the removal
// fails, Discard returns the error, and keeps trying in the background.
func (f *Folder) Discard() error {
	if f == nil {
		return nil
	}
	defer f.Close()

	path := f.root.Name()
	_ = os.Chmod(path, 0o700) // by its path, because a root without permissions can't resolve even "."
	return retryDiscardOnError(path, f.emptyAndRemove(func() error { return os.Remove(path) }))
}

// Discard opens and discards a folder that was lent to a program, or a folder of the worker that contains such folders.
// It does nothing if the path is empty or the folder is missing.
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
		return retryDiscardOnError(path, ignoreNotExist(err))
	}
	return f.Discard()
}

// discardRetryDelay is the pause between two attempts to discard a folder.
const discardRetryDelay = 10 * time.Second

// retryDiscardOnError returns err, and unless err is nil, schedules another attempt to discard the folder. Another job
// that holds a descriptor of the folder can keep revoking its permissions, but only until that job ends. The folder is
// renamed first, because the worker may reuse its name.
func retryDiscardOnError(path string, err error) error {
	if err == nil {
		return nil
	}

	const mark = ".discarded-"
	name, _, _ := strings.Cut(filepath.Base(path), mark) // don't let the name grow with each retry
	aside := filepath.Join(filepath.Dir(path), name+mark+rand.Text())
	before, statErr := os.Lstat(path)
	if statErr != nil {
		return err
	}
	if renameErr := os.Rename(path, aside); renameErr != nil {
		return err
	}

	time.AfterFunc(discardRetryDelay, func() {
		if now, err := os.Lstat(aside); err == nil && now.IsDir() && os.SameFile(before, now) {
			_ = Discard(aside)
		}
	})
	return err
}

// emptyAndRemove runs removal passes until removeEmpty succeeds, or until a pass makes no progress. One pass may not be
// enough, because a listing can skip entries while the folder changes, and because a rename on a full disk may succeed
// only after other files are gone.
func (f *Folder) emptyAndRemove(removeEmpty func() error) error {
	for {
		pass := removalPass{folder: f, queueNamePrefix: rand.Text()}
		pass.run()
		err := ignoreNotExist(removeEmpty())
		if err == nil {
			return nil
		}
		if !pass.madeProgress {
			return errors.Join(pass.lastErr, err)
		}
	}
}

// removalPass is one attempt to empty a folder. A program can nest folders deeper than any limit on paths, descriptors
// or the stack, so a pass never descends. Instead, it moves subfolders to the top, where they wait in a queue under
// numbered names. This takes constant memory, and time proportional to the number of entries.
type removalPass struct {
	folder               *Folder
	queueNamePrefix      string // begins the names in the queue; random, so that a program can't have taken them
	queueHead, queueTail int    // the queue holds the folders numbered [queueHead, queueTail)
	madeProgress         bool   // an entry was removed or moved
	lastErr              error
}

// run removes each top-level entry, and drains the queue before it moves on to the next entry.
func (p *removalPass) run() {
	p.forEachEntry(".", func(name string) {
		if !p.tryRemove(name) {
			p.flattenAndRemove(name)
		}
		for ; p.queueHead < p.queueTail; p.queueHead++ {
			p.flattenAndRemove(p.queuedFolderName(p.queueHead))
		}
	})
}

func (p *removalPass) queuedFolderName(number int) string {
	return p.queueNamePrefix + strconv.Itoa(number)
}

// flattenAndRemove removes a folder at the top, after it has removed its files and moved its subfolders into the queue.
func (p *removalPass) flattenAndRemove(folder string) {
	p.folder.restorePermissions(folder)
	p.forEachEntry(folder, func(name string) {
		if p.tryRemove(name) {
			return
		}
		p.folder.restorePermissions(name) // moving a folder requires permission to write to it
		if err := p.folder.root.Rename(name, p.queuedFolderName(p.queueTail)); err != nil {
			p.lastErr = err
			return
		}
		p.queueTail++
		p.madeProgress = true
	})
	p.tryRemove(folder)
}

// tryRemove removes a file or an empty folder, and reports whether it succeeded.
func (p *removalPass) tryRemove(name string) bool {
	removed := p.folder.root.Remove(name) == nil
	p.madeProgress = p.madeProgress || removed
	return removed
}

// readDirBatchSize is how many entries of a folder a pass holds in memory.
const readDirBatchSize = 1024

// forEachEntry calls visit with each entry of a folder, named relative to the top.
func (p *removalPass) forEachEntry(folder string, visit func(name string)) {
	file, _, err := p.folder.OpenFile(folder)
	if err != nil {
		p.lastErr = err
		return
	}
	defer file.Close()

	for err == nil {
		var names []string
		names, err = file.Readdirnames(readDirBatchSize)
		for _, name := range names {
			visit(filepath.Join(folder, name))
		}
	}
	if err != io.EOF {
		p.lastErr = err
	}
}

// restorePermissions gives the worker all permissions on an entry. It ignores errors, because the removal reports them.
func (f *Folder) restorePermissions(name string) { _ = f.root.Chmod(name, 0o700) }

func ignoreNotExist(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
