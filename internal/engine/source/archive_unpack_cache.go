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
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/processor"
)

// A compressed tar file can only be read from its start. A process therefore unpacks it once, and all readers of its
// members share that copy. Otherwise the work would be quadratic in the number of members.
//
// Copies are reference-counted. The first reader writes the copy while the others wait. When the last reader releases
// it, the copy becomes idle, and it is evicted after idleCopyTTL or when room is needed for a new copy.

const (
	// idleCopyTTL is how long an unpacked copy is kept after its last use.
	idleCopyTTL = 2 * time.Minute
	// When a new unpacked copy is made, the oldest unused copies are dropped until at most maxIdleUnpackedCopies copies
	// and maxIdleCopyBytes bytes remain. The byte limit never reduces the unused copies to fewer than one per core.
	maxIdleUnpackedCopies, maxIdleCopyBytes = 128, 1 << 30
)

// unpackedCopyKey names a range of a file's unpacked bytes.
type unpackedCopyKey struct {
	version, path string
	byteRange
}

// unpackedCopy holds the decompressed content of an archive or a member, in an unlinked temporary file.
type unpackedCopy struct {
	key      unpackedCopyKey
	fileLock chan struct{} // a lock, held while a reader sets or checks the field file
	file     *os.File      // nil until the copy is complete

	refCount    int         // refCount and expiryTimer are guarded by unpackedCopyCache.lock
	expiryTimer *time.Timer // non-nil exactly while the copy is on the idle list
}

// unpackedCopyCache is the process-wide cache of unpacked copies.
var unpackedCopyCache = struct {
	lock  sync.Mutex
	byKey map[unpackedCopyKey]*unpackedCopy
	idle  []*unpackedCopy // without users, the oldest first
}{byKey: map[unpackedCopyKey]*unpackedCopy{}}

// acquireUnpackedCopy returns the complete unpacked copy for key. If there is no such copy yet, it makes one from the
// reader that unpack returns. The caller must release the copy.
func acquireUnpackedCopy(
	ctx context.Context, key unpackedCopyKey, o Options, unpack func() (io.ReadCloser, error),
) (_ *unpackedCopy, err error) {
	c := retainCacheEntry(key)
	select {
	case c.fileLock <- struct{}{}:
		if c.file == nil {
			c.file, err = unpackToTempFile(ctx, key, o, unpack)
		}
		<-c.fileLock
	case <-ctx.Done():
		err = ctx.Err()
	}

	if temp.IsDiskFullError(err) {
		err = processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL, "%s: the disk has no room for its %d unpacked bytes: %v", key.path, key.size(), err)
	}
	if err != nil {
		c.release()
		return nil, err
	}
	return c, nil
}

// unpackToTempFile writes the key's range of the unpacked content to a new, unlinked temporary file.
func unpackToTempFile(ctx context.Context, key unpackedCopyKey, o Options, unpack func() (io.ReadCloser, error)) (*os.File, error) {
	if o.MaxTempCopyBytes > 0 && key.size() > o.MaxTempCopyBytes {
		return nil, processor.Ineligible("%s: needs an unpacked copy of %d bytes, and the limit is %d: raise the workers' --temp-bytes", key.path, key.size(), o.MaxTempCopyBytes)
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

	if _, err = io.CopyN(io.Discard, cancellableReader{ctx, content}, key.from); err == nil {
		_, err = io.CopyN(file, cancellableReader{ctx, content}, key.size())
	}
	if err != nil {
		file.Close()
		return nil, err
	}
	return file, nil
}

// retainCacheEntry returns the unpacked copy for key, and increments its count of users. The copy may still be
// incomplete.
func retainCacheEntry(key unpackedCopyKey) *unpackedCopy {
	unpackedCopyCache.lock.Lock()
	defer unpackedCopyCache.lock.Unlock()
	c := unpackedCopyCache.byKey[key]
	if c == nil {
		evictOldIdleCopies()
		c = &unpackedCopy{key: key, fileLock: make(chan struct{}, 1)}
		unpackedCopyCache.byKey[key] = c
	}

	c.removeFromIdleList()
	c.refCount++
	return c
}

// evictOldIdleCopies evicts the oldest idle copies that exceed the limits. The caller must hold unpackedCopyCache.lock.
func evictOldIdleCopies() {
	var bytes int64
	for i, c := range slices.Backward(unpackedCopyCache.idle) {
		newer := len(unpackedCopyCache.idle) - 1 - i
		bytes += c.key.size()
		isOverByteLimit := bytes > maxIdleCopyBytes && newer >= runtime.GOMAXPROCS(0)
		if newer >= maxIdleUnpackedCopies || isOverByteLimit {
			// Dropping c during the loop is safe, because it only shifts the copies that were already visited.
			c.evict()
		}
	}
}

// removeFromIdleList takes a copy off the idle list. The caller must hold unpackedCopyCache.lock.
func (c *unpackedCopy) removeFromIdleList() {
	if c.expiryTimer != nil {
		c.expiryTimer.Stop()
		c.expiryTimer = nil
		unpackedCopyCache.idle = slices.DeleteFunc(unpackedCopyCache.idle, func(other *unpackedCopy) bool { return other == c })
	}
}

// evict deletes an idle copy. The caller must hold unpackedCopyCache.lock.
func (c *unpackedCopy) evict() {
	c.removeFromIdleList()
	delete(unpackedCopyCache.byKey, c.key)
	c.file.Close()
}

// release drops one reference. After the last one, the copy stays cached as an idle copy.
func (c *unpackedCopy) release() {
	unpackedCopyCache.lock.Lock()
	defer unpackedCopyCache.lock.Unlock()
	c.refCount--
	if c.refCount > 0 {
		return
	}

	var expiry *time.Timer
	expiry = time.AfterFunc(idleCopyTTL, func() {
		unpackedCopyCache.lock.Lock()
		defer unpackedCopyCache.lock.Unlock()
		if c.expiryTimer == expiry { // otherwise the copy was reused while this function waited for the lock
			c.evict()
		}
	})
	c.expiryTimer = expiry
	unpackedCopyCache.idle = append(unpackedCopyCache.idle, c)
}
