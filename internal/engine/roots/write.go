package roots

import (
	"fmt"
	"os"

	"github.com/millrace/millrace/internal/base/location"
)

// CheckWritable refuses a path or URL that is outside the writable roots.
func (r *Roots) CheckWritable(path string) error {
	if location.IsURL(path) {
		_, err := r.checkURL(path, true)
		return err
	}
	if r.Plain() {
		return r.checkLocal(path)
	}
	_, err := r.findWritable(path)
	return err
}

// findWritable is like find, for a path that will be modified.
func (r *Roots) findWritable(path string) (place, error) {
	at, err := r.find(path)
	if err == nil && at.readOnly {
		return place{}, r.readOnly(path, at.given)
	}
	return at, err
}

// Create creates or truncates a file, and opens it for writing.
func (r *Roots) Create(path string) (*os.File, error) {
	return r.openWritable(path, os.O_CREATE|os.O_TRUNC|os.O_WRONLY)
}

// openWritable opens a file in a writable root.
func (r *Roots) openWritable(path string, flags int) (*os.File, error) {
	if err := r.checkLocal(path); err != nil {
		return nil, err
	}
	if r.Plain() {
		return openUnconfined(path, flags)
	}
	at, err := r.findWritable(path)
	if err != nil {
		return nil, err
	}
	file, err := open(at.dir.OpenFile, at.rel, flags)
	return file, named(err, path)
}

// Mkdir creates a folder. Its parent must exist.
func (r *Roots) Mkdir(path string) error { return r.make(path, os.Mkdir, (*os.Root).Mkdir) }

// MkdirAll creates a folder and its missing parents.
func (r *Roots) MkdirAll(path string) error {
	return r.make(path, os.MkdirAll, (*os.Root).MkdirAll)
}

func (r *Roots) make(path string, direct func(string, os.FileMode) error, below func(*os.Root, string, os.FileMode) error) error {
	const mode = 0o777 // the system applies the umask to this mode
	if err := r.checkLocal(path); err != nil {
		return err
	}
	if r.Plain() {
		return direct(path, mode)
	}
	at, err := r.findWritable(path)
	if err != nil {
		return err
	}
	return named(below(at.dir, at.rel, mode), path)
}

// Rename renames a file or folder within one root, and replaces an existing target.
func (r *Roots) Rename(from, to string) error {
	return r.name("rename", from, to, os.Rename, (*os.Root).Rename)
}

// Link gives a file a second name within one root. If the name is taken, the error matches fs.ErrExist.
func (r *Roots) Link(from, to string) error {
	return r.name("link", from, to, os.Link, (*os.Root).Link)
}

func (r *Roots) name(verb, from, to string, direct func(string, string) error, below func(*os.Root, string, string) error) error {
	for _, path := range []string{from, to} {
		if err := r.checkLocal(path); err != nil {
			return err
		}
	}
	if r.Plain() {
		return direct(from, to)
	}
	old, err := findEntry(from, r.findWritable)
	if err != nil {
		return err
	}
	now, err := findEntry(to, r.findWritable)
	if err != nil {
		return err
	}
	if old.folder != now.folder {
		return fmt.Errorf("%s %s to %s: they lie in different folders of this worker", verb, from, to)
	}
	return named(below(old.dir, old.rel, now.rel), from)
}

// Remove removes a file, a link or an empty folder.
func (r *Roots) Remove(path string) error { return r.remove(path, os.Remove, (*os.Root).Remove) }

// RemoveAll removes a path recursively.
func (r *Roots) RemoveAll(path string) error {
	return r.remove(path, os.RemoveAll, (*os.Root).RemoveAll)
}

func (r *Roots) remove(path string, direct func(string) error, below func(*os.Root, string) error) error {
	if err := r.checkLocal(path); err != nil {
		return err
	}
	if r.Plain() {
		return direct(path)
	}
	at, err := findEntry(path, r.findWritable)
	if err != nil {
		return err
	}
	return named(below(at.dir, at.rel), path)
}
