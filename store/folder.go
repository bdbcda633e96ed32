package store

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"time"
)

// Folder is a store in a folder, which several machines may have mounted. An
// object is a file: it is written aside, synced, and linked to its name, which
// only one can do. The whole folder must lie on one file system with hard links.
type Folder struct {
	root   *os.Root
	synced bool

	mu    sync.Mutex
	known map[string]bool // folders whose own names would survive a crash
}

var _ Store = (*Folder)(nil)

const (
	aside     = ".aside" // where objects are written; no object's name has such a part
	leftAfter = 15 * time.Minute
	maxKnown  = 10_000
	maxTries  = 100 // to make a folder that others remove
)

// OpenFolder opens a store in a folder, which is made if only it is missing.
func OpenFolder(path string) (*Folder, error) { return openFolder(path, true) }

// OpenScratch opens a store in a folder for what need not survive a crash of the
// machine, only one of the process: it waits for no disk.
func OpenScratch(path string) (*Folder, error) { return openFolder(path, false) }

func openFolder(path string, synced bool) (*Folder, error) {
	made := os.Mkdir(path, 0o700)
	if made != nil && !errors.Is(made, fs.ErrExist) {
		return nil, fmt.Errorf("open the store: %w; the parent folder must exist", made)
	}
	root, err := os.OpenRoot(path)
	if err != nil {
		return nil, fmt.Errorf("open the store: %w", err)
	}
	f := &Folder{root: root, synced: synced, known: map[string]bool{}}
	if made == nil {
		err = f.sync(os.Open, filepath.Dir(path))
	}
	if err = cmp.Or(err, f.tidy()); err != nil {
		root.Close()
		return nil, fmt.Errorf("open the store %s: %w", path, err)
	}
	return f, nil
}

// tidy removes what crashed processes left half written. It goes by the file
// system's own clock. What a living process loses by it, because it wrote nothing
// for so long, is a Create that fails.
func (f *Folder) tidy() error {
	if err := f.root.Mkdir(aside, 0o777); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	probe, err := f.write(context.Background(), strings.NewReader(""))
	if err != nil {
		return err
	}
	defer f.root.Remove(probe.name) //nolint:errcheck // what is left is removed by the next
	linked := probe.name + "-linked"
	if err := f.root.Link(probe.name, linked); err != nil {
		return fmt.Errorf("its file system has no hard links, which a store needs: %w", err)
	}
	f.root.Remove(linked) //nolint:errcheck // as above
	left, err := fs.ReadDir(f.root.FS(), aside)
	for _, entry := range left {
		if info, err := entry.Info(); err == nil && probe.info.ModTime().Sub(info.ModTime()) > leftAfter {
			f.root.Remove(path.Join(aside, entry.Name())) //nolint:errcheck // as above
		}
	}
	return err
}

// Path is where an object lies as a file, which nobody may change.
func (f *Folder) Path(name string) string { return filepath.Join(f.root.Name(), name) }

// Create makes an object.
func (f *Folder) Create(ctx context.Context, name string, content io.Reader) error {
	if err := CheckName(name); err != nil {
		return fmt.Errorf("create %w", err)
	}
	if err := f.create(ctx, name, content); err != nil {
		return fmt.Errorf("create %s: %w", name, err)
	}
	return nil
}

func (f *Folder) create(ctx context.Context, name string, content io.Reader) error {
	file, err := f.write(ctx, f.guard(name, content))
	if err != nil {
		return err
	}
	defer f.root.Remove(file.name) //nolint:errcheck // tidy finds it
	return f.publish(file, name)
}

// publish makes a file an object, and what its folder holds last, also for those
// who only learn that the object exists.
func (f *Folder) publish(file written, name string) error {
	err := f.link(file.name, name)
	switch {
	case errors.Is(err, fs.ErrExist) && f.is(name, file.info):
		err = nil
	case errors.Is(err, fs.ErrExist):
		err = ErrExists
	case err != nil:
		return err
	}
	return cmp.Or(f.sync(f.root.Open, path.Dir(name)), err)
}

