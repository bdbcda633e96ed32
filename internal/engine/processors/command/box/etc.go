package box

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
	etc = "/etc"
	// settings is the usual folder for a worker's configuration and secrets. It is never copied.
	settings = "/etc/millrace"
	// refreshEvery is how long a change in /etc may take to reach programs.
	refreshEvery = time.Minute
)

// etcCopy is the folder that programs see as /etc. Programs run under the worker's user ID, so the permissions of the
// real /etc would hide none of the worker's secrets from them, and the worker cannot list all of those secrets. The
// copy therefore contains only what every user may read.
//
// The copy is made when the first program starts. It is then updated in place, with one rename for each changed
// file, so a running program sees either the old content of a file or the new.
type etcCopy struct {
	source string // /etc, except in tests
	path   string
	// mounts are the paths that the operator lets programs read. bubblewrap cannot create a mount point in a read-only
	// folder, so a private entry that leads to one of them gets an empty placeholder.
	mounts []string
	// secrets are never copied, in case a careless rotation makes one public after the worker has checked them.
	secrets []string

	mu   sync.Mutex
	made bool // the copy has been complete once
}

func (b *Box) newEtcCopy() *etcCopy {
	e := &etcCopy{source: etc, path: filepath.Join(resolved(b.Temp), "etc")}
	for _, path := range slices.Concat(b.Roots, b.Read, b.Programs) {
		e.mounts = append(e.mounts, withResolved(path)...)
	}
	for _, secret := range b.Secrets {
		e.secrets = append(e.secrets, withResolved(secret.Path)...)
	}
	return e
}

// RefreshEtc keeps the programs' copy of /etc up to date until ctx ends. Without a sandbox, it returns at once.
func (b *Box) RefreshEtc(ctx context.Context) {
	for b.Sandboxed() {
		select {
		case <-ctx.Done():
			return
		case <-time.After(refreshEvery):
		}
		if err := b.etc.refresh(); err != nil {
			b.Logger.Warn("the sandbox's copy of /etc could not be updated, so programs may see outdated files", "error", err)
		}
	}
}

// ensure makes the copy if it doesn't exist yet, or if a cleanup tool has removed the worker's temporary folder.
func (e *etcCopy) ensure() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.exists() {
		return nil
	}
	err := e.update()
	e.made = err == nil
	if err != nil {
		return fmt.Errorf("copy /etc for the sandbox: %w", err)
	}
	return nil
}

// refresh updates the copy if it exists. An entry that cannot be updated keeps its previous content.
func (e *etcCopy) refresh() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.exists() {
		return nil
	}
	return e.update()
}

func (e *etcCopy) exists() bool {
	_, err := os.Lstat(e.path)
	return e.made && err == nil
}

func (e *etcCopy) update() error {
	from, err := os.OpenRoot(e.source)
	if err != nil {
		return err
	}
	defer from.Close()
	return e.copyFolder(from, ".", true)
}

// isPublic reports whether the entry at a path below /etc belongs in the copy, provided that its folder does.
func isPublic(path string, mode fs.FileMode) bool {
	switch {
	case path == settings:
		return false
	case mode.IsDir():
		return mode&0o555 == 0o555
	case mode.IsRegular():
		return mode&0o444 == 0o444
	}
	return mode.Type() == fs.ModeSymlink
}

// isCopied reports whether the copy of /etc would contain an absolute path.
func isCopied(path string) bool { return inside(etc, path) && isPublicFrom(etc, path) }

// isPublicFrom reports whether an absolute path and its parents are public, apart from the folder start and the
// parents of start.
func isPublicFrom(start, path string) bool {
	for ; !inside(path, start); path = filepath.Dir(path) {
		if info, err := os.Lstat(path); err != nil || !isPublic(path, info.Mode()) {
			return false
		}
	}
	return true
}

// errOmitted means that an entry doesn't belong in the copy.
var errOmitted = errors.New("the entry is private or gone")

