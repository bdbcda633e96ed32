package remoteparquet

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides how long excerpts stay on disk. An excerpt is never evicted while a batch holds a reference to it.
// When the last reference is released, it is deleted at once, unless it is likely to be read again:
//
//   - A request has announced that later batches will read it too (keepUntilFolderCloses).
//   - Its batch is being split, and the halves will need it (keepUntilNextUse).
//   - A batch has read only some of its rows, and it is among the folder's most recent such excerpts.
//
// An excerpt that is kept for one of these reasons is still evicted as soon as another one needs its space.

// maxPartlyReadExcerpts is the maximum number of partly read excerpts that a folder keeps for later batches.
const maxPartlyReadExcerpts = 8

// DiskCache holds the excerpts of a worker. It is safe for concurrent use.
type DiskCache struct {
	// TempDir is the folder for temporary files. If it is empty, the system's temporary folder is used.
	TempDir string
	// MaxBytes limits the size of all excerpts; no limit if 0.
	MaxBytes int64

	lock             sync.Mutex // also guards all folders of the cache
	excerpts         map[excerptKey]*excerpt
	usedBytes        int64
	createdFileCount int           // the number of excerpt files created so far
	spaceReleased    chan struct{} // closed when an excerpt is released; nil unless a batch has waited for space
}

// CacheFolder holds the excerpts for one step of a job. Only the DuckDB instances of that step may read the folder.
type CacheFolder struct {
	cache              *DiskCache
	path               string     // empty before its first use
	partlyReadExcerpts []*excerpt // the partly read excerpts, least recently used first
}

// excerptKey identifies an excerpt.
type excerptKey struct {
	folder    *CacheFolder
	object    objectVersion
	firstRow  int64
	selection *workpb.Selection
}

// excerpt is a local Parquet file with some row groups and columns of a remote file. Several batches can share it.
type excerpt struct {
	excerptKey
	path string

	// DiskCache.lock guards the fields in this group.
	refCount              int
	reservedBytes         int64
	keepUntilFolderCloses bool // keep the excerpt until its folder is closed or its disk space is needed
	keepUntilNextUse      bool // keep the excerpt until it is used again, unless its disk space is needed

	// networkWait measures the time spent on the download, which delays every batch that waits for this excerpt.
	networkWait     netwait.Meter
	downloadLock    chan struct{} // a channel used as a mutex; guards the fields below
	isDownloaded    bool
	remoteRowRanges []span // as in excerptLayout.rowRanges; if empty, the excerpt has no file
}

// NewFolder returns a new folder, which the caller closes.
func (d *DiskCache) NewFolder() *CacheFolder { return &CacheFolder{cache: d} }

// EnsurePath returns the folder's path, without links. It creates the folder if necessary.
func (f *CacheFolder) EnsurePath() (string, error) {
	f.cache.lock.Lock()
	defer f.cache.lock.Unlock()
	if _, err := os.Lstat(f.path); !errors.Is(err, fs.ErrNotExist) {
		return f.path, err
	}

	// The folder is new, or a cleanup tool has removed it. Either way, it has no excerpts.
	f.removeAllExcerpts()
	path, err := os.MkdirTemp(f.cache.TempDir, "parquet-")
	if err != nil {
		return f.path, err
	}
	f.path, err = filepath.EvalSymlinks(path)
	return f.path, err
}

// Close removes the folder. No batch may be open.
func (f *CacheFolder) Close() error {
	f.cache.lock.Lock()
	defer f.cache.lock.Unlock()
	f.removeAllExcerpts()
	return os.RemoveAll(f.path)
}

func (f *CacheFolder) removeAllExcerpts() {
	for _, e := range f.cache.excerpts {
		if e.folder == f {
			f.cache.removeExcerpt(e)
		}
	}
}

// acquireExcerpt returns the excerpt for a key, and creates it if necessary. The excerpt exists at least until the
// caller passes it to releaseExcerpt.
func (d *DiskCache) acquireExcerpt(k excerptKey, keepUntilFolderCloses bool) *excerpt {
	d.lock.Lock()
	defer d.lock.Unlock()
	e := d.excerpts[k]
	if e == nil {
		d.createdFileCount++
		if d.excerpts == nil {
			d.excerpts = map[excerptKey]*excerpt{}
		}
		path := filepath.Join(k.folder.path, strconv.Itoa(d.createdFileCount)+".parquet")
		e = &excerpt{excerptKey: k, path: path, downloadLock: make(chan struct{}, 1)}
		d.excerpts[k] = e
	}

	e.refCount++
	e.keepUntilFolderCloses = e.keepUntilFolderCloses || keepUntilFolderCloses
	e.keepUntilNextUse = false
	return e
}

