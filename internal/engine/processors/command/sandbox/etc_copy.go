package sandbox

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"time"
)

const (
	etcDir = "/etc"
	// workerConfigDir is the usual folder for a worker's configuration and secrets. It is never copied.
	workerConfigDir = "/etc/millrace"
	// etcRefreshInterval is how long a change in /etc may take to reach programs.
	etcRefreshInterval = time.Minute
)

// etcCopy is the folder that programs see as /etc. Programs run under the worker's user ID, so the permissions of the
// real /etc would hide none of the worker's secrets from them, and the worker cannot list all of those secrets. The
// copy therefore contains only what every user may read.
//
// The copy is made when the first program starts. It is then updated in place, with one rename for each changed
// file, so a running program sees either the old content of a file or the new.
type etcCopy struct {
	sourceDir string // /etc, except in tests
	copyDir   string
	// mountPaths are the paths that the operator lets programs read. bubblewrap cannot create a mount point in a
	// read-only folder, so a private entry that leads to one of them gets an empty placeholder.
	mountPaths []string
	// secretPaths are never copied, in case a careless rotation makes one public after the worker has checked them.
	secretPaths []string

	mu          sync.Mutex
	isPopulated bool // the copy has been complete once
}

func (iso *Isolator) newEtcCopy() *etcCopy {
	e := &etcCopy{sourceDir: etcDir, copyDir: filepath.Join(resolvePath(iso.TempDir), "etc")}
	for _, path := range slices.Concat(iso.DataRoots, iso.ReadablePaths, iso.ProgramPaths) {
		e.mountPaths = append(e.mountPaths, absAndResolvedPaths(path)...)
	}
	for _, secret := range iso.Secrets {
		e.secretPaths = append(e.secretPaths, absAndResolvedPaths(secret.Path)...)
	}
	return e
}

// RunEtcRefreshLoop keeps the programs' copy of /etc up to date until ctx ends. Without a copy, it returns at once.
func (iso *Isolator) RunEtcRefreshLoop(ctx context.Context) {
	for iso.Level() == LevelFull {
		select {
		case <-ctx.Done():
			return
		case <-time.After(etcRefreshInterval):
		}
		if err := iso.etc.refreshIfExists(); err != nil {
			iso.Logger.Warn("the sandbox's copy of /etc could not be updated, so programs may see outdated files", "error", err)
		}
	}
}

// ensureExists makes the copy if it doesn't exist yet, or if a cleanup tool has removed the worker's temporary folder.
func (e *etcCopy) ensureExists() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.exists() {
		return nil
	}
	err := e.syncFromSource()
	e.isPopulated = err == nil
	if err != nil {
		return fmt.Errorf("copy /etc for the sandbox: %w", err)
	}
	return nil
}

// refreshIfExists updates the copy if it exists. An entry that cannot be updated keeps its previous content.
func (e *etcCopy) refreshIfExists() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.exists() {
		return nil
	}
	return e.syncFromSource()
}

func (e *etcCopy) exists() bool {
	_, err := os.Lstat(e.copyDir)
	return e.isPopulated && err == nil
}

func (e *etcCopy) syncFromSource() error {
	from, err := os.OpenRoot(e.sourceDir)
	if err != nil {
		return err
	}
	defer from.Close()
	return e.copyFolder(from, ".", true)
}

// isPublicEntry reports whether the entry at a path below /etc belongs in the copy, provided that its folder does.
func isPublicEntry(path string, mode fs.FileMode) bool {
	switch {
	case path == workerConfigDir:
		return false
	case mode.IsDir():
		return mode&0o555 == 0o555 // everyone may list and enter it
	case mode.IsRegular():
		return mode&0o444 == 0o444 // everyone may read it
	}
	return mode.Type() == fs.ModeSymlink
}

// isInEtcCopy reports whether the copy of /etc would contain an absolute path.
func isInEtcCopy(path string) bool { return containsPath(etcDir, path) && isPublicBelow(etcDir, path) }

// isPublicBelow reports whether an absolute path and its parents are public, apart from the folder start and the
// parents of start.
func isPublicBelow(start, path string) bool {
	for ; !containsPath(path, start); path = filepath.Dir(path) {
		if info, err := os.Lstat(path); err != nil || !isPublicEntry(path, info.Mode()) {
			return false
		}
	}
	return true
}

// errOmittedFromCopy means that an entry doesn't belong in the copy.
var errOmittedFromCopy = errors.New("the entry is private or gone")

// copyFolder updates the copy of an open folder, whose name is relative to /etc. If the folder isn't public, its copy
// contains only placeholders. copyFolder continues after an error, so that even on a full disk it removes the files
// that have become private.
func (e *etcCopy) copyFolder(from *os.Root, name string, public bool) (failure error) {
	to := filepath.Join(e.copyDir, name)
	if old, err := os.Lstat(to); err != nil || !old.IsDir() {
		_ = os.Remove(to) // if this fails, so does Mkdir
		if err := os.Mkdir(to, 0o755); err != nil {
			return err
		}
	}

	entries, err := fs.ReadDir(from.FS(), ".")
	if err != nil {
		return omitUnreadable(err)
	}
	kept := map[string]bool{}
	for _, entry := range entries {
		err := e.copyEntry(from, filepath.Join(name, entry.Name()), public)
		kept[entry.Name()] = err != errOmittedFromCopy
		if err != nil && err != errOmittedFromCopy {
			failure = err
		}
	}

	// Remove the copies of entries that have disappeared or become private.
	copies, err := os.ReadDir(to)
	for _, entry := range copies {
		if !kept[entry.Name()] {
			err = errors.Join(err, os.RemoveAll(filepath.Join(to, entry.Name())))
		}
	}
	return errors.Join(failure, err)
}

