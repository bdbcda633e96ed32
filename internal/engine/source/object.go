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

	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

const (
	// leastBlock and mostBlock are the minimum and maximum number of bytes that one request fetches.
	leastBlock, mostBlock = headSize, 8 << 20
	// aheadBytes is how far a reader prefetches.
	aheadBytes = 32 << 20
	// behindBytes is how many bytes before the current offset a reader keeps in memory. In a CSV file without
	// quotes, the search for a record boundary reads 16 MiB ahead, and the batch then needs these bytes again.
	behindBytes = 17 << 20
	// crowdedBlock replaces mostBlock while memory is short.
	crowdedBlock = 1 << 20
)

// crowdedBytes is how much memory the open objects of a process may hold. Above this limit, each object fetches
// only one small block at a time. This matters because a job may have far more slots than cores.
var crowdedBytes = int64(max(runtime.GOMAXPROCS(0), 4)) * 64 << 20

// memoryShare is a second, optional limit that applies if it is lower than crowdedBytes. Zero means that it is not
// set.
var memoryShare atomic.Int64

// LimitMemory limits the memory that the process uses for fetched blocks of objects. The argument is the memory
// available for all batches, and the blocks get a third of it.
func LimitMemory(bytes int64) { memoryShare.Store(bytes / 3) }

// heldBytes is the total size of the blocks that are held for open objects and for prefetched objects.
var heldBytes atomic.Int64

func isCrowded() bool {
	return heldBytes.Load() > min(crowdedBytes, cmp.Or(memoryShare.Load(), crowdedBytes))
}

// countHeld adds a block to heldBytes, until release is called or the context ends.
func countHeld(ctx context.Context, b *block) (release func()) {
	size := b.size()
	heldBytes.Add(size)
	stop := context.AfterFunc(ctx, func() { heldBytes.Add(-size) })
	return func() {
		if stop() {
			heldBytes.Add(-size)
		}
	}
}

// IsObject reports whether a fragment is in a bucket or on a web server.
func IsObject(f *workpb.Fragment) bool { return location.IsURL(f.GetPath()) }

// byteRange is the bytes [from, to) of an object.
type byteRange struct{ from, to int64 }

func (r byteRange) has(at int64) bool { return r.from <= at && at < r.to }

func (r byteRange) size() int64 { return r.to - r.from }

// firstBlock divides the range into blocks of equal size, and returns the first block.
func (r byteRange) firstBlock() byteRange {
	blocks := max((r.size()+mostBlock-1)/mostBlock, 1)
	return byteRange{r.from, r.from + (r.size()+blocks-1)/blocks}
}

// block is one request for a byte range, and its result. The result fields are valid once done is closed.
type block struct {
	byteRange
	done chan struct{}
	link linkwait.Meter // measures the request

	bytes     []byte
	err       error
	cancelled bool
}

// await returns when the request or the context has ended.
func (b *block) await(ctx context.Context) {
	defer linkwait.For(ctx, &b.link)()
	select {
	case <-b.done:
	case <-ctx.Done():
	}
}

// rangeReader is a bucket.Bucket or a roots.Origin.
type rangeReader interface {
	Read(ctx context.Context, o bucket.Object, offset, length int64) (io.ReadCloser, error)
}

// remote identifies one version of an object, and fetches byte ranges of it.
type remote struct {
	bucket rangeReader
	object bucket.Object
	spool  *Spool  // nil unless several batches read the same bytes
	name   spooled // the object's key in the spool, with the byte range left unset
}

func remoteOf(f *workpb.Fragment, o Options) (r remote, err error) {
	if atOrigin(f, o.Roots) {
		r.bucket, r.object = o.Roots.Origin(), originFile(f)
	} else {
		r.object = bucket.Object{Size: storedEnd(f), Version: f.GetVersion()}
		r.bucket, r.object.Key, err = o.Roots.Bucket(f.GetPath())
	}
	if f.GetNumbered() || o.again {
		r.spool = o.Spool
		r.name = spooled{job: o.Job, path: f.GetPath(), version: f.GetVersion()}
	}
	return r, err
}

// fetch starts a request.
func (r remote) fetch(ctx context.Context, wanted byteRange) *block {
	b := &block{byteRange: wanted, done: make(chan struct{})}
	go func() {
		defer close(b.done)
		r.name.byteRange = wanted
		b.bytes = r.spool.get(r.name)
		if b.bytes != nil {
			return
		}
		b.bytes, b.err = r.read(linkwait.With(ctx, &b.link), wanted)
		if b.err == nil && ctx.Err() == nil {
			r.spool.put(r.name, b.bytes)
		}
		b.cancelled = b.err != nil && ctx.Err() != nil
	}()
	return b
}