// is says whether an object is a file. When the reply to a link is lost, an NFS
// client asks again, and meets its own.
func (f *Folder) is(name string, file fs.FileInfo) bool {
	there, err := f.root.Lstat(name)
	return err == nil && os.SameFile(there, file)
}

// written is a file without its object's name.
type written struct {
	name string
	info fs.FileInfo
}

// write puts content into a new file aside, and syncs it.
func (f *Folder) write(ctx context.Context, content io.Reader) (written, error) {
	name := path.Join(aside, rand.Text())
	file, err := f.root.OpenFile(name, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o666)
	if err != nil {
		return written{}, err
	}
	info, err := f.fill(file, during{ctx, content})
	if err = cmp.Or(err, file.Close()); err != nil {
		f.root.Remove(name) //nolint:errcheck // tidy finds it
		return written{}, err
	}
	return written{name, info}, nil
}

func (f *Folder) fill(file *os.File, content io.Reader) (fs.FileInfo, error) {
	_, err := io.Copy(file, content)
	if err == nil && f.synced {
		err = file.Sync()
	}
	if err != nil {
		return nil, err
	}
	return file.Stat()
}

// link gives a file the name of an object. The folder may vanish meanwhile:
// Delete removes empty ones.
func (f *Folder) link(file, name string) error {
	for tries := 1; ; tries++ {
		err := f.makeFolder(path.Dir(name))
		if err == nil {
			err = f.root.Link(file, name)
		}
		if !errors.Is(err, fs.ErrNotExist) || tries == maxTries {
			return err
		}
		f.forget()
	}
}

// makeFolder makes a folder and those above it. One that is there may be so new
// that its name would not survive a crash, so all are synced once.
func (f *Folder) makeFolder(name string) error {
	if name == "." || f.knows(name) {
		return nil
	}
	if err := f.makeFolder(path.Dir(name)); err != nil {
		return err
	}
	if err := f.root.Mkdir(name, 0o777); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	if err := f.sync(f.root.Open, path.Dir(name)); err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.known) == maxKnown {
		clear(f.known)
	}
	f.known[name] = true
	return nil
}

func (f *Folder) knows(folder string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.known[folder]
}

func (f *Folder) forget() {
	f.mu.Lock()
	defer f.mu.Unlock()
	clear(f.known)
}

// sync makes the names in a folder last. Windows can't, and its file system
// writes such changes in their order.
func (f *Folder) sync(open func(string) (*os.File, error), name string) error {
	if !f.synced || runtime.GOOS == "windows" {
		return nil
	}
	folder, err := open(name)
	if err != nil {
		return err
	}
	return cmp.Or(folder.Sync(), folder.Close())
}

// Read returns a part of an object.
func (f *Folder) Read(_ context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	file, err := f.open(name)
	if err == nil {
		_, err = file.Seek(offset, io.SeekStart)
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	if length < 0 {
		return file, nil
	}
	return struct {
		io.Reader
		io.Closer
	}{io.LimitReader(file, length), file}, nil
}

func (f *Folder) open(name string) (*os.File, error) {
	if err := CheckName(name); err != nil {
		return nil, err
	}
	file, err := f.root.Open(name)
	if errors.Is(err, fs.ErrNotExist) {
		// An NFS client remembers for up to a minute that a name was missing, unless
		// its folder is opened.
		if folder, err := f.root.Open(path.Dir(name)); err == nil {
			folder.Close()
		}
		file, err = f.root.Open(name)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil, ErrMissing
	}
	return file, err
}

// Delete removes an object, and the folders that it leaves empty.
func (f *Folder) Delete(_ context.Context, name string) error {
	err := CheckName(name)
	if err == nil {
		err = f.root.Remove(name)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("delete %w", err)
	}
	for folder := path.Dir(name); folder != "." && f.root.Remove(folder) == nil; {
		folder = path.Dir(folder)
	}
	return nil
}

// Close lets go of the folder.
func (f *Folder) Close() error { return f.root.Close() }

// during reads until its context ends.
type during struct {
	ctx context.Context
	io.Reader
}

func (d during) Read(p []byte) (int, error) {
	if err := d.ctx.Err(); err != nil {
		return 0, err
	}
	return d.Reader.Read(p)
}
