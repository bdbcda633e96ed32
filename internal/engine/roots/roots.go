// Package roots restricts the user files that a worker can access to a set of folders, the data roots. Neither
// `..` nor a symbolic link can escape the roots, even if the link is swapped concurrently. The package doesn't
// decide which files a job reads or writes.
//
// Paths are resolved as the system resolves them, and a link may lead into any root. Some code, such as the SQL
// engine, opens files by path, and gets a path without links. If a link appears between the check and the open,
// only that engine's own allowlist prevents an escape.
//
// A root may also be a folder in a bucket or on a web server. Bucket and WritableBucket access such roots,
// and Check and CheckWritable accept their URLs. All other methods are for local paths.
package roots

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/millrace/millrace/internal/base/location"
)

// Roots is the set of folders that jobs may use. A nil Roots allows every URL and path, including relative
// ones; it is for a process that runs only its own user's jobs.
type Roots struct {
	all     bool // "/" is a writable root
	folders []folder
	remotes []remote
	origin  Origin   // nil except on a host of `run --ssh`
	stores  sync.Map // the set of location.Location values passed to HideStore
}

// folder is one of the roots.
type folder struct {
	given    string // the path that the operator gave, made absolute
	real     string // the path with its symbolic links resolved
	dir      *os.Root
	readOnly bool
}

// readOnlySuffix follows the path of a root that jobs may only read.
const readOnlySuffix = ":ro"

// Outside is the error for a path that the roots don't allow.
type Outside struct {
	// Path is the path as it was given.
	Path string
	// Reason explains the refusal. If it is empty, the path is simply outside the roots.
	Reason string
	// Folders lists the roots.
	Folders []string
}

// Error names the path and the folders.
func (o *Outside) Error() string {
	reason := cmp.Or(o.Reason, "lies outside of the folders that this worker serves")
	if len(o.Folders) == 0 {
		return o.Path + " can't be used: this worker serves no files (start it, or millrace up, with --data-root)"
	}
	return fmt.Sprintf("%s %s (--data-root %s)", o.Path, reason, strings.Join(o.Folders, ", "))
}

// Open opens existing folders as roots. A path may be relative, and ends in ":ro" if the root is
// read-only. A URL may have the parameters of bucket.ParseSettings. With no folders, everything is refused.
func Open(folders []string) (*Roots, error) {
	r := &Roots{}
	var faults []error
	for _, given := range folders {
		if err := r.add(given); err != nil {
			faults = append(faults, fmt.Errorf("data root %s: %w", location.Redacted(given), err))
		}
	}
	if err := r.checkRemotes(); err != nil {
		faults = append(faults, err)
	}
	for _, f := range r.folders {
		// Refuse a read-only root inside a writable one. A job could rename the folders above it, or swap in a
		// link to it.
		if at, _ := r.below(f.real); f.readOnly && !at.readOnly {
			faults = append(faults, readOnlyInside(f.given, at.given))
		} else if err := r.CheckFixed(f.given); err != nil {
			faults = append(faults, fmt.Errorf("the data root %w (--data-root)", err))
		}
	}
	if len(faults) > 0 {
		return nil, errors.Join(append(faults, r.Close())...)
	}
	return r, nil
}

func (r *Roots) add(given string) error {
	if location.IsURL(given) {
		m, err := r.openRemote(given)
		if err == nil {
			r.remotes = append(r.remotes, m)
		}
		return err
	}
	f, err := openFolder(given)
	if err == nil {
		r.folders = append(r.folders, f)
		r.all = r.all || f.real == "/" && !f.readOnly
	}
	return err
}

func readOnlyInside(inner, outer string) error {
	return fmt.Errorf("the read-only data root %s is inside the writable root %s: "+
		"make the outer root read-only, and name the writable folders in it (--data-root)", inner, outer)
}