// copyFolder updates the copy of an open folder, whose name is relative to /etc. If the folder isn't public, its copy
// contains only placeholders. copyFolder continues after an error, so that even on a full disk it removes the files
// that have become private.
func (e *etcCopy) copyFolder(from *os.Root, name string, public bool) (failure error) {
	to := filepath.Join(e.path, name)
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
		kept[entry.Name()] = err != errOmitted
		if err != nil && err != errOmitted {
			failure = err
		}
	}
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
	path, to := filepath.Join(etc, name), filepath.Join(e.path, name)
	public := inPublicFolder && isPublic(path, info.Mode()) && !slices.Contains(e.secrets, path)
	leadsToMount := slices.ContainsFunc(e.mounts, func(mount string) bool { return inside(path, mount) })
	switch {
	case !public && !leadsToMount:
		return errOmitted
	case info.IsDir():
		below, err := from.OpenRoot(info.Name() + "/.") // without the dot, this would block on a named pipe
		if err != nil {
			return omitUnreadable(err)
		}
		defer below.Close()
		if opened, err := below.Stat("."); err != nil {
			return omitUnreadable(err)
		} else if !isSame(info, opened) {
			return nil // it has just been replaced, so leave it for the next refresh
		}
		return e.copyFolder(below, name, public)
	case info.Mode().Type() == fs.ModeSymlink:
		// The DNS settings are often a link into /run, which the sandbox hides. No other link is followed, because
		// that could reveal private files.
		if name == "resolv.conf" {
			if err := e.copyLinkTarget(name, to); err != errOmitted {
				return err
			}
		}
		return e.copyLink(from, info.Name(), to)
	case public:
		return e.copyFile(from, info, to)
	}
	// Keep an existing placeholder, because replacing it would detach the mounts of running programs.
	if old, err := os.Lstat(to); err == nil && old.Mode().IsRegular() {
		return nil
	}
	return e.replace(to, func(staged string) error { return os.WriteFile(staged, nil, 0o600) })
}

// isSame reports whether an open file is the one whose permissions were checked.
func isSame(checked, opened fs.FileInfo) bool {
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
	return e.replace(to, func(staged string) error { return os.Symlink(target, staged) })
}

// copyLinkTarget copies the file to which a link in /etc leads. It returns errOmitted unless that is a regular file
// that every user can reach and read.
func (e *etcCopy) copyLinkTarget(name, to string) error {
	source := resolved(e.source)
	target, err := filepath.EvalSymlinks(filepath.Join(source, name))
	if err != nil || slices.Contains(e.secrets, target) || !isPublicFrom(source, filepath.Dir(target)) {
		return errOmitted
	}

	folder, err := os.OpenRoot(filepath.Dir(target))
	if err != nil {
		return omitUnreadable(err)
	}
	defer folder.Close()
	info, err := folder.Lstat(filepath.Base(target))
	if err != nil || !info.Mode().IsRegular() || !isPublic(target, info.Mode()) {
		return errOmitted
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
	} else if !isSame(info, opened) {
		return nil // it has just been replaced, so leave it for the next refresh
	}
	return e.replace(to, func(staged string) error {
		out, err := os.OpenFile(staged, os.O_WRONLY|os.O_CREATE|os.O_EXCL, mode)
		if err != nil {
			return err
		}
		_, err = io.Copy(out, file)
		return errors.Join(err, out.Chmod(mode), out.Close(), os.Chtimes(staged, time.Time{}, info.ModTime()))
	})
}

// replace lets the function create make an entry outside the copy, and then renames the entry to the path to.
func (e *etcCopy) replace(to string, create func(staged string) error) error {
	if old, err := os.Lstat(to); err == nil && old.IsDir() {
		_ = os.RemoveAll(to) // if this fails, so does the rename
	}
	staged := e.path + ".new"
	err := create(staged)
	if err == nil {
		err = os.Rename(staged, to)
	}
	if err != nil {
		_ = os.Remove(staged)
	}
	return err
}

// omitUnreadable returns errOmitted for an entry that has vanished, or that the worker may not read despite its mode,
// for example because of SELinux.
func omitUnreadable(err error) error {
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
		return errOmitted
	}
	return err
}
