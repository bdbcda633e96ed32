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

	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
	originpb "github.com/millrace/millrace/internal/gen/originv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// Programs open their files by path, so a host must copy these files from the origin before it runs a program. Copies
// are reference-counted: the first user downloads the file, and the last one removes it. Files that a program creates
// or changes are never sent back. So that they aren't lost, they are moved to a "kept" folder on the host when the job
// ends, and the user is warned.

// fileMirror is a host's folder for copies of the origin's files. A copy's path inside the folder is the file's
// absolute path on the origin. Programs run in the copy of the working directory, so relative paths mean the same
// on both machines.
type fileMirror struct {
	root       string
	keptFolder string // the folder is renamed to this path at the end, if programs have written files in it

	mu                sync.Mutex
	copiesByPath      map[string]*localCopy // the copies in use, by their path on the origin
	hasWarnedOfWrites bool                  // the user has been told that programs write files here
	writeDetector     sandboxdir.WriteDetector
}

// localCopy is the state of a copy that programs use or wait for.
type localCopy struct {
	refCount    int
	fetchMu     sync.Mutex
	networkWait netwait.Meter // measures how long the fetch waits for the network
	// fetchedVersion is the size and modification time of the copy on the host. It is nil until the copy is complete.
	fetchedVersion *originpb.File
}

// Files that programs have written on a host are kept in a folder whose name begins with keptFolderPrefix. A later run
// removes that folder once it is keptFolderDays old.
const keptFolderPrefix, keptFolderDays = "millrace-kept-", 7

func newFileMirror(temp string) fileMirror {
	keptFolder := filepath.Join(filepath.Dir(temp), keptFolderPrefix+strings.ToLower(rand.Text()[:10]))
	return fileMirror{root: filepath.Join(temp, "files"), keptFolder: keptFolder, copiesByPath: map[string]*localCopy{}}
}

// HostPath returns the host's path for an absolute path of the origin.
func (m *fileMirror) HostPath(path string) string { return filepath.Join(m.root, path) }

// FetchPrograms creates the working directory, and copies the programs' files. These copies are never released.
func (c *Client) FetchPrograms(ctx context.Context) error {
	if err := os.MkdirAll(c.HostPath(c.Setup.GetWorkDir()), 0o700); err != nil {
		return err
	}

	fetches, ctx := errgroup.WithContext(ctx)
	fetches.SetLimit(bucket.DefaultConcurrency)
	for _, file := range c.Setup.GetPrograms() {
		fetches.Go(func() error { return c.acquireCopy(ctx, file) })
	}
	return fetches.Wait()
}

// CopyToHost implements dataroots.OriginMachine. If the user wrote a relative path that also leads to the copy, it
// returns that spelling, so that the program sees the same argument as in a local run.
func (c *Client) CopyToHost(ctx context.Context, file bucket.Object, spelling string) (string, func(), error) {
	path := c.HostPath(file.Key)
	if !filepath.IsAbs(spelling) && filepath.Join(c.HostPath(c.Setup.GetWorkDir()), spelling) == path {
		path = spelling
	}
	return path, func() { c.releaseCopy(file.Key) }, c.acquireCopy(ctx, objectToProto(file))
}

// acquireCopy increments the use count of a file's copy, and fetches the file if necessary. The count stays incremented
// even if the fetch fails.
func (c *Client) acquireCopy(ctx context.Context, file *originpb.File) (err error) {
	c.mu.Lock()
	held := cmp.Or(c.copiesByPath[file.GetPath()], &localCopy{})
	c.copiesByPath[file.GetPath()] = held
	held.refCount++
	c.mu.Unlock()

	defer netwait.BeginWaitOnMeter(ctx, &held.networkWait)()
	held.fetchMu.Lock()
	defer held.fetchMu.Unlock()
	if held.fetchedVersion == nil {
		held.fetchedVersion, err = c.downloadFile(netwait.WithMeter(ctx, &held.networkWait), file)
	}
	return err
}

// downloadFile copies a file, preserving its modification time, and returns the version of the copy.
func (c *Client) downloadFile(ctx context.Context, file *originpb.File) (*originpb.File, error) {
	from, err := c.startDownload(ctx, file, 0, file.GetSizeBytes())
	if err != nil {
		return nil, err
	}
	defer from.Close()

	path := c.HostPath(file.GetPath())
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	to, err := os.Create(path)
	if err != nil {
		return nil, err
	}

	_, copyErr := io.Copy(to, from)
	closeErr := to.Close()
	timeErr := os.Chtimes(path, time.Time{}, time.Unix(0, file.GetModifiedUnixNanos()))
	err = cmp.Or(copyErr, closeErr, timeErr)
	if err == nil && from.isExecutable {
		// Wait for any fork in progress. A child that was forked during the copy keeps the file open for writing
		// until its exec, and the file can't be executed until then.
		syscall.ForkLock.RLock()
		err = os.Chmod(path, 0o755)
		syscall.ForkLock.RUnlock()
	}
	if err != nil {
		_ = os.Remove(path) // don't leave a partial copy
		return nil, err
	}
	return statVersion(path), nil
}