// CheckFixed refuses a path from the worker's settings if it passes through a writable root. A job could replace
// such a path with a link to any folder. After a restart, the worker would then give jobs access to that folder.
func (r *Roots) CheckFixed(path string) error {
	if r.Plain() {
		return nil
	}
	absolute, err := filepath.Abs(path)
	if err != nil {
		return err
	}
	dir := "/"
	rest := strings.Split(absolute, "/")
	for links := 0; len(rest) > 0 && links <= maxLinks; {
		next := filepath.Join(dir, rest[0])
		rest = rest[1:]
		if at, found := r.below(dir); found && !at.readOnly && next != dir {
			return fmt.Errorf("%s is reached through the writable root %s, where a job could replace it with a link: "+
				"leave it out, or give a path outside that root", path, at.given)
		}
		target, err := os.Readlink(next)
		if err != nil {
			dir = next
			continue
		}
		links++
		if filepath.IsAbs(target) {
			dir = "/"
		}
		rest = append(strings.Split(target, "/"), rest...)
	}
	return nil
}

// CheckUnwritable is like CheckFixed, but also refuses a path whose content a job could change.
func (r *Roots) CheckUnwritable(path string) error { return r.CheckFixed(filepath.Join(path, "*")) }

func openFolder(given string) (folder, error) {
	given, readOnly := strings.CutSuffix(given, readOnlySuffix)
	path, err := filepath.Abs(given)
	if err != nil {
		return folder{}, err
	}
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return folder{}, err
	}
	dir, err := os.OpenRoot(real)
	return folder{path, real, dir, readOnly}, err
}

// Close closes the roots.
func (r *Roots) Close() error {
	if r == nil {
		return nil
	}
	var faults []error
	for _, f := range r.folders {
		faults = append(faults, f.dir.Close())
	}
	return errors.Join(faults...)
}

// Folders returns the local roots as given, made absolute. For nil Roots it returns "/".
func (r *Roots) Folders() []string {
	if r.unconfined() {
		return []string{"/"}
	}
	names := make([]string, len(r.folders))
	for i, f := range r.folders {
		names[i] = f.given
	}
	return names
}

// All returns all roots: the local ones as Folders returns them, and the remote ones as URLs without their
// settings.
func (r *Roots) All() []string {
	names := r.Folders()
	if r != nil {
		for _, m := range r.remotes {
			names = append(names, m.url)
		}
	}
	return names
}

// ReadOnly lists the Folders that jobs may only read.
func (r *Roots) ReadOnly() (names []string) {
	if r == nil {
		return nil
	}
	for _, f := range r.folders {
		if f.readOnly {
			names = append(names, f.given)
		}
	}
	return names
}

// Plain reports whether every local path that passes Check may be opened directly.
func (r *Roots) Plain() bool { return r == nil || r.all }

// Check refuses invalid URLs. Unless r is nil, it also refuses URLs outside the roots, relative paths and
// paths with `..`.
func (r *Roots) Check(path string) error {
	if location.IsURL(path) {
		_, err := r.checkURL(path, false)
		return err
	}
	return r.checkLocal(path)
}

func (r *Roots) checkLocal(path string) error {
	switch {
	case location.IsURL(path):
		return &fs.PathError{Op: "open", Path: location.Redacted(path), Err: errors.New("only a local path works here")}
	case r.unconfined():
		return nil
	case !filepath.IsAbs(path):
		return r.outside(path, "is a relative path: give an absolute one below the folders that this worker serves")
	case slices.Contains(strings.Split(path, "/"), ".."):
		return r.outside(path, "contains `..`: give the path without it")
	}
	return nil
}

// Real returns the path of a file or folder with its links resolved.
func (r *Roots) Real(path string) (string, error) {
	if err := r.checkLocal(path); err != nil {
		return "", err
	}
	if r.Plain() {
		return withRevalidation(path, realPath)
	}
	at, err := r.find(path)
	if err != nil {
		return "", err
	}
	info, err := at.dir.Stat(at.rel)
	if err = cmp.Or(err, checkType(info, path)); err != nil {
		return "", named(err, path)
	}
	return at.path(), nil
}

