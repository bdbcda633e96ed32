package source

import (
	"cmp"
	"context"
	"io"
	"io/fs"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// This file presents a remote object as a File. Each request has a high latency, so the object is fetched in blocks
// that are kept in a window around the latest read. The size of a block depends on what is known about the reader:
//
//   - If the batch's byte range is known in advance, that range is fetched in large blocks, several at a time.
//   - Otherwise blocks start small and grow fourfold while reads are consecutive. Prefetching begins once they have
//     reached maxBlockBytes.
//   - While the process is over its memory limit for blocks, they stay small and nothing is prefetched.

const (
	// minBlockBytes and maxBlockBytes are the minimum and maximum number of bytes that one request fetches.
	minBlockBytes, maxBlockBytes = initialReadBytes, 8 << 20
	// readAheadBytes is how far a reader prefetches.
	readAheadBytes = 32 << 20
	// keepBehindBytes is how many bytes before the current offset a reader keeps in memory. In a CSV file without
	// quotes, the search for a record boundary reads 16 MiB ahead, and the batch then needs these bytes again.
	keepBehindBytes = 17 << 20
	// lowMemoryBlockBytes replaces maxBlockBytes while memory is short.
	lowMemoryBlockBytes = 1 << 20
)

// defaultBlockMemoryLimit is how much memory the open objects of a process may hold. Above this limit, each object
// fetches only one small block at a time. This matters because a job may have far more slots than cores.
var defaultBlockMemoryLimit = int64(max(runtime.GOMAXPROCS(0), 4)) * 64 << 20

// configuredBlockMemoryLimit is a second, optional limit that applies if it is lower than defaultBlockMemoryLimit. Zero
// means that it is not set.
var configuredBlockMemoryLimit atomic.Int64

// SetMemoryBudget limits the memory that the process uses for fetched blocks of objects. The argument is the memory
// available for all batches, and the blocks get a third of it.
func SetMemoryBudget(bytes int64) { configuredBlockMemoryLimit.Store(bytes / 3) }

// cachedBlockBytes is the total size of the blocks that are held for open objects and for prefetched objects.
var cachedBlockBytes atomic.Int64

func isOverBlockMemoryLimit() bool {
	return cachedBlockBytes.Load() > min(defaultBlockMemoryLimit, cmp.Or(configuredBlockMemoryLimit.Load(), defaultBlockMemoryLimit))
}

// trackBlockMemory adds a block to cachedBlockBytes, until release is called or the context ends.
func trackBlockMemory(ctx context.Context, b *objectBlock) (release func()) {
	size := b.size()
	cachedBlockBytes.Add(size)
	stop := context.AfterFunc(ctx, func() { cachedBlockBytes.Add(-size) })
	return func() {
		if stop() {
			cachedBlockBytes.Add(-size)
		}
	}
}

// IsRemoteObject reports whether a fragment is in a bucket or on a web server.
func IsRemoteObject(f *workpb.Fragment) bool { return location.IsURL(f.GetPath()) }

// byteRange is the bytes [from, to) of an object.
type byteRange struct{ from, to int64 }

func (r byteRange) contains(at int64) bool { return r.from <= at && at < r.to }

func (r byteRange) size() int64 { return r.to - r.from }

// firstBlock divides the range into blocks of equal size, and returns the first block.
func (r byteRange) firstBlock() byteRange {
	blocks := max((r.size()+maxBlockBytes-1)/maxBlockBytes, 1)
	return byteRange{r.from, r.from + (r.size()+blocks-1)/blocks}
}

// objectBlock is one request for a byte range, and its result. The result fields are valid once done is closed.
type objectBlock struct {
	byteRange
	done         chan struct{}
	networkMeter netwait.Meter // measures the request

	data         []byte
	err          error
	wasCancelled bool
}

// await returns when the request or the context has ended.
func (b *objectBlock) await(ctx context.Context) {
	defer netwait.BeginWaitOnMeter(ctx, &b.networkMeter)()
	select {
	case <-b.done:
	case <-ctx.Done():
	}
}

// rangeReader is a bucket.Bucket or a dataroots.OriginMachine.
type rangeReader interface {
	Read(ctx context.Context, o bucket.Object, offset, length int64) (io.ReadCloser, error)
}

// remoteObject identifies one version of an object, and fetches byte ranges of it.
type remoteObject struct {
	rangeReader rangeReader
	object      bucket.Object
	diskCache   *BlockDiskCache // nil unless several batches read the same bytes
	cacheKey    blockCacheKey   // the object's key in diskCache, with the byte range left unset
}

func newRemoteObject(f *workpb.Fragment, o Options) (r remoteObject, err error) {
	if isOnSSHClient(f, o.Roots) {
		r.rangeReader, r.object = o.Roots.Origin(), sshClientObject(f)
	} else {
		r.object = bucket.Object{Size: physicalEndOffset(f), Version: f.GetVersion()}
		r.rangeReader, r.object.Key, err = o.Roots.Bucket(f.GetPath())
	}
	if f.GetNumbered() || o.expectsRereads {
		r.diskCache = o.DiskCache
		r.cacheKey = blockCacheKey{job: o.Job, path: f.GetPath(), version: f.GetVersion()}
	}
	return r, err
}

// startFetch starts to fetch a block in the background, from the disk cache if possible. Call await for the result.
func (r remoteObject) startFetch(ctx context.Context, wanted byteRange) *objectBlock {
	b := &objectBlock{byteRange: wanted, done: make(chan struct{})}
	go func() {
		defer close(b.done)
		r.cacheKey.byteRange = wanted
		b.data = r.diskCache.get(r.cacheKey)
		if b.data != nil {
			return
		}

		b.data, b.err = r.readRange(netwait.WithMeter(ctx, &b.networkMeter), wanted)
		if b.err == nil && ctx.Err() == nil {
			r.diskCache.put(r.cacheKey, b.data)
		}
		b.wasCancelled = b.err != nil && ctx.Err() != nil
	}()
	return b
}

func (r remoteObject) readRange(ctx context.Context, wanted byteRange) ([]byte, error) {
	body, err := r.rangeReader.Read(ctx, r.object, wanted.from, wanted.size())
	if err != nil {
		return nil, err
	}
	defer body.Close()
	bytes := make([]byte, wanted.size())
	if _, err = io.ReadFull(body, bytes); err == io.EOF || err == io.ErrUnexpectedEOF {
		err = &bucket.Error{Location: r.object.Key, Kind: bucket.ErrChanged, Message: "is shorter than its listing says"}
	}
	return bytes, err
}

// objectFile is a File that reads an object by range requests. It caches the blocks near its latest read.
type objectFile struct {
	remoteObject
	fragment *workpb.Fragment
	ctx      context.Context
	cancel   context.CancelFunc
	// sequentialRange is the range that the reader will read sequentially. Outside this range, blocks get larger as long
	// as reads are consecutive.
	sequentialRange byteRange
	// noPrefetchTailBytes is the number of bytes at the object's end that are not prefetched.
	noPrefetchTailBytes int64

	lock   sync.Mutex
	blocks []*objectBlock // the cached blocks, which don't overlap
	err    error          // the error of the first failed read
}

// openObject opens an object without a request. The context must last until the file is closed.
func openObject(ctx context.Context, f *workpb.Fragment, o Options) (File, error) {
	r, err := newRemoteObject(f, o)
	if err != nil {
		return nil, err
	}

	file := &objectFile{remoteObject: r, fragment: f}
	file.ctx, file.cancel = context.WithCancel(ctx)
	var first *objectBlock
	file.sequentialRange, first = o.prefetcher.advanceTo(ctx, f)
	if first != nil {
		file.cacheBlock(first)
	}
	return file, nil
}

// ReadAt reads from the version of the object that was planned. Once a read has failed, all later reads fail.
func (f *objectFile) ReadAt(p []byte, offset int64) (n int, err error) {
	if offset < 0 {
		return 0, fs.ErrInvalid
	}

	f.lock.Lock()
	defer f.lock.Unlock()
	for n < len(p) && f.err == nil {
		at := offset + int64(n)
		if at >= f.object.Size {
			return n, io.EOF
		}
		b := f.getOrFetchBlock(at, int64(len(p)-n))
		f.slideCacheWindow(at, b)
		b.await(f.ctx)
		switch {
		case f.ctx.Err() != nil:
			f.err = f.ctx.Err()
		// An earlier reader of the batch started this request, and was cancelled. Drop the block, so that it is
		// requested again.
		case b.wasCancelled:
			f.evictBlocks(func(held *objectBlock) bool { return held == b })
		case b.err != nil:
			f.err = recordObjectReadError(f.ctx, f.fragment, b.err)
		default:
			n += copy(p[n:], b.data[at-b.from:])
		}
	}
	return n, f.err
}

// getOrFetchBlock returns the block that contains the byte at the given offset, and requests the block if necessary.
// The argument size is how many bytes the reader needs now.
func (f *objectFile) getOrFetchBlock(at, size int64) *objectBlock {
	// A new block must end before the next cached block, so that blocks don't overlap.
	end := min(max(f.object.Size-f.noPrefetchTailBytes, at+size), f.object.Size)
	for _, b := range f.blocks {
		switch {
		case b.contains(at):
			return b
		case b.from > at:
			end = min(end, b.from)
		case b.to == at && at != f.sequentialRange.to: // the read continues the previous block, so grow the block size
			size = max(size, 4*b.size())
		}
	}

	size = max(size, minBlockBytes)
	if isOverBlockMemoryLimit() {
		size = min(size, lowMemoryBlockBytes)
	} else if f.sequentialRange.contains(at) {
		size = byteRange{at, f.sequentialRange.to}.firstBlock().size()
	}
	return f.cacheBlock(f.startFetch(f.ctx, byteRange{at, at + min(size, maxBlockBytes, end-at)}))
}

// slideCacheWindow drops the blocks that are far from the offset being read, and prefetches the following blocks. The
// argument current is the block that contains that offset.
func (f *objectFile) slideCacheWindow(at int64, current *objectBlock) {
	near := byteRange{at - keepBehindBytes, at + keepBehindBytes + readAheadBytes}
	if isOverBlockMemoryLimit() || f.fragment.GetWhole() {
		near.from = at
	}

	// If the reader is at the file's head, it will jump to the expected range next, so keep the blocks of that
	// range.
	isHead := at < f.sequentialRange.from && current.from == 0
	f.evictBlocks(func(b *objectBlock) bool { return b.to <= near.from || b.from >= near.to && !isHead })

	// Prefetch to the end of the expected range. Without one, prefetch once the reads have proved to be sequential.
	end := at
	if f.sequentialRange.contains(at) {
		end = f.sequentialRange.to
	} else if f.sequentialRange.size() == 0 && current.size() == maxBlockBytes {
		end = f.object.Size - f.noPrefetchTailBytes
	}
	for next := current.to; next < min(end, at+readAheadBytes) && !isOverBlockMemoryLimit(); {
		next = f.getOrFetchBlock(next, min(maxBlockBytes, max(f.object.Size-f.noPrefetchTailBytes-next, 1))).to
	}
}

func (f *objectFile) cacheBlock(b *objectBlock) *objectBlock {
	f.blocks = append(f.blocks, b)
	cachedBlockBytes.Add(b.size())
	return b
}

func (f *objectFile) evictBlocks(unneeded func(*objectBlock) bool) {
	for i, b := range slices.Backward(f.blocks) {
		if unneeded(b) {
			f.blocks = slices.Delete(f.blocks, i, i+1)
			cachedBlockBytes.Add(-b.size())
		}
	}
}

// Stat describes the version of the object that was planned. After a failed read, it returns that read's error
// instead. Readers call checkUnchanged, and so Stat, before they report bad content. A failed read is therefore not
// mistaken for bad content.
func (f *objectFile) Stat() (fs.FileInfo, error) {
	f.lock.Lock()
	defer f.lock.Unlock()
	return &dataroots.FileInfo{
		Path: f.fragment.GetPath(), SizeBytes: f.object.Size,
		ModifiedAt: time.Unix(0, f.fragment.GetModifiedUnixNanos()),
	}, f.err
}

// Close cancels the file's outstanding requests.
func (f *objectFile) Close() error {
	f.cancel()
	f.lock.Lock()
	defer f.lock.Unlock()
	f.evictBlocks(func(*objectBlock) bool { return true })
	f.err = fs.ErrClosed
	return nil
}