// copyEntry updates the copy of one entry of the folder from. The name is relative to /etc.
func (e *etcCopy) copyEntry(from *os.Root, name string, inPublicFolder bool) error {
	info, err := from.Lstat(filepath.Base(name))
	if err != nil {
		return omitUnreadable(err)
	}

	path, to := filepath.Join(etcDir, name), filepath.Join(e.copyDir, name)
	public := inPublicFolder && isPublicEntry(path, info.Mode()) && !slices.Contains(e.secretPaths, path)
	leadsToMount := slices.ContainsFunc(e.mountPaths, func(mount string) bool { return containsPath(path, mount) })

	switch {
	case !public && !leadsToMount:
		return errOmittedFromCopy
	case info.IsDir():
		below, err := from.OpenRoot(info.Name() + "/.") // without the dot, this would block on a named pipe
		if err != nil {
			return omitUnreadable(err)
		}
		defer below.Close()
		if opened, err := below.Stat("."); err != nil {
			return omitUnreadable(err)
		} else if !isSameFileAndMode(info, opened) {
			return nil // it has just been replaced, so leave it for the next refresh
		}
		return e.copyFolder(below, name, public)
	case info.Mode().Type() == fs.ModeSymlink:
		// The DNS settings are often a link into /run, which the sandbox hides. No other link is followed, because
		// that could reveal private files.
		if name == "resolv.conf" {
			if err := e.copyLinkTarget(name, to); err != errOmittedFromCopy {
				return err
			}
		}
		return e.copyLink(from, info.Name(), to)
	case public:
		return e.copyFile(from, info, to)
	}

	// The entry is a private file that the operator lets programs read, so it needs an empty placeholder.
	// Keep an existing placeholder, because replacing it would detach the mounts of running programs.
	if old, err := os.Lstat(to); err == nil && old.Mode().IsRegular() {
		return nil
	}
	return e.replaceAtomically(to, func(staged string) error { return os.WriteFile(staged, nil, 0o600) })
}

// isSameFileAndMode reports whether an open file is the one whose permissions were checked.
func isSameFileAndMode(checked, opened fs.FileInfo) bool {
	return os.SameFile(checked, opened) && checked.Mode() == opened.Mode()
}

func (e *etcCopy) copyLink(from *os.Root, name, to string) error {
	target, err := from.Readlink(name)
	if err != nil {
		return omitUnreadable(err)
	}
	if old, _ := os.Readlink(to); old == target {
		return nil
	}
	return e.replaceAtomically(to, func(staged string) error { return os.Symlink(target, staged) })
}

// copyLinkTarget copies the file to which a link in /etc leads. It returns errOmittedFromCopy unless that is a regular
// file that every user can reach and read.
func (e *etcCopy) copyLinkTarget(name, to string) error {
	source := resolvePath(e.sourceDir)
	target, err := filepath.EvalSymlinks(filepath.Join(source, name))
	if err != nil || slices.Contains(e.secretPaths, target) || !isPublicBelow(source, filepath.Dir(target)) {
		return errOmittedFromCopy
	}

	folder, err := os.OpenRoot(filepath.Dir(target))
	if err != nil {
		return omitUnreadable(err)
	}
	defer folder.Close()
	info, err := folder.Lstat(filepath.Base(target))
	if err != nil || !info.Mode().IsRegular() || !isPublicEntry(target, info.Mode()) {
		return errOmittedFromCopy
	}
	return e.copyFile(folder, info, to)
}

// copyFile copies a regular file. Like rsync, it skips the file if its size and modification time are unchanged.
func (e *etcCopy) copyFile(from *os.Root, info fs.FileInfo, to string) error {
	mode := info.Mode().Perm()
	if old, err := os.Lstat(to); err == nil {
		if old.Mode() == mode && old.Size() == info.Size() && old.ModTime().Equal(info.ModTime()) {
			return nil
		}
	}

	file, err := from.OpenFile(info.Name(), os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return omitUnreadable(err)
	}
	defer file.Close()
	if opened, err := file.Stat(); err != nil {
		return err
	} else if !isSameFileAndMode(info, opened) {
		return nil // it has just been replaced, so leave it for the next refresh
	}

	return e.replaceAtomically(to, func(staged string) error {
		out, err := os.OpenFile(staged, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
		if err != nil {
			return err
		}
		_, err = io.Copy(out, file)
		return errors.Join(err, out.Chmod(mode), out.Close(), os.Chtimes(staged, time.Time{}, info.ModTime()))
	})
}

// replaceAtomically calls create to make an entry at a staging path outside the copy, and then renames that entry into
// place.
func (e *etcCopy) replaceAtomically(to string, create func(staged string) error) error {
	if old, err := os.Lstat(to); err == nil && old.IsDir() {
		_ = os.RemoveAll(to) // if this fails, so does the rename
	}

	staged := e.copyDir + ".new"
	err := create(staged)
	if err == nil {
		err = os.Rename(staged, to)
	}
	if err != nil {
		_ = os.Remove(staged)
	}
	return err
}

// omitUnreadable returns errOmittedFromCopy for an entry that has vanished, or that the worker may not read despite its
// mode, for example because of SELinux.
func omitUnreadable(err error) error {
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
		return errOmittedFromCopy
	}
	return err
}