func realPath(path string) (string, error) {
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return "", err
	}
	info, err := os.Stat(real)
	if err = cmp.Or(err, checkType(info, path)); err != nil {
		return "", err
	}
	return filepath.Abs(real)
}

// place is a path relative to one of the roots.
type place struct {
	*folder
	rel string
}

func (p place) path() string { return filepath.Join(p.real, p.rel) }

// find returns the root that contains a path, and the path relative to that root. It resolves all links in the
// existing part of the path, including a final link. If a link is created in the resolved path later, os.Root
// keeps it from escaping.
func (r *Roots) find(path string) (place, error) {
	if err := r.checkLocal(path); err != nil {
		return place{}, err
	}
	there := filepath.Clean(path)
	rest := ""
	real, err := withRevalidation(there, filepath.EvalSymlinks)
	for missing(err) && there != "/" {
		if info, failed := os.Lstat(there); failed == nil && info.Mode()&fs.ModeSymlink != 0 {
			return place{}, r.outside(path, "passes through a link that leads to nothing, or out of the folders that this worker serves")
		} else if failed != nil { // missing: try the parent; otherwise it was just created: retry it
			there, rest = filepath.Dir(there), filepath.Join(filepath.Base(there), rest)
		}
		real, err = filepath.EvalSymlinks(there)
	}
	if at, ok := r.below(filepath.Join(real, rest)); ok && err == nil {
		return at, nil
	}
	if _, served := r.lexically(path); !served || err == nil {
		return place{}, r.outside(path, "")
	}
	// Detect a loop of links with Stat, because EvalSymlinks doesn't return ELOOP.
	if _, failed := os.Stat(there); errors.Is(failed, syscall.ELOOP) {
		return place{}, r.outside(path, "passes through a link that leads to itself")
	}
	return place{}, named(err, path)
}

// findEntry is like find, but doesn't follow a final link.
func findEntry(path string, find func(string) (place, error)) (place, error) {
	path = filepath.Clean(path)
	at, err := find(filepath.Dir(path))
	if err != nil {
		if out, ok := errors.AsType[*Outside](err); ok {
			out.Path = path
		}
		return place{}, err
	}
	at.rel = filepath.Join(at.rel, filepath.Base(path))
	return at, nil
}

// below finds the root that contains a resolved path. It prefers a writable root.
func (r *Roots) below(real string) (at place, found bool) {
	for i := range r.folders {
		f := &r.folders[i]
		if rel, ok := location.Inside(f.real, real); ok && (!found || at.readOnly) {
			at = place{f, rel}
			found = true
		}
	}
	return at, found
}

// lexically finds the root that contains a path, without resolving links.
func (r *Roots) lexically(path string) (place, bool) {
	path = filepath.Clean(path)
	for i := range r.folders {
		f := &r.folders[i]
		for _, root := range []string{f.given, f.real} {
			if rel, ok := location.Inside(root, path); ok {
				return place{f, rel}, true
			}
		}
	}
	return place{}, false
}

// missing reports whether err means that a path or one of its parents doesn't exist.
func missing(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)
}

func (r *Roots) outside(path, reason string) error {
	return &Outside{Path: location.Redacted(location.WithoutQuery(path)), Reason: reason, Folders: r.All()}
}

func (r *Roots) readOnly(path, root string) error {
	return r.outside(path, "is in the read-only data root "+root+": write to a root without "+readOnlySuffix)
}

// named replaces the path in an error with the path that the caller gave.
func named(err error, path string) error {
	if at, ok := errors.AsType[*fs.PathError](err); ok {
		return &fs.PathError{Op: at.Op, Path: path, Err: at.Err}
	}
	if link, ok := errors.AsType[*os.LinkError](err); ok {
		return &fs.PathError{Op: link.Op, Path: path, Err: link.Err}
	}
	return err
}
