package origin

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/base/private"
	"github.com/millrace/millrace/internal/engine/sandboxdir"
	originpb "github.com/millrace/millrace/internal/gen/originv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// mirror is a host's folder for copies of the origin's files. A copy's path inside the folder is the file's
// absolute path on the origin. Programs run in the copy of the working directory, so relative paths mean the same
// on both machines.
type mirror struct {
	root   string
	keepAs string // the folder is renamed to this path at the end, if programs have written files in it

	mu      sync.Mutex
	copies  map[string]*copied // the copies in use, by their path on the origin
	written bool               // the user has been told that programs write files here
	writes  sandboxdir.WriteDetector
}

// copied is the state of a copy that programs use or wait for.
type copied struct {
	users    int
	fetching sync.Mutex
	link     linkwait.Meter // measures how long the fetch waits for the link
	// version is the size and modification time of the copy on the host. It is nil until the copy is complete.
	version *originpb.File
}

// Files that programs have written on a host are kept in a folder whose name begins with keptPrefix. A later run
// removes that folder once it is keptDays old.
const keptPrefix, keptDays = "millrace-kept-", 7

func newMirror(temp string) mirror {
	keepAs := filepath.Join(filepath.Dir(temp), keptPrefix+strings.ToLower(rand.Text()[:10]))
	return mirror{root: filepath.Join(temp, "files"), keepAs: keepAs, copies: map[string]*copied{}}
}

// Path returns the host's path for an absolute path of the origin.
func (m *mirror) Path(path string) string { return filepath.Join(m.root, path) }

// FetchPrograms creates the working directory, and copies the programs' files. These copies are never released.
func (c *Client) FetchPrograms(ctx context.Context) error {
	if err := os.MkdirAll(c.Path(c.Setup.GetWorkDir()), 0o700); err != nil {
		return err
	}
	fetches, ctx := errgroup.WithContext(ctx)
	fetches.SetLimit(bucket.Requests)
	for _, file := range c.Setup.GetPrograms() {
		fetches.Go(func() error { return c.hold(ctx, file) })
	}
	return fetches.Wait()
}

// Borrow implements roots.Origin.
func (c *Client) Borrow(ctx context.Context, file bucket.Object, spelling string) (string, func(), error) {
	path := c.Path(file.Key)
	if !filepath.IsAbs(spelling) && filepath.Join(c.Path(c.Setup.GetWorkDir()), spelling) == path {
		path = spelling
	}
	return path, func() { c.release(file.Key) }, c.hold(ctx, fileOf(file))
}

// hold increments the use count of a file's copy, and fetches the file if necessary. The count stays incremented
// even if the fetch fails.
func (c *Client) hold(ctx context.Context, file *originpb.File) (err error) {
	c.mu.Lock()
	held := cmp.Or(c.copies[file.GetPath()], &copied{})
	c.copies[file.GetPath()] = held
	held.users++
	c.mu.Unlock()
	defer linkwait.For(ctx, &held.link)()
	held.fetching.Lock()
	defer held.fetching.Unlock()
	if held.version == nil {
		held.version, err = c.fetch(linkwait.With(ctx, &held.link), file)
	}
	return err
}

// fetch copies a file, preserving its modification time, and returns the version of the copy.
func (c *Client) fetch(ctx context.Context, file *originpb.File) (*originpb.File, error) {
	from, err := c.read(ctx, file, 0, file.GetSizeBytes())
	if err != nil {
		return nil, err
	}
	defer from.Close()
	path := c.Path(file.GetPath())
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	to, err := os.Create(path)
	if err != nil {
		return nil, err
	}
	_, err = io.Copy(to, from)
	if err = cmp.Or(err, to.Close(), os.Chtimes(path, time.Time{}, time.Unix(0, file.GetModifiedUnixNanos()))); err == nil &&
		from.executable {
		// Wait for any fork in progress. A child that was forked during the copy keeps the file open for writing
		// until its exec, and the file can't be executed until then.
		syscall.ForkLock.RLock()
		err = os.Chmod(path, 0o755)
		syscall.ForkLock.RUnlock()
	}
	if err != nil {
		return nil, cmp.Or(err, os.Remove(path))
	}
	return versionOf(path), nil
}

