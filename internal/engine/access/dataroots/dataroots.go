// Package dataroots restricts the user files that a worker can access to a set of folders, the data roots. Neither
// `..` nor a symbolic link can escape the roots, even if the link is swapped concurrently. The package doesn't
// decide which files a job reads or writes.
//
// Paths are resolved as the system resolves them, and a link may lead into any root. Some code, such as the SQL
// engine, opens files by path, and gets a path without links. If a link appears between the check and the open,
// only that engine's own allowlist prevents an escape.
//
// A root may also be a folder in a bucket or on a web server. Bucket and WritableBucket access such roots,
// and CheckPath and CheckWritable accept their URLs. All other methods are for local paths.
package dataroots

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
	allowsAllLocalPaths bool // "/" is a writable root
	localRoots          []localRoot
	remoteRoots         []remoteRoot
	origin              OriginMachine // nil except on a host of `run --ssh`
	deniedStores        sync.Map      // the set of location.Location values passed to DenyStoreAccess
}

// localRoot is a root on the worker's file system. All access to it goes through dir, which prevents escapes.
type localRoot struct {
	configuredPath string // the path that the operator gave, made absolute
	resolvedPath   string // the path with its symbolic links resolved
	dir            *os.Root
	isReadOnly     bool
	identity       string // see Identities
}

// readOnlySuffix follows the path of a root that jobs may only read.
const readOnlySuffix = ":ro"

// DeniedPathError is the error for a path that the roots don't allow.
type DeniedPathError struct {
	// Path is the path as it was given.
	Path string
	// Reason explains the refusal. If it is empty, the path is simply outside the roots.
	Reason string
	// AllowedRoots lists the roots.
	AllowedRoots []string
}

// Error names the path and the folders.
func (e *DeniedPathError) Error() string {
	reason := cmp.Or(e.Reason, "lies outside of the folders that this worker serves")
	if len(e.AllowedRoots) == 0 {
		return e.Path + " can't be used: this worker serves no files (start it, or millrace up, with --data-root)"
	}
	return fmt.Sprintf("%s %s (--data-root %s)", e.Path, reason, strings.Join(e.AllowedRoots, ", "))
}

// Open opens existing folders as roots. A path may be relative, and ends in ":ro" if the root is
// read-only. A URL may have the parameters of bucket.ParseSettings. With no folders, everything is refused.
func Open(folders []string) (*Roots, error) {
	r := &Roots{}
	var errs []error
	for _, spec := range folders {
		if err := r.addRoot(spec); err != nil {
			errs = append(errs, fmt.Errorf("data root %s: %w", location.Redacted(spec), err))
		}
	}

	if err := r.checkRemoteNesting(); err != nil {
		errs = append(errs, err)
	}
	for _, root := range r.localRoots {
		// Refuse a read-only root inside a writable one. A job could rename the folders above it, or swap in a
		// link to it.
		if outer, _ := r.findRootOfRealPath(root.resolvedPath); root.isReadOnly && !outer.isReadOnly {
			errs = append(errs, nestedReadOnlyRootError(root.configuredPath, outer.configuredPath))
		} else if err := r.CheckNotReplaceableByJobs(root.configuredPath); err != nil {
			errs = append(errs, fmt.Errorf("the data root %w (--data-root)", err))
		}
	}

	if len(errs) > 0 {
		return nil, errors.Join(append(errs, r.Close())...)
	}
	return r, nil
}

func (r *Roots) addRoot(spec string) error {
	if location.IsURL(spec) {
		remote, err := r.openRemoteRoot(spec)
		if err != nil {
			return err
		}
		r.remoteRoots = append(r.remoteRoots, remote)
		return nil
	}

	local, err := openLocalRoot(spec)
	if err != nil {
		return err
	}
	r.localRoots = append(r.localRoots, local)
	if local.resolvedPath == "/" && !local.isReadOnly {
		r.allowsAllLocalPaths = true
	}
	return nil
}

func nestedReadOnlyRootError(inner, outer string) error {
	return fmt.Errorf("the read-only data root %s is inside the writable root %s: "+
		"make the outer root read-only, and name the writable folders in it (--data-root)", inner, outer)
}