// statVersion returns the current version of a file, or nil if the file is missing.
func statVersion(path string) *originpb.File {
	info, err := os.Stat(path)
	if err != nil {
		return nil
	}
	return FileInfoToProto(path, info)
}

// releaseCopy decrements a copy's use count. At zero it removes the copy, unless a program has changed it.
func (m *fileMirror) releaseCopy(path string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	held := m.copiesByPath[path]
	held.refCount--
	if held.refCount > 0 {
		return
	}

	delete(m.copiesByPath, path)
	if sameSizeAndModTime(statVersion(m.HostPath(path)), held.fetchedVersion) {
		// Ignore the error: the whole folder is removed later anyway.
		_ = os.Remove(m.HostPath(path))
	}
}

// findWrittenFile looks for a file that a program has created or changed. It returns the corresponding path on the
// origin, or "" if there is no such file.
func (m *fileMirror) findWrittenFile() string {
	folder, err := sandboxdir.Open(m.root)
	if err != nil {
		return ""
	}
	defer folder.Close()

	// Hidden entries count here, because the working directory itself may be below a hidden folder.
	name := m.writeDetector.FindFile(folder, func(name string) bool {
		return filepath.Base(name) == sandboxdir.PythonCacheDirName || !m.isWrittenByProgram(folder.Path(name))
	})
	if name == "" {
		return ""
	}
	return "/" + name
}

// isWrittenByProgram reports whether a program has made or changed a file. The caller must hold m.mu.
func (m *fileMirror) isWrittenByProgram(path string) bool {
	held := m.copiesByPath[strings.TrimPrefix(path, m.root)]
	return held == nil || held.isModified(path)
}

// isModified reports whether the copy at path has changed since it was fetched. It returns false while the copy
// is incomplete.
func (c *localCopy) isModified(path string) bool {
	if !c.fetchMu.TryLock() {
		return false
	}
	defer c.fetchMu.Unlock()
	return c.fetchedVersion != nil && !sameSizeAndModTime(statVersion(path), c.fetchedVersion)
}

// WarnIfFilesWritten warns the user, once, if programs have written files on this host. The user would otherwise expect
// those files on the origin. Call it after each batch.
func (c *Client) WarnIfFilesWritten(ctx context.Context) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.hasWarnedOfWrites {
		return
	}

	path := c.findWrittenFile()
	c.hasWarnedOfWrites = path != ""
	if c.hasWarnedOfWrites {
		// Rel can't fail, because both paths are absolute.
		name, _ := filepath.Rel(c.Setup.GetWorkDir(), path)
		c.SendNote(ctx, fmt.Sprintf("a program has written %q. Such files don't come back, and stay on that host for %d days, in %s: "+
			"write to {out} instead, with -o FOLDER --output-name PATTERN", name, keptFolderDays, filepath.Join(c.keptFolder, c.Setup.GetWorkDir())))
	}
}

// KeepWrittenFiles moves the files that programs have created or changed out of the temporary folder. It also removes
// the expired files that earlier runs have kept.
func (m *fileMirror) KeepWrittenFiles() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	removeExpiredKeptFolders(filepath.Dir(m.keptFolder))
	m.removeUnmodifiedCopies(m.root)
	if written, _ := os.ReadDir(m.root); len(written) == 0 {
		return nil
	}
	return errors.Join(os.Chtimes(m.root, time.Time{}, time.Now()), os.Rename(m.root, m.keptFolder))
}

// removeUnmodifiedCopies removes everything from a folder except the files that programs have written. Files that it
// can't remove are deleted when the folder expires.
func (m *fileMirror) removeUnmodifiedCopies(folder string) {
	entries, _ := os.ReadDir(folder)
	for _, entry := range entries {
		switch path := filepath.Join(folder, entry.Name()); {
		case entry.IsDir() && entry.Name() == sandboxdir.PythonCacheDirName:
			_ = os.RemoveAll(path)
		case entry.IsDir():
			m.removeUnmodifiedCopies(path)
			_ = os.Remove(path) // succeeds only if the folder is empty
		case !m.isWrittenByProgram(path):
			_ = os.Remove(path)
		}
	}
}

// removeExpiredKeptFolders removes the expired folders that earlier runs have kept in temp. Other users may share temp,
// so it removes only this user's folders.
func removeExpiredKeptFolders(temp string) {
	entries, _ := os.ReadDir(temp)
	for _, entry := range entries {
		if !entry.IsDir() || !strings.HasPrefix(entry.Name(), keptFolderPrefix) {
			continue
		}
		path := filepath.Join(temp, entry.Name())
		info, err := entry.Info()
		isExpired := err == nil && time.Since(info.ModTime()) > keptFolderDays*24*time.Hour
		if isExpired && fileperm.CheckOwner(path, info) == nil {
			_ = os.RemoveAll(path) // if this fails, the next run tries again
		}
	}
}