// versionOf returns the current version of a file, or nil if the file is missing.
func versionOf(path string) *originpb.File {
	info, err := os.Stat(path)
	if err != nil {
		return nil
	}
	return Describe(path, info)
}

// release decrements a copy's use count. At zero it removes the copy, unless a program has changed it.
func (m *mirror) release(path string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	held := m.copies[path]
	held.users--
	if held.users > 0 {
		return
	}
	delete(m.copies, path)
	if sameVersion(versionOf(m.Path(path)), held.version) {
		// Ignore the error: the whole folder is removed later anyway.
		_ = os.Remove(m.Path(path))
	}
}

// findWritten looks for a file that a program has created or changed. It returns the corresponding path on the
// origin, or "" if there is no such file.
func (m *mirror) findWritten() string {
	folder, err := sandboxdir.Open(m.root)
	if err != nil {
		return ""
	}
	defer folder.Close()
	// Hidden entries count here, because the working directory itself may be below a hidden folder.
	name := m.writes.FindFile(folder, func(name string) bool {
		return filepath.Base(name) == sandboxdir.PythonCache || !m.isWritten(folder.Path(name))
	})
	if name == "" {
		return ""
	}
	return "/" + name
}

// isWritten reports whether a program has made or changed a file.
func (m *mirror) isWritten(path string) bool {
	held := m.copies[strings.TrimPrefix(path, m.root)]
	return held == nil || held.differsFrom(path)
}

// differsFrom reports whether the copy at path has changed since it was fetched. It returns false while the copy
// is incomplete.
func (c *copied) differsFrom(path string) bool {
	if !c.fetching.TryLock() {
		return false
	}
	defer c.fetching.Unlock()
	return c.version != nil && !sameVersion(versionOf(path), c.version)
}

// CheckWritten warns the user, once, if programs have written files on this host. The user would otherwise expect
// those files on the origin. Call it after each batch.
func (c *Client) CheckWritten(ctx context.Context) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.written {
		return
	}
	path := c.findWritten()
	c.written = path != ""
	if c.written {
		// Rel can't fail, because both paths are absolute.
		name, _ := filepath.Rel(c.Setup.GetWorkDir(), path)
		c.Note(ctx, fmt.Sprintf("a program has written %q. Such files don't come back, and stay on that host for %d days, in %s: "+
			"write to {out} instead, with -o FOLDER --output-name PATTERN", name, keptDays, filepath.Join(c.keepAs, c.Setup.GetWorkDir())))
	}
}

// KeepWritten moves the files that programs have created or changed out of the temporary folder. It also removes
// the expired files that earlier runs have kept.
func (m *mirror) KeepWritten() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	removeOldKept(filepath.Dir(m.keepAs))
	m.removeCopies(m.root)
	if written, _ := os.ReadDir(m.root); len(written) == 0 {
		return nil
	}
	return errors.Join(os.Chtimes(m.root, time.Time{}, time.Now()), os.Rename(m.root, m.keepAs))
}

// removeCopies removes everything from a folder except the files that programs have written. Files that it can't
// remove are deleted when the folder expires.
func (m *mirror) removeCopies(folder string) {
	entries, _ := os.ReadDir(folder)
	for _, entry := range entries {
		switch path := filepath.Join(folder, entry.Name()); {
		case entry.IsDir() && entry.Name() == sandboxdir.PythonCache:
			_ = os.RemoveAll(path)
		case entry.IsDir():
			m.removeCopies(path)
			_ = os.Remove(path) // succeeds only if the folder is empty
		case !m.isWritten(path):
			_ = os.Remove(path)
		}
	}
}

// removeOldKept removes the expired folders that earlier runs have kept in temp. Other users may share temp, so it
// removes only this user's folders.
func removeOldKept(temp string) {
	entries, _ := os.ReadDir(temp)
	for _, entry := range entries {
		if !entry.IsDir() || !strings.HasPrefix(entry.Name(), keptPrefix) {
			continue
		}
		path := filepath.Join(temp, entry.Name())
		if info, err := entry.Info(); err == nil && time.Since(info.ModTime()) > keptDays*24*time.Hour &&
			private.CheckOwner(path, info) == nil {
			_ = os.RemoveAll(path) // if this fails, the next run tries again
		}
	}
}
