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

// Folder is a store in a folder, which several machines may share. Each object is a file, and only the folder's owner
// can use the store. The whole folder must be on one file system that has hard links.
//
// Create must be atomic, exclusive and durable, so it works in these steps:
//
//  1. It writes the content to a temporary file, and syncs that file.
//  2. It creates the object's parent folders, and syncs their entries.
//  3. It hard-links the file to the object's name. Unlike a rename, a link fails if the name exists.
//  4. It syncs the object's folder, and removes the temporary name.
//
// A crash can leave a temporary file behind, but never a partial object. OpenFolder removes such files later.
type Folder struct {
	root        *os.Root
	syncsToDisk bool
	isNetworkFS bool // it is on a network file system

	mu             sync.Mutex
	durableFolders map[string]bool // folders whose directory entries are known to be durable
}

var _ Store = (*Folder)(nil)

const (
	tempFolder              = ".aside" // holds temporary files; not a valid object name
	abandonedTempFileAge    = 15 * time.Minute
	maxCachedDurableFolders = 10_000
	// maxHardLinkAttempts limits the tries of Folder.hardLinkWithRetry, which retries if a concurrent Delete removes the
	// object's folder.
	maxHardLinkAttempts = 100
)

// OpenFolder opens a store in a folder. It creates the folder, but not its parent.
func OpenFolder(path string) (*Folder, error) { return openFolder(path, true) }

// OpenFolderWithoutSync is OpenFolder without syncs. Its objects survive a crash of the process, but not
// of the machine. To open quickly, it neither checks the file system nor removes leftovers.
func OpenFolderWithoutSync(path string) (*Folder, error) { return openFolder(path, false) }

// OpenFolderForReading opens an existing folder for Read and List. Opening it writes nothing.
func OpenFolderForReading(path string) (*Folder, error) {
	root, err := os.OpenRoot(path)
	if err != nil {
		return nil, fmt.Errorf("open the store: %w", err)
	}
	return &Folder{root: root, durableFolders: map[string]bool{}}, nil
}

func openFolder(path string, synced bool) (*Folder, error) {
	errMkdir := os.Mkdir(path, 0o700)
	if errMkdir != nil && !errors.Is(errMkdir, fs.ErrExist) {
		return nil, fmt.Errorf("open the store: %w; the parent folder must exist", errMkdir)
	}
	root, err := openPrivateRoot(path)
	if err != nil {
		return nil, fmt.Errorf("open the store: %w; name a new folder, or one that only you can change", err)
	}

	f := &Folder{root: root, syncsToDisk: synced, isNetworkFS: isOnNetworkFS(path), durableFolders: map[string]bool{}}
	var errSync error
	if errMkdir == nil {
		errSync = f.syncFolder(os.Open, filepath.Dir(path)) // make the new folder itself durable
	}
	errPrepare := f.prepareTempFolder()
	if err := cmp.Or(errSync, errPrepare); err != nil {
		f.Close()
		return nil, fmt.Errorf("open the store %s: %w", path, err)
	}
	return f, nil
}

