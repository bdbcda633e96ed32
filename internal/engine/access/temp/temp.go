// Package temp gives a worker or a command a folder for temporary files, and removes the folders of
// crashed processes. It doesn't limit the folder's size; the writers do.
package temp

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unicode/utf8"

	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/engine/access/sandboxdir"
)

// folderNamePrefix begins the name of every worker's folder. The cleaner removes only such folders.
const folderNamePrefix = "millrace-worker-"

// Folder is one worker's temporary folder. It is safe for concurrent use.
type Folder struct {
	path           string
	cleaner        *orphanCleaner
	ownerCheckedAt atomic.Pointer[time.Time] // the start time of the last check that passed in CheckOwnerCached

	mu            sync.Mutex
	lock          folderLock
	creationCount int // how many times the folder has been created
}

// Open creates a new folder under parent, and creates parent if necessary. It removes the folders
// of crashed workers in the background.
func Open(parent string) (*Folder, error) {
	if !utf8.ValidString(parent) {
		return nil, fmt.Errorf("the folder for temporary files, %q, has a name that is not UTF-8: choose another", parent)
	}
	if err := os.MkdirAll(parent, 0o700); err != nil {
		return nil, fmt.Errorf("make the folder for temporary files: %w", err)
	}

	cleaner := startCleaner(parent)
	path, lock, err := makeLockedFolder(parent, "")
	if IsDiskFullError(err) { // the cleaner may free some space, so wait for it and try again
		<-cleaner.done
		path, lock, err = makeLockedFolder(parent, "")
	}
	if err != nil {
		cleaner.stop()
		return nil, fmt.Errorf("make a folder for temporary files in %s: %w", parent, err)
	}
	return &Folder{path: path, cleaner: cleaner, lock: lock, creationCount: 1}, nil
}

// WithFolder creates a folder in the system's temporary folder, passes it to the function do, and removes it
// afterwards. It first waits until the folders of crashed processes are removed, because a short command could exit
// before a background cleanup finishes.
func WithFolder(do func(folder string) error) error { return WithFolderIn(os.TempDir(), do) }

// WithFolderIn is like WithFolder, but creates the folder under parent.
func WithFolderIn(parent string, do func(folder string) error) error {
	f, err := Open(parent)
	if err != nil {
		return fmt.Errorf("%w (set TMPDIR to use another location)", err)
	}
	activeFolders.Store(f.path, true)
	defer activeFolders.Delete(f.path)

	<-f.cleaner.done
	err = do(f.path)
	if closeErr := f.Close(); closeErr != nil && err == nil {
		return fmt.Errorf("remove the temporary folder: %w", closeErr)
	}
	return err
}

// activeFolders holds the paths of the folders that calls to WithFolder are currently using.
var activeFolders sync.Map

// RemoveActiveFolders removes the folders that calls to WithFolder are still using. Call it if the process must exit
// before these calls return.
func RemoveActiveFolders() {
	for path := range activeFolders.Range {
		sandboxdir.Discard(path.(string)) //nolint:errcheck // the process is exiting
	}
}

// Path returns the folder's path.
func (f *Folder) Path() string { return f.path }

// BaseDir returns the folder that the user has chosen, such as TMPDIR. A command may nest one Folder in another.
func (f *Folder) BaseDir() string {
	parent := f.path
	for strings.HasPrefix(filepath.Base(parent), folderNamePrefix) {
		parent = filepath.Dir(parent)
	}
	return parent
}

// maxFilesInSizeScan limits how many files UsedBytes counts.
const maxFilesInSizeScan = 100_000

// UsedBytes returns the total size of the folder's first maxFilesInSizeScan files.
func (f *Folder) UsedBytes() (sum int64) {
	folder, err := sandboxdir.Open(f.path)
	if err != nil {
		return 0
	}
	defer folder.Close()

	counted := 0
	fs.WalkDir(folder, ".", func(_ string, entry fs.DirEntry, err error) error { //nolint:errcheck // files may vanish during the walk
		if err != nil || entry.IsDir() {
			return nil
		}
		if info, err := entry.Info(); err == nil {
			sum += info.Size()
		}
		counted++
		if counted == maxFilesInSizeScan {
			return fs.SkipAll
		}
		return nil
	})
	return sum
}

// Close stops the cleaner, even if it hasn't finished, and removes the folder.
func (f *Folder) Close() error {
	f.cleaner.stop()
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.CheckOwner() != nil { // the path now belongs to another user, so leave it alone
		return f.lock.release()
	}
	return errors.Join(sandboxdir.Discard(f.path), f.lock.release())
}

// CheckOwner returns an error if the folder's path now belongs to another user, which can happen after a cleanup tool
// has removed the folder. A missing folder is not an error here; RecoverFromError handles that case.
func (f *Folder) CheckOwner() error {
	info, err := os.Lstat(f.path)
	if err != nil {
		return nil
	}
	return fileperm.CheckOwnedFolder(f.path, info)
}

