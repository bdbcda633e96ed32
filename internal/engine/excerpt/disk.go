package excerpt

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
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/linkwait"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// maxUnfinished is how many unused excerpts a folder keeps because batches have read only some of their rows.
const maxUnfinished = 8

// Disk holds the excerpts of a worker. It is safe for concurrent use.
type Disk struct {
	// Parent is the folder for temporary files; the system's if it is empty.
	Parent string
	// MaxBytes limits the size of all excerpts; no limit if 0.
	MaxBytes int64

	lock     sync.Mutex // also for all folders
	excerpts map[key]*excerpt
	bytes    int64
	made     int           // the number of files so far
	released chan struct{} // closed when a use ends; nil unless a batch has waited for that
}

// Folder holds the excerpts of one step. Only that step's instances of DuckDB may read it.
type Folder struct {
	disk       *Disk
	path       string     // empty before its first use
	unfinished []*excerpt // the latest is last
}

// key identifies an excerpt.
type key struct {
	folder    *Folder
	object    identity
	firstRow  int64
	selection *workpb.Selection
}

// excerpt is an excerpt's file, which batches share.
type excerpt struct {
	key
	path string
	// The disk's lock guards these.
	users int
	bytes int64
	stays bool // until its folder closes or its room is needed
	kept  bool // as stays, but only until its next use

	link     linkwait.Meter // of the fill, for which other users wait too
	turn     chan struct{}  // full while a user checks or writes the rest
	complete bool
	rows     []span // as in layout; without any, there is no file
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
	f.forgetAll() // a cleanup tool may have removed the folder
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

// use returns an excerpt, which may be new. It exists until its release.
func (d *Disk) use(k key, stays bool) *excerpt {
	d.lock.Lock()
	defer d.lock.Unlock()
	e := d.excerpts[k]
	if e == nil {
		if d.made++; d.excerpts == nil {
			d.excerpts = map[key]*excerpt{}
		}
		e = &excerpt{key: k, path: filepath.Join(k.folder.path, strconv.Itoa(d.made)+".parquet"), turn: make(chan struct{}, 1)}
		d.excerpts[k] = e
	}
	e.users, e.stays, e.kept = e.users+1, e.stays || stays, false
	return e
}

// release ends a use. Unfinished means that other batches have further rows of the excerpt.
func (d *Disk) release(e *excerpt, unfinished bool) {
	d.lock.Lock()
	defer d.lock.Unlock()
	if e.users--; d.released != nil {
		close(d.released)
		d.released = nil
	}
	if f := e.folder; unfinished {
		f.unfinished = append(slices.DeleteFunc(f.unfinished, func(other *excerpt) bool { return other == e }), e)
		if len(f.unfinished) <= maxUnfinished {
			return
		}
		e, f.unfinished = f.unfinished[0], f.unfinished[1:]
	}
	if wanted := e.stays || e.kept || slices.Contains(e.folder.unfinished, e); e.users == 0 && !wanted {
		d.remove(e)
	}
}

// remove deletes an excerpt, unless that has happened. The caller holds the lock.
func (d *Disk) remove(e *excerpt) {
	if d.excerpts[e.key] == e {
		delete(d.excerpts, e.key)
	}
	_ = os.Remove(e.path) // a file that stays goes with its folder
	d.bytes, e.bytes = d.bytes-e.bytes, 0
}

// reserve counts an excerpt's size. It removes unused excerpts to make room.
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
		failure := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_NO_ROOM, "no room to fetch %d bytes of %s: %d of %d bytes are in use; "+
			"select fewer columns, or raise the workers' --temp-bytes", size, e.object.url, d.bytes, d.MaxBytes)
		if size > d.MaxBytes { // waiting would not help
			failure.Class = pb.OutcomeClass_OUTCOME_CLASS_UNABLE
			return failure
		}
		return crowdedError{failure, size}
	}
	d.bytes, e.bytes = d.bytes+size-e.bytes, size
	return nil
}

// awaitRoom waits until the excerpts in use leave room for a size, and reports whether they do.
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

// room returns the bytes that no batch uses, and a channel that closes when they may have grown.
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

// crowdedError says that an excerpt would fit without the others.
type crowdedError struct {
	error
	size int64
}

func (e crowdedError) Unwrap() error { return e.error }