// prepareTempFolder checks that the file system has hard links, and removes the temporary files of crashed processes.
// It recognizes these files by their age, measured with the file system's clock. It may also remove the file of a live
// but stalled writer, whose Create then fails.
func (f *Folder) prepareTempFolder() error {
	if err := f.root.Mkdir(tempFolder, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	if !f.syncsToDisk {
		return nil
	}

	probe, err := f.writeTempFile(context.Background(), strings.NewReader(""))
	if err != nil {
		return err
	}
	defer f.root.Remove(probe.name) //nolint:errcheck // a later OpenFolder removes leftovers

	linked := probe.name + "-linked"
	if err := f.root.Link(probe.name, linked); err != nil {
		return fmt.Errorf("its file system has no hard links, which a store needs: %w", err)
	}
	f.root.Remove(linked) //nolint:errcheck // as above

	entries, err := fs.ReadDir(f.root.FS(), tempFolder)
	for _, entry := range entries {
		if info, err := entry.Info(); err == nil && probe.info.ModTime().Sub(info.ModTime()) > abandonedTempFileAge {
			f.root.Remove(path.Join(tempFolder, entry.Name())) //nolint:errcheck // as above
		}
	}
	return err
}

// CrossesNetwork reports whether the folder is on a network file system, such as NFS or Lustre.
func (f *Folder) CrossesNetwork() bool { return f.isNetworkFS }

// Create implements Store.
func (f *Folder) Create(ctx context.Context, name string, content io.Reader) error {
	if err := CheckName(name); err != nil {
		return fmt.Errorf("create %w", err)
	}
	if _, err := f.createObject(ctx, name, content); err != nil {
		return fmt.Errorf("create %s: %w", name, f.toFullError(err))
	}
	return nil
}

// createObject creates an object and returns its size in bytes.
func (f *Folder) createObject(ctx context.Context, name string, content io.Reader) (int64, error) {

	file, err := f.writeTempFile(ctx, f.enforceLogReserve(name, content))
	if err != nil {
		return 0, err
	}
	defer f.root.Remove(file.name) //nolint:errcheck // prepareTempFolder removes leftovers
	return file.info.Size(), f.publishTempFile(file, name)
}

// publishTempFile links a temporary file to an object's name and syncs the folder. It also syncs before it returns
// ErrExists, because the object's creator may not have synced yet.
func (f *Folder) publishTempFile(file tempFile, name string) error {
	err := f.hardLinkWithRetry(file.name, name)
	switch {
	case errors.Is(err, fs.ErrExist) && f.isSameFile(name, file.info):
		err = nil // the link is our own
	case errors.Is(err, fs.ErrExist):
		err = ErrExists
	case err != nil:
		return err
	}

	errSync := f.syncFolder(f.root.Open, path.Dir(name))
	return cmp.Or(errSync, err)
}

// isSameFile reports whether an object is the given file. This detects a false EEXIST on NFS: if the reply to a
// link request is lost, the client retries, and collides with the link that it has just made.
func (f *Folder) isSameFile(name string, file fs.FileInfo) bool {
	there, err := f.root.Lstat(name)
	return err == nil && os.SameFile(there, file)
}

// tempFile is a complete file that isn't linked to an object's name yet.
type tempFile struct {
	name string
	info fs.FileInfo
}

// writeTempFile writes and syncs a new temporary file.
func (f *Folder) writeTempFile(ctx context.Context, content io.Reader) (tempFile, error) {
	name := path.Join(tempFolder, rand.Text())
	file, err := f.root.OpenFile(name, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o600)
	if err != nil {
		return tempFile{}, err
	}

	info, errWrite := f.writeAndSync(file, contextReader{ctx, content})
	errClose := file.Close()
	if err := cmp.Or(errWrite, errClose); err != nil {
		f.root.Remove(name) //nolint:errcheck // prepareTempFolder removes leftovers
		return tempFile{}, err
	}
	return tempFile{name, info}, nil
}

func (f *Folder) writeAndSync(file *os.File, content io.Reader) (fs.FileInfo, error) {
	if _, err := io.Copy(file, content); err != nil {
		return nil, err
	}
	if f.syncsToDisk {
		if err := file.Sync(); err != nil {
			return nil, err
		}
	}
	return file.Stat()
}

// hardLinkWithRetry creates an object's folder and links a file into it. It retries if a concurrent Delete
// removes the empty folder in between.
func (f *Folder) hardLinkWithRetry(file, name string) error {
	for tries := 1; ; tries++ {
		err := f.makeDurableFolder(path.Dir(name))
		if err == nil {
			err = f.root.Link(file, name)
		}
		if !errors.Is(err, fs.ErrNotExist) || tries == maxHardLinkAttempts {
			return err
		}
		f.forgetDurableFolders()
	}
}

// makeDurableFolder durably creates a folder and its parents. It also syncs an existing folder once, because the
// process that created the folder may not have synced it yet.
func (f *Folder) makeDurableFolder(name string) error {
	if name == "." || f.isFolderDurable(name) {
		return nil
	}
	if err := f.makeDurableFolder(path.Dir(name)); err != nil {
		return err
	}
	if err := f.root.Mkdir(name, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	if err := f.syncFolder(f.root.Open, path.Dir(name)); err != nil {
		return err
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.durableFolders) == maxCachedDurableFolders {
		clear(f.durableFolders)
	}
	f.durableFolders[name] = true
	return nil
}

func (f *Folder) isFolderDurable(folder string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.durableFolders[folder]
}

func (f *Folder) forgetDurableFolders() {
	f.mu.Lock()
	defer f.mu.Unlock()
	clear(f.durableFolders)
}

// syncFolder makes a folder's entries durable. Windows can't sync a folder, but its file system
// persists such changes in order.
func (f *Folder) syncFolder(open func(string) (*os.File, error), name string) error {
	if !f.syncsToDisk || runtime.GOOS == "windows" {
		return nil
	}
	folder, err := open(name)
	if err != nil {
		return err
	}
	errSync := folder.Sync()
	errClose := folder.Close()
	return cmp.Or(errSync, errClose)
}

// Read implements Store.
func (f *Folder) Read(_ context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	file, err := f.openObjectFile(name)
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", name, err)
	}
	if _, err := file.Seek(offset, io.SeekStart); err != nil {
		file.Close()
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

func (f *Folder) openObjectFile(name string) (*os.File, error) {
	if err := CheckName(name); err != nil {
		return nil, err
	}

	file, err := f.root.Open(name)
	if errors.Is(err, fs.ErrNotExist) {
		// An NFS client caches a failed lookup for up to a minute. Opening the folder
		// revalidates the cache.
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

// Delete implements Store. It also removes folders that become empty.
func (f *Folder) Delete(_ context.Context, name string) error {
	if err := CheckName(name); err != nil {
		return fmt.Errorf("delete %w", err)
	}
	if err := f.root.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("delete %w", err)
	}

	for folder := path.Dir(name); folder != "."; folder = path.Dir(folder) {
		if err := f.root.Remove(folder); err != nil {
			break // the folder is not empty
		}
	}
	return nil
}

// Close implements Store.
func (f *Folder) Close() error { return f.root.Close() }

// contextReader is a reader that fails once its context ends.
type contextReader struct {
	ctx context.Context
	io.Reader
}

func (r contextReader) Read(p []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.Reader.Read(p)
}