func (r remote) read(ctx context.Context, wanted byteRange) ([]byte, error) {
	body, err := r.bucket.Read(ctx, r.object, wanted.from, wanted.size())
	if err != nil {
		return nil, err
	}
	defer body.Close()
	bytes := make([]byte, wanted.size())
	if _, err = io.ReadFull(body, bytes); err == io.EOF || err == io.ErrUnexpectedEOF {
		err = &bucket.Error{Location: r.object.Key, Kind: bucket.ErrChanged, Text: "is shorter than its listing says"}
	}
	return bytes, err
}

// objectFile is a File that reads an object by range requests. It caches the blocks near its latest read.
type objectFile struct {
	remote
	fragment *workpb.Fragment
	ctx      context.Context
	cancel   context.CancelFunc
	// expected is the range that the reader will read sequentially. Outside this range, blocks get larger as long
	// as reads are consecutive.
	expected byteRange
	// unneeded is the number of bytes at the object's end that are not prefetched.
	unneeded int64

	lock   sync.Mutex
	blocks []*block // the cached blocks, which don't overlap
	err    error    // the error of the first failed read
}

// openObject opens an object without a request. The context must last until the file is closed.
func openObject(ctx context.Context, f *workpb.Fragment, o Options) (File, error) {
	r, err := remoteOf(f, o)
	if err != nil {
		return nil, err
	}
	file := &objectFile{remote: r, fragment: f}
	file.ctx, file.cancel = context.WithCancel(ctx)
	var first *block
	file.expected, first = o.ahead.reach(ctx, f)
	if first != nil {
		file.hold(first)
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
		b := f.blockAt(at, int64(len(p)-n))
		f.slide(at, b)
		b.await(f.ctx)
		switch {
		case f.ctx.Err() != nil:
			f.err = f.ctx.Err()
		// An earlier reader of the batch started this request, and was cancelled. Drop the block, so that it is
		// requested again.
		case b.cancelled:
			f.drop(func(held *block) bool { return held == b })
		case b.err != nil:
			f.err = readFailed(f.ctx, f.fragment, b.err)
		default:
			n += copy(p[n:], b.bytes[at-b.from:])
		}
	}
	return n, f.err
}

// blockAt returns the block that contains the byte at the given offset, and requests the block if necessary. The
// argument size is how many bytes the reader needs now.
func (f *objectFile) blockAt(at, size int64) *block {
	end := min(max(f.object.Size-f.unneeded, at+size), f.object.Size)
	for _, b := range f.blocks {
		switch {
		case b.has(at):
			return b
		case b.from > at:
			end = min(end, b.from)
		case b.to == at && at != f.expected.to:
			size = max(size, 4*b.size())
		}
	}
	size = max(size, leastBlock)
	if isCrowded() {
		size = min(size, crowdedBlock)
	} else if f.expected.has(at) {
		size = byteRange{at, f.expected.to}.firstBlock().size()
	}
	return f.hold(f.fetch(f.ctx, byteRange{at, at + min(size, mostBlock, end-at)}))
}

// slide drops the blocks that are far from the offset being read, and prefetches the following blocks. The
// argument current is the block that contains that offset.
func (f *objectFile) slide(at int64, current *block) {
	near := byteRange{at - behindBytes, at + behindBytes + aheadBytes}
	if isCrowded() || f.fragment.GetWhole() {
		near.from = at
	}
	// If the reader is at the file's head, it will jump to the expected range next, so keep the blocks of that
	// range.
	isHead := at < f.expected.from && current.from == 0
	f.drop(func(b *block) bool { return b.to <= near.from || b.from >= near.to && !isHead })
	end := at
	if f.expected.has(at) {
		end = f.expected.to
	} else if f.expected.size() == 0 && current.size() == mostBlock {
		end = f.object.Size - f.unneeded
	}
	for next := current.to; next < min(end, at+aheadBytes) && !isCrowded(); {
		next = f.blockAt(next, min(mostBlock, max(f.object.Size-f.unneeded-next, 1))).to
	}
}

func (f *objectFile) hold(b *block) *block {
	f.blocks = append(f.blocks, b)
	heldBytes.Add(b.size())
	return b
}

func (f *objectFile) drop(unneeded func(*block) bool) {
	for i, b := range slices.Backward(f.blocks) {
		if unneeded(b) {
			f.blocks = slices.Delete(f.blocks, i, i+1)
			heldBytes.Add(-b.size())
		}
	}
}

// Stat describes the version of the object that was planned. After a failed read, it returns that read's error
// instead. Readers call verify, and so Stat, before they report bad content. A failed read is therefore not
// mistaken for bad content.
func (f *objectFile) Stat() (fs.FileInfo, error) {
	f.lock.Lock()
	defer f.lock.Unlock()
	return &roots.Info{Path: f.fragment.GetPath(), Bytes: f.object.Size, Modified: time.Unix(0, f.fragment.GetModifiedUnixNanos())}, f.err
}

// Close cancels the file's outstanding requests.
func (f *objectFile) Close() error {
	f.cancel()
	f.lock.Lock()
	defer f.lock.Unlock()
	f.drop(func(*block) bool { return true })
	f.err = fs.ErrClosed
	return nil
}
