package source

import (
	"context"
	"slices"
	"sync"

	"github.com/millrace/millrace/internal/contract/formats"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// maxPrefetchedObjects is how many objects are prefetched. It is larger than the number of concurrent requests, so that
// one slow response doesn't stall the others.
const maxPrefetchedObjects = 2 * bucket.DefaultConcurrency

// objectPrefetcher prefetches the first blocks of a batch's next objects while the current object is read.
type objectPrefetcher struct {
	options         Options
	indexByFragment map[*workpb.Fragment]int // each fragment's index in objects

	lock    sync.Mutex
	objects []upcomingObject
}

// upcomingObject is an object that a batch will read, together with its prefetch state.
type upcomingObject struct {
	fragment        *workpb.Fragment
	sequentialRange byteRange
	firstBlock      *objectBlock // the object's first block; nil before it is requested, and after it is read
	releaseMemory   func()       // see trackBlockMemory; nil before the request
}

// withPrefetching returns a Reader that prefetches the objects of the splits. It assumes that the splits are read in
// order.
func (r *Reader) withPrefetching(splits []*workpb.Split) *Reader {
	inObject := func(s *workpb.Split) bool { return r.options.isRemote(s.GetSource()) }
	if r.options.prefetcher != nil || formats.Lookup(r.input.Format).IsScannedByDuckDB || !slices.ContainsFunc(splits, inObject) {
		return r
	}

	prefetcher := &objectPrefetcher{options: r.options, indexByFragment: map[*workpb.Fragment]int{}}
	for _, s := range splits {
		if expected := r.sequentialReadRange(s); inObject(s) && expected.size() > 0 {
			prefetcher.indexByFragment[s.GetSource()] = len(prefetcher.objects)
			prefetcher.objects = append(prefetcher.objects, upcomingObject{fragment: s.GetSource(), sequentialRange: expected})
		}
	}

	clone := *r
	clone.options.prefetcher = prefetcher
	return &clone
}

// sshFetchMarginBytes is how many extra bytes a host of `run --ssh` fetches before and after a split. It is smaller
// than the margin for a bucket, because an extra request to the user's machine is cheap, and that machine finds the
// record boundaries itself.
const sshFetchMarginBytes = 8 << 10

// sequentialReadRange returns the byte range that a split will read sequentially, or an empty range if that is unknown.
func (r *Reader) sequentialReadRange(s *workpb.Split) byteRange {
	f := s.GetSource()
	switch size := f.GetSizeBytes(); {
	// Only some blocks of a large Arrow or Avro file are read, and their offsets are not known here.
	case r.usesFormatCodec() && f.GetUnit() == workpb.Unit_UNIT_ROWS && size > maxBlockBytes:
	// Add a margin on both sides, for the records that cross the split's start and end.
	case f.GetUnit().IsBytes() && !r.usesRecordNumbers(f):
		margin := int64(minBlockBytes)
		if isOnSSHClient(f, r.options.Roots) {
			margin = sshFetchMarginBytes
		}
		return byteRange{max(sectionSkippedBytes(f)+s.GetFrom()-margin, 0), sectionSkippedBytes(f) + min(s.GetTo()+margin, size)}
	// Expect no range for a large file whose positions are record numbers. A batch may stop long before the file's
	// end, and all batches must request the same blocks so that the disk cache can cache them.
	case f.GetNumbered() && size > maxBlockBytes:
	// The file is read from its start to its end, or is small enough to be fetched whole.
	case f.GetNumbered(), s.GetTo() >= f.GetExtent():
		return byteRange{physicalEndOffset(f) - size, physicalEndOffset(f)}
	}
	return byteRange{}
}

// advanceTo is called when an object is opened. It returns the byte range that is expected to be read, and the
// object's first block if that was prefetched. It also starts prefetching the next objects. On a nil objectPrefetcher,
// it returns an empty range.
func (p *objectPrefetcher) advanceTo(ctx context.Context, f *workpb.Fragment) (byteRange, *objectBlock) {
	if p == nil {
		return byteRange{}, nil
	}
	at, known := p.indexByFragment[f]
	if !known {
		return byteRange{}, nil
	}

	p.lock.Lock()
	defer p.lock.Unlock()
	if at > 0 {
		p.objects[at-1].firstBlock = nil
	}

	// Start to fetch the first blocks of the next objects, up to a total of readAheadBytes.
	remainingBytes := int64(readAheadBytes)
	for i := at; i < min(at+maxPrefetchedObjects, len(p.objects)) && remainingBytes > 0 && !isOverBlockMemoryLimit(); i++ {
		next := &p.objects[i]
		remainingBytes -= next.sequentialRange.firstBlock().size()
		if next.firstBlock != nil {
			continue
		}
		// Ignore an error here. It is reported when the object is opened.
		if r, err := newRemoteObject(next.fragment, p.options); err == nil {
			next.firstBlock = r.startFetch(ctx, next.sequentialRange.firstBlock())
			next.releaseMemory = trackBlockMemory(ctx, next.firstBlock)
		}
	}

	// Stop counting the block's memory here, because the opened file counts it from now on.
	if release := p.objects[at].releaseMemory; release != nil {
		release()
	}
	return p.objects[at].sequentialRange, p.objects[at].firstBlock
}