// ownerCheckInterval is how long CheckOwnerCached reuses the result of a check. This adds little risk, because an
// attempt keeps using the folder for much longer after its check.
const ownerCheckInterval = time.Millisecond

// CheckOwnerCached is like CheckOwner, but does nothing if a check has just passed. This saves a system call, which
// would be a large part of the cost of a tiny batch.
func (f *Folder) CheckOwnerCached() error {
	if at := f.ownerCheckedAt.Load(); at != nil && time.Since(*at) < ownerCheckInterval {
		return nil
	}

	began := time.Now()
	err := f.CheckOwner()
	if err == nil {
		f.ownerCheckedAt.Store(&began)
	}
	return err
}

// IsDiskFullError reports whether err means a full disk or an exceeded quota.
func IsDiskFullError(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// MentionsDiskFull reports whether a program's messages mention a full disk. Checking the disk itself isn't enough,
// because the program may have deleted its files.
func MentionsDiskFull(messages string) bool {
	text := strings.ToLower(messages)
	return strings.Contains(text, syscall.ENOSPC.Error()) || strings.Contains(text, syscall.EDQUOT.Error())
}

// IsDiskFull reports whether the folder's file system has no free block or no free inode.
func (f *Folder) IsDiskFull() bool {
	var s syscall.Statfs_t
	if err := syscall.Statfs(f.path, &s); err != nil {
		return false
	}
	// A total of zero means that the file system doesn't report that limit.
	isOutOfBlocks := s.Blocks > 0 && s.Bavail == 0
	isOutOfInodes := s.Files > 0 && s.Ffree == 0
	return isOutOfBlocks || isOutOfInodes
}

// FreeBytes returns the bytes that the folder's file system can still take, or math.MaxInt64 if that is unknown.
func (f *Folder) FreeBytes() int64 {
	var s syscall.Statfs_t
	if syscall.Statfs(f.path, &s) != nil || s.Blocks == 0 {
		return math.MaxInt64
	}
	return int64(s.Bavail) * int64(s.Bsize) //nolint:unconvert // the field types differ between systems
}

// CreationCount returns how many times the folder has been created. An attempt reads this number when it starts, and
// passes it to RecoverFromError if it fails.
func (f *Folder) CreationCount() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.creationCount
}

// RecoverFromError checks whether the temporary folder caused an attempt's error. If so, it returns a description of
// the cause, and otherwise "". Pass the value that CreationCount returned when the attempt started.
//
// If the folder was removed since then, it recreates the folder, and returns an error if that fails. If the disk is
// full while the cleaner runs, it waits until the cleaner finishes or ctx ends.
func (f *Folder) RecoverFromError(ctx context.Context, err error, creationCountAtStart int) (string, error) {
	switch removed, recreateErr := f.recreateIfMissing(creationCountAtStart); {
	case recreateErr != nil:
		return "", fmt.Errorf("the folder for temporary files was removed, and can't be made again: %w", recreateErr)
	case removed:
		return "the folder for temporary files was removed", nil
	case IsDiskFullError(err) && f.cleaner.waitForFreedSpace(ctx):
		return "the temporary files of dead workers had to be removed first", nil
	}
	return "", nil
}

// recreateIfMissing creates the folder again if it is missing, for example after a cleanup tool ran. It reports
// whether the folder was removed since CreationCount returned creationCountAtStart.
func (f *Folder) recreateIfMissing(creationCountAtStart int) (bool, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.creationCount != creationCountAtStart {
		return true, nil // another attempt has already recreated it
	}
	if _, err := os.Lstat(f.path); !errors.Is(err, os.ErrNotExist) {
		return false, nil
	}

	parent := filepath.Dir(f.path)
	if err := os.MkdirAll(parent, 0o700); err != nil {
		return false, err
	}
	_, lock, err := makeLockedFolder(parent, f.path)
	if err != nil {
		return false, err
	}

	slog.Warn("the folder for temporary files was removed; recreating it", "folder", f.path)
	f.lock.release() //nolint:errcheck // the locked files are gone
	f.lock = lock
	f.creationCount++
	return true, nil
}

// makeLockedFolder creates and locks a folder at path, or under parent if path is empty. The folder gets
// its final name only once it is locked, so that another worker's cleaner can't remove it.
func makeLockedFolder(parent, path string) (string, folderLock, error) {
	initialPath, err := os.MkdirTemp(parent, "new-"+folderNamePrefix)
	if err != nil {
		return "", folderLock{}, err
	}
	if path == "" {
		path = filepath.Join(parent, strings.TrimPrefix(filepath.Base(initialPath), "new-"))
	}

	lock, err := lockFolder(initialPath)
	if err != nil {
		return "", folderLock{}, errors.Join(err, os.RemoveAll(initialPath))
	}
	if err := os.Rename(initialPath, path); err != nil {
		return "", folderLock{}, errors.Join(err, lock.release(), os.RemoveAll(initialPath))
	}
	return path, lock, nil
}
