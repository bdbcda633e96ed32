package source

import (
	"context"
	"io"
	"os"
	"runtime"
	"slices"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/temp"
)

// A compressed tar file can only be read from its start. So a process unpacks it once, and all readers of its
// members share that copy. Otherwise the work would be quadratic in the number of members.

const (
	// copyLinger is how long an unpacked copy is kept after its last use.
	copyLinger = 2 * time.Minute
	// When a new unpacked copy is made, the oldest unused copies are dropped until at most maxIdleCopies copies
	// and maxIdleBytes bytes remain. The byte limit never reduces the unused copies to fewer than one per core.
	maxIdleCopies, maxIdleBytes = 128, 1 << 30
)

// copyKey names a range of a file's unpacked bytes.
type copyKey struct {
	version, path string
	byteRange
}

// unpackedCopy holds the decompressed content of an archive or a member, in an unlinked temporary file.
type unpackedCopy struct {
	key  copyKey
	turn chan struct{} // a lock, held while a reader sets or checks the field file
	file *os.File      // nil until the copy is complete

	users  int         // users and expiry are guarded by copies.lock
	expiry *time.Timer // nil while there are users
}

// copies is the process-wide cache of unpacked copies.
var copies = struct {
	lock  sync.Mutex
	byKey map[copyKey]*unpackedCopy
	idle  []*unpackedCopy // without users, the oldest first
}{byKey: map[copyKey]*unpackedCopy{}}

// takeCopy returns the complete unpacked copy for key. If there is no such copy yet, it makes one from the reader
// that unpack returns. The caller must release the copy.
func takeCopy(ctx context.Context, key copyKey, o Options, unpack func() (io.ReadCloser, error)) (_ *unpackedCopy, err error) {
	c := useCopy(key)
	select {
	case c.turn <- struct{}{}:
		if c.file == nil {
			c.file, err = writeCopy(ctx, key, o, unpack)
		}
		<-c.turn
	case <-ctx.Done():
		err = ctx.Err()
	}
	if temp.IsFull(err) {
		err = processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL, "%s: the disk has no room for its %d unpacked bytes: %v", key.path, key.size(), err)
	}
	if err != nil {
		c.release()
		return nil, err
	}
	return c, nil
}

func writeCopy(ctx context.Context, key copyKey, o Options, unpack func() (io.ReadCloser, error)) (*os.File, error) {
	if o.MaxCopyBytes > 0 && key.size() > o.MaxCopyBytes {
		return nil, processor.Ineligible("%s: needs an unpacked copy of %d bytes, and the limit is %d: raise the workers' --temp-bytes", key.path, key.size(), o.MaxCopyBytes)
	}
	content, err := unpack()
	if err != nil {
		return nil, err
	}
	defer content.Close()
	file, err := os.CreateTemp(o.TempDir, "unpacked-")
	if err != nil {
		return nil, err
	}
	_ = os.Remove(file.Name()) // ignore the error: the whole folder is removed later anyway
	if _, err = io.CopyN(io.Discard, cancellable{ctx, content}, key.from); err == nil {
		_, err = io.CopyN(file, cancellable{ctx, content}, key.size())
	}
	if err != nil {
		file.Close()
		return nil, err
	}
	return file, nil
}

// useCopy returns the unpacked copy for key, and increments its count of users. The copy may still be incomplete.
func useCopy(key copyKey) *unpackedCopy {
	copies.lock.Lock()
	defer copies.lock.Unlock()
	c := copies.byKey[key]
	if c == nil {
		dropOldCopies()
		c = &unpackedCopy{key: key, turn: make(chan struct{}, 1)}
		copies.byKey[key] = c
	}
	c.wake()
	c.users++
	return c
}

func dropOldCopies() {
	var bytes int64
	for i, c := range slices.Backward(copies.idle) {
		newer := len(copies.idle) - 1 - i
		bytes += c.key.size()
		if newer >= maxIdleCopies || bytes > maxIdleBytes && newer >= runtime.GOMAXPROCS(0) {
			// Dropping c during the loop is safe, because it only shifts the copies that were already visited.
			c.drop()
		}
	}
}

// wake takes a copy off the idle list. The caller of wake or drop must hold copies.lock.
func (c *unpackedCopy) wake() {
	if c.expiry != nil {
		c.expiry.Stop()
		c.expiry = nil
		copies.idle = slices.DeleteFunc(copies.idle, func(other *unpackedCopy) bool { return other == c })
	}
}

// drop removes an idle copy.
func (c *unpackedCopy) drop() {
	c.wake()
	delete(copies.byKey, c.key)
	c.file.Close()
}

func (c *unpackedCopy) release() {
	copies.lock.Lock()
	defer copies.lock.Unlock()
	c.users--
	if c.users > 0 {
		return
	}
	var expiry *time.Timer
	expiry = time.AfterFunc(copyLinger, func() {
		copies.lock.Lock()
		defer copies.lock.Unlock()
		if c.expiry == expiry {
			c.drop()
		}
	})
	c.expiry = expiry
	copies.idle = append(copies.idle, c)
}