// releaseExcerpt ends one use of an excerpt. If isPartlyRead is true, other batches will read more rows of the excerpt,
// so it is kept for a while.
func (d *DiskCache) releaseExcerpt(e *excerpt, isPartlyRead bool) {
	d.lock.Lock()
	defer d.lock.Unlock()
	e.refCount--
	if d.spaceReleased != nil {
		close(d.spaceReleased)
		d.spaceReleased = nil
	}

	// Move a partly read excerpt to the end of the folder's LRU list. If the list overflows, its oldest excerpt becomes
	// the candidate for removal instead.
	if f := e.folder; isPartlyRead {
		f.partlyReadExcerpts = append(slices.DeleteFunc(f.partlyReadExcerpts, func(other *excerpt) bool { return other == e }), e)
		if len(f.partlyReadExcerpts) <= maxPartlyReadExcerpts {
			return
		}
		e = f.partlyReadExcerpts[0]
		f.partlyReadExcerpts = f.partlyReadExcerpts[1:]
	}

	isWanted := e.keepUntilFolderCloses || e.keepUntilNextUse || slices.Contains(e.folder.partlyReadExcerpts, e)
	if e.refCount == 0 && !isWanted {
		d.removeExcerpt(e)
	}
}

// removeExcerpt deletes an excerpt, unless it is already deleted. The caller holds the lock.
func (d *DiskCache) removeExcerpt(e *excerpt) {
	if d.excerpts[e.excerptKey] == e {
		delete(d.excerpts, e.excerptKey)
	}
	_ = os.Remove(e.path) // if this fails, the file is removed with its folder
	d.usedBytes -= e.reservedBytes
	e.reservedBytes = 0
}

// reserveSpace sets an excerpt's reservation to size bytes, and evicts unused excerpts if necessary. It returns a
// cacheFullError if waiting for other batches could free enough space.
func (d *DiskCache) reserveSpace(e *excerpt, size int64) error {
	d.lock.Lock()
	defer d.lock.Unlock()

	fits := func() bool { return d.MaxBytes == 0 || size-e.reservedBytes <= d.MaxBytes-d.usedBytes }
	for _, other := range d.excerpts {
		if fits() {
			break
		}
		if other.refCount == 0 {
			d.removeExcerpt(other)
		}
	}

	if !fits() {
		failure := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL, "no room to fetch %d bytes of %s: %d of %d bytes are in use; "+
			"select fewer columns, or raise the workers' --temp-bytes", size, e.object.url, d.usedBytes, d.MaxBytes)
		// The excerpt would not fit even on an empty disk, so fail instead of waiting for room.
		if size > d.MaxBytes {
			failure.Class = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
			return failure
		}
		return cacheFullError{failure, size}
	}

	d.usedBytes = d.usedBytes + size - e.reservedBytes
	e.reservedBytes = size
	return nil
}

// waitForSpace waits until the given number of bytes fits on the disk, in addition to the excerpts that are in use.
// It returns false if ctx ends first.
func (d *DiskCache) waitForSpace(ctx context.Context, size int64) bool {
	for size <= d.MaxBytes && ctx.Err() == nil {
		available, released := d.availableBytes()
		if size <= available {
			return true
		}
		select {
		case <-released:
		case <-ctx.Done():
		}
	}
	return false
}

// availableBytes returns how many bytes of the disk's limit are not in use by any batch. It also returns a channel that
// is closed when more bytes may have become available.
func (d *DiskCache) availableBytes() (bytes int64, released <-chan struct{}) {
	d.lock.Lock()
	defer d.lock.Unlock()
	bytes = d.MaxBytes
	for _, e := range d.excerpts {
		if e.refCount > 0 {
			bytes -= e.reservedBytes
		}
	}
	if d.spaceReleased == nil {
		d.spaceReleased = make(chan struct{})
	}
	return bytes, d.spaceReleased
}

// cacheFullError means that an excerpt would fit on the disk, but other excerpts occupy the space.
type cacheFullError struct {
	error
	neededBytes int64
}

func (e cacheFullError) Unwrap() error { return e.error }
