package dataroots

import (
	"fmt"
	"os"

	"github.com/millrace/millrace/internal/base/location"
)

// The methods in this file mirror the functions of package os, and all follow the same steps. They validate the path,
// and call the os function directly if all local paths are allowed. Otherwise they find the writable root that contains
// the path, and call the corresponding method of its os.Root, which no symbolic link can escape.

// CheckWritable refuses a path or URL that is outside the writable roots.
func (r *Roots) CheckWritable(path string) error {
	if location.IsURL(path) {
		_, err := r.authorizeURL(path, true)
		return err
	}
	if r.AllowsAllLocalPaths() {
		return r.checkLocalPath(path)
	}
	_, err := r.resolveWritable(path)
	return err
}

// resolveWritable is like resolvePath, for a path that will be modified.
func (r *Roots) resolveWritable(path string) (rootedPath, error) {
	at, err := r.resolvePath(path)
	if err == nil && at.isReadOnly {
		return rootedPath{}, r.readOnlyError(path, at.configuredPath)
	}
	return at, err
}

// Create creates or truncates a file, and opens it for writing.
func (r *Roots) Create(path string) (*os.File, error) {
	return r.openWritable(path, os.O_CREATE|os.O_TRUNC|os.O_WRONLY)
}

// openWritable opens a file in a writable root.
func (r *Roots) openWritable(path string, flags int) (*os.File, error) {
	if err := r.checkLocalPath(path); err != nil {
		return nil, err
	}
	if r.AllowsAllLocalPaths() {
		return openUnconfined(path, flags)
	}

	at, err := r.resolveWritable(path)
	if err != nil {
		return nil, err
	}
	file, err := openFileOrDir(at.dir.OpenFile, at.relativePath, flags)
	return file, withErrorPath(err, path)
}

// Mkdir creates a folder. Its parent must exist.
func (r *Roots) Mkdir(path string) error { return r.makeDir(path, os.Mkdir, (*os.Root).Mkdir) }

// MkdirAll creates a folder and its missing parents.
func (r *Roots) MkdirAll(path string) error {
	return r.makeDir(path, os.MkdirAll, (*os.Root).MkdirAll)
}

// makeDir implements Mkdir and MkdirAll, given the os function and the equivalent method of os.Root.
func (r *Roots) makeDir(path string, direct func(string, os.FileMode) error, inRoot func(*os.Root, string, os.FileMode) error) error {
	const mode = 0o777 // the system applies the umask to this mode
	if err := r.checkLocalPath(path); err != nil {
		return err
	}
	if r.AllowsAllLocalPaths() {
		return direct(path, mode)
	}

	at, err := r.resolveWritable(path)
	if err != nil {
		return err
	}
	return withErrorPath(inRoot(at.dir, at.relativePath, mode), path)
}

// Rename renames a file or folder within one root, and replaces an existing target.
func (r *Roots) Rename(from, to string) error {
	return r.renameOrLink("rename", from, to, os.Rename, (*os.Root).Rename)
}

// Link gives a file a second name within one root. If the name is taken, the error matches fs.ErrExist.
func (r *Roots) Link(from, to string) error {
	return r.renameOrLink("link", from, to, os.Link, (*os.Root).Link)
}

// renameOrLink implements Rename and Link. If a path ends in a symbolic link, it acts on that link, not on its target.
func (r *Roots) renameOrLink(verb, from, to string, direct func(string, string) error, inRoot func(*os.Root, string, string) error) error {
	for _, path := range []string{from, to} {
		if err := r.checkLocalPath(path); err != nil {
			return err
		}
	}
	if r.AllowsAllLocalPaths() {
		return direct(from, to)
	}

	source, err := resolveNoFollow(from, r.resolveWritable)
	if err != nil {
		return err
	}
	target, err := resolveNoFollow(to, r.resolveWritable)
	if err != nil {
		return err
	}
	if source.localRoot != target.localRoot {
		return fmt.Errorf("%s %s to %s: the paths are in different data roots of this worker (--data-root)", verb, from, to)
	}
	return withErrorPath(inRoot(source.dir, source.relativePath, target.relativePath), from)
}

// Remove removes a file, a link or an empty folder.
func (r *Roots) Remove(path string) error { return r.remove(path, os.Remove, (*os.Root).Remove) }

// RemoveAll removes a path recursively.
func (r *Roots) RemoveAll(path string) error {
	return r.remove(path, os.RemoveAll, (*os.Root).RemoveAll)
}

// remove implements Remove and RemoveAll. If the path ends in a symbolic link, it removes that link, not its target.
func (r *Roots) remove(path string, direct func(string) error, inRoot func(*os.Root, string) error) error {
	if err := r.checkLocalPath(path); err != nil {
		return err
	}
	if r.AllowsAllLocalPaths() {
		return direct(path)
	}

	at, err := resolveNoFollow(path, r.resolveWritable)
	if err != nil {
		return err
	}
	return withErrorPath(inRoot(at.dir, at.relativePath), path)
}
