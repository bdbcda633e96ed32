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
	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxUnfinished is the maximum number of partly read excerpts that a folder keeps for later batches.
const maxUnfinished = 8

// Disk holds the excerpts of a worker. It is safe for concurrent use.
type Disk struct {
	// Parent is the folder for temporary files. If it is empty, the system's temporary folder is used.
	Parent string
	// MaxBytes limits the size of all excerpts; no limit if 0.
	MaxBytes int64

	lock     sync.Mutex // also guards all folders of the disk
	excerpts map[key]*excerpt
	bytes    int64
	made     int           // the number of excerpt files created so far
	released chan struct{} // closed when an excerpt is released; nil unless a batch has waited for room
}

// Folder holds the excerpts for one step of a job. Only the DuckDB instances of that step may read the folder.
type Folder struct {
	disk       *Disk
	path       string     // empty before its first use
	unfinished []*excerpt // the partly read excerpts, least recently used first
}

// key identifies an excerpt.
type key struct {
	folder    *Folder
	object    identity
	firstRow  int64
	selection *workpb.Selection
}

// excerpt is a local Parquet file with some row groups and columns of a remote file. Several batches can share it.
type excerpt struct {
	key
	path string
	// Disk.lock guards the fields in this group.
	users int
	bytes int64
	stays bool // keep the excerpt until its folder is closed or its disk space is needed
	kept  bool // keep the excerpt until it is used again, unless its disk space is needed

	// link measures the time spent on the download, which delays every batch that waits for this excerpt.
	link     linkwait.Meter
	turn     chan struct{} // a channel used as a mutex; guards the fields below
	complete bool
	rows     []span // as in layout.rows; if empty, the excerpt has no file
}

// Folder returns a new folder, which the caller closes.
func (d *Disk) Folder() *Folder { return &Folder{disk: d} }

// Path returns the folder's path, without links. It creates the folder if necessary.
func (f *Folder) Path() (string, error) {
	f.disk.lock.Lock()
	defer f.disk.lock.Unlock()
	if _, err := os.Lstat(f.path); !errors.Is(err, fs.ErrNotExist) {
		return f.path, err
	}
	// The folder is new, or a cleanup tool has removed it. Either way, it has no excerpts.
	f.forgetAll()
	path, err := os.MkdirTemp(f.disk.Parent, "parquet-")
	if err == nil {
		f.path, err = filepath.EvalSymlinks(path)
	}
	return f.path, err
}

// Close removes the folder. No batch may be open.
func (f *Folder) Close() error {
	f.disk.lock.Lock()
	defer f.disk.lock.Unlock()
	f.forgetAll()
	return os.RemoveAll(f.path)
}

func (f *Folder) forgetAll() {
	for _, e := range f.disk.excerpts {
		if e.folder == f {
			f.disk.remove(e)
		}
	}
}

// use returns the excerpt for a key, and creates it if necessary. The excerpt exists at least until the caller
// passes it to release.
func (d *Disk) use(k key, stays bool) *excerpt {
	d.lock.Lock()
	defer d.lock.Unlock()
	e := d.excerpts[k]
	if e == nil {
		d.made++
		if d.excerpts == nil {
			d.excerpts = map[key]*excerpt{}
		}
		e = &excerpt{key: k, path: filepath.Join(k.folder.path, strconv.Itoa(d.made)+".parquet"), turn: make(chan struct{}, 1)}
		d.excerpts[k] = e
	}
	e.users++
	e.stays = e.stays || stays
	e.kept = false
	return e
}

// release ends one use of an excerpt. If unfinished is true, other batches will read more rows of the excerpt, so
// it is kept for a while.
func (d *Disk) release(e *excerpt, unfinished bool) {
	d.lock.Lock()
	defer d.lock.Unlock()
	e.users--
	if d.released != nil {
		close(d.released)
		d.released = nil
	}
	if f := e.folder; unfinished {
		f.unfinished = append(slices.DeleteFunc(f.unfinished, func(other *excerpt) bool { return other == e }), e)
		if len(f.unfinished) <= maxUnfinished {
			return
		}
		e = f.unfinished[0]
		f.unfinished = f.unfinished[1:]
	}
	if wanted := e.stays || e.kept || slices.Contains(e.folder.unfinished, e); e.users == 0 && !wanted {
		d.remove(e)
	}
}

// remove deletes an excerpt, unless it is already deleted. The caller holds the lock.
func (d *Disk) remove(e *excerpt) {
	if d.excerpts[e.key] == e {
		delete(d.excerpts, e.key)
	}
	_ = os.Remove(e.path) // if this fails, the file is removed with its folder
	d.bytes -= e.bytes
	e.bytes = 0
}

// reserve reserves disk space for an excerpt. It removes unused excerpts to make room.
func (d *Disk) reserve(e *excerpt, size int64) error {
	d.lock.Lock()
	defer d.lock.Unlock()
	fits := func() bool { return d.MaxBytes == 0 || size-e.bytes <= d.MaxBytes-d.bytes }
	for _, other := range d.excerpts {
		if fits() {
			break
		} else if other.users == 0 {
			d.remove(other)
		}
	}
	if !fits() {
		failure := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL, "no room to fetch %d bytes of %s: %d of %d bytes are in use; "+
			"select fewer columns, or raise the workers' --temp-bytes", size, e.object.url, d.bytes, d.MaxBytes)
		// The excerpt would not fit even on an empty disk, so fail instead of waiting for room.
		if size > d.MaxBytes {
			failure.Class = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
			return failure
		}
		return crowdedError{failure, size}
	}
	d.bytes = d.bytes + size - e.bytes
	e.bytes = size
	return nil
}

// awaitRoom waits until the given number of bytes fits on the disk, in addition to the excerpts that are in use.
// It returns false if ctx ends first.
func (d *Disk) awaitRoom(ctx context.Context, size int64) bool {
	for size <= d.MaxBytes && ctx.Err() == nil {
		room, released := d.room()
		if size <= room {
			return true
		}
		select {
		case <-released:
		case <-ctx.Done():
		}
	}
	return false
}

// room returns how many bytes of the disk's limit are not in use by any batch. It also returns a channel that is
// closed when more bytes may have become available.
func (d *Disk) room() (bytes int64, released <-chan struct{}) {
	d.lock.Lock()
	defer d.lock.Unlock()
	bytes = d.MaxBytes
	for _, e := range d.excerpts {
		if e.users > 0 {
			bytes -= e.bytes
		}
	}
	if d.released == nil {
		d.released = make(chan struct{})
	}
	return bytes, d.released
}

// crowdedError means that an excerpt would fit on the disk, but other excerpts take up the room.
type crowdedError struct {
	error
	size int64
}

func (e crowdedError) Unwrap() error { return e.error }