// CheckNotReplaceableByJobs refuses a path from the worker's settings if it passes through a writable root. A job could
// replace such a path with a link to any folder. After a restart, the worker would then give jobs access to that
// folder.
func (r *Roots) CheckNotReplaceableByJobs(path string) error {
	if r.AllowsAllLocalPaths() {
		return nil
	}
	absolute, err := filepath.Abs(path)
	if err != nil {
		return err
	}

	// Resolve the path one element at a time, as the kernel does, and check each folder in which a name is looked up.
	// Checking only the result would miss a link inside a writable root that currently points outside it.
	dir := "/"
	rest := strings.Split(absolute, "/")
	for links := 0; len(rest) > 0 && links <= maxSymlinks; {
		next := filepath.Join(dir, rest[0])
		rest = rest[1:]
		if at, found := r.findRootOfRealPath(dir); found && !at.isReadOnly && next != dir {
			return fmt.Errorf("%s is reached through the writable root %s, where a job could replace it with a link: "+
				"leave it out, or give a path outside that root", path, at.configuredPath)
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

// CheckNotWritableByJobs is like CheckNotReplaceableByJobs, but also refuses a path whose content a job could change.
func (r *Roots) CheckNotWritableByJobs(path string) error {
	return r.CheckNotReplaceableByJobs(filepath.Join(path, "*"))
}

func openLocalRoot(spec string) (localRoot, error) {
	spec, readOnly := strings.CutSuffix(spec, readOnlySuffix)
	path, err := filepath.Abs(spec)
	if err != nil {
		return localRoot{}, err
	}
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return localRoot{}, err
	}
	dir, err := os.OpenRoot(real)
	return localRoot{path, real, dir, readOnly, folderIdentity(real)}, err
}

// Close closes the roots.
func (r *Roots) Close() error {
	if r == nil {
		return nil
	}
	var errs []error
	for _, root := range r.localRoots {
		errs = append(errs, root.dir.Close())
	}
	return errors.Join(errs...)
}

// LocalPaths returns the local roots as given, made absolute. For nil Roots it returns "/".
func (r *Roots) LocalPaths() []string {
	if r.isUnconfined() {
		return []string{"/"}
	}
	names := make([]string, len(r.localRoots))
	for i, root := range r.localRoots {
		names[i] = root.configuredPath
	}
	return names
}

// AllPathsAndURLs returns all roots: the local ones as LocalPaths returns them, and the remote ones as URLs without
// their settings.
func (r *Roots) AllPathsAndURLs() []string {
	names := r.LocalPaths()
	if r != nil {
		for _, root := range r.remoteRoots {
			names = append(names, root.url)
		}
	}
	return names
}

// ReadOnlyPaths lists the local roots that jobs may only read.
func (r *Roots) ReadOnlyPaths() (names []string) {
	if r == nil {
		return nil
	}
	for _, root := range r.localRoots {
		if root.isReadOnly {
			names = append(names, root.configuredPath)
		}
	}
	return names
}

// AllowsAllLocalPaths reports whether every local path that passes CheckPath may be opened directly.
func (r *Roots) AllowsAllLocalPaths() bool { return r == nil || r.allowsAllLocalPaths }

// CheckPath refuses invalid URLs. Unless r is nil, it also refuses URLs outside the roots, relative paths and
// paths with `..`.
func (r *Roots) CheckPath(path string) error {
	if location.IsURL(path) {
		_, err := r.authorizeURL(path, false)
		return err
	}
	return r.checkLocalPath(path)
}

func (r *Roots) checkLocalPath(path string) error {
	switch {
	case location.IsURL(path):
		return &fs.PathError{Op: "open", Path: location.Redacted(path), Err: errors.New("only a local path works here")}
	case r.isUnconfined():
		return nil
	case !filepath.IsAbs(path):
		return r.deniedPathError(path, "is a relative path: give an absolute one below the folders that this worker serves")
	case slices.Contains(strings.Split(path, "/"), ".."):
		return r.deniedPathError(path, "contains `..`: give the path without it")
	}
	return nil
}

// Real returns the path of a file or folder with its links resolved.
func (r *Roots) Real(path string) (string, error) {
	if err := r.checkLocalPath(path); err != nil {
		return "", err
	}
	if r.AllowsAllLocalPaths() {
		return withNFSRevalidation(path, realPath)
	}

	at, err := r.resolvePath(path)
	if err != nil {
		return "", err
	}
	info, err := at.dir.Stat(at.relativePath)
	if err != nil {
		return "", withErrorPath(err, path)
	}
	if err := checkFileOrDir(info, path); err != nil {
		return "", withErrorPath(err, path)
	}
	return at.absolutePath(), nil
}

func realPath(path string) (string, error) {
	real, err := filepath.EvalSymlinks(path)
	if err != nil {
		return "", err
	}
	info, err := os.Stat(real)
	if err != nil {
		return "", err
	}
	if err := checkFileOrDir(info, path); err != nil {
		return "", err
	}
	return filepath.Abs(real)
}

// rootedPath is a path relative to one of the roots.
type rootedPath struct {
	*localRoot
	relativePath string
}

func (p rootedPath) absolutePath() string { return filepath.Join(p.resolvedPath, p.relativePath) }

// resolvePath returns the root that contains a path, and the path relative to that root. It resolves all links in the
// existing part of the path, including a final link. If a link is created in the resolved path later, os.Root
// keeps it from escaping.
func (r *Roots) resolvePath(path string) (rootedPath, error) {
	if err := r.checkLocalPath(path); err != nil {
		return rootedPath{}, err
	}

	// Move elements from the end of existingPart to missingPart until existingPart can be resolved.
	existingPart := filepath.Clean(path)
	missingPart := ""
	real, err := withNFSRevalidation(existingPart, filepath.EvalSymlinks)
	for isNotExist(err) && existingPart != "/" {
		info, lstatErr := os.Lstat(existingPart)
		switch {
		case lstatErr != nil:
			missingPart = filepath.Join(filepath.Base(existingPart), missingPart)
			existingPart = filepath.Dir(existingPart)
		case info.Mode()&fs.ModeSymlink != 0:
			// A target outside the roots gets the usual error, which doesn't reveal whether it exists.
			if _, err := r.LinkTarget(path); err != nil {
				return rootedPath{}, err
			}
			return rootedPath{}, r.deniedPathError(path, brokenLinkReason)
		default: // the entry has just been created, so try the same path again
		}
		real, err = filepath.EvalSymlinks(existingPart)
	}
	if at, ok := r.findRootOfRealPath(filepath.Join(real, missingPart)); ok && err == nil {
		return at, nil
	}

	// Report a file system error only for a path inside the roots, so that errors reveal nothing about other files.
	if _, isInRoot := r.findRootLexically(path); !isInRoot || err == nil {
		return rootedPath{}, r.deniedPathError(path, "")
	}
	// Detect a loop of links with Stat, because EvalSymlinks doesn't return ELOOP.
	if _, failed := os.Stat(existingPart); errors.Is(failed, syscall.ELOOP) {
		return rootedPath{}, r.deniedPathError(path, "passes through a loop of symbolic links")
	}
	return rootedPath{}, withErrorPath(err, path)
}

// resolveNoFollow calls resolve for the path's parent, and so doesn't follow a final link.
func resolveNoFollow(path string, resolve func(string) (rootedPath, error)) (rootedPath, error) {
	path = filepath.Clean(path)
	at, err := resolve(filepath.Dir(path))
	if err != nil {
		if denied, ok := errors.AsType[*DeniedPathError](err); ok {
			denied.Path = path
		}
		return rootedPath{}, err
	}
	at.relativePath = filepath.Join(at.relativePath, filepath.Base(path))
	return at, nil
}

// findRootOfRealPath finds the root that contains a resolved path. It prefers a writable root.
func (r *Roots) findRootOfRealPath(real string) (at rootedPath, found bool) {
	for i := range r.localRoots {
		root := &r.localRoots[i]
		if rel, ok := location.RelativePath(root.resolvedPath, real); ok && (!found || at.isReadOnly) {
			at = rootedPath{root, rel}
			found = true
		}
	}
	return at, found
}

// findRootLexically finds the root that contains a path, without resolving links.
func (r *Roots) findRootLexically(path string) (rootedPath, bool) {
	path = filepath.Clean(path)
	for i := range r.localRoots {
		f := &r.localRoots[i]
		for _, root := range []string{f.configuredPath, f.resolvedPath} {
			if rel, ok := location.RelativePath(root, path); ok {
				return rootedPath{f, rel}, true
			}
		}
	}
	return rootedPath{}, false
}

// isNotExist reports whether err means that a path or one of its parents doesn't exist.
func isNotExist(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)
}

func (r *Roots) deniedPathError(path, reason string) error {
	return &DeniedPathError{Path: location.Redacted(location.WithoutQuery(path)), Reason: reason, AllowedRoots: r.AllPathsAndURLs()}
}

func (r *Roots) readOnlyError(path, root string) error {
	return r.deniedPathError(path, "is in the read-only data root "+root+": write to a root without "+readOnlySuffix)
}

// withErrorPath replaces the path in an error with the path that the caller gave.
func withErrorPath(err error, path string) error {
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		return &fs.PathError{Op: pathErr.Op, Path: path, Err: pathErr.Err}
	}
	if linkErr, ok := errors.AsType[*os.LinkError](err); ok {
		return &fs.PathError{Op: linkErr.Op, Path: path, Err: linkErr.Err}
	}
	return err
}
