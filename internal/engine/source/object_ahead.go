package source

import (
	"context"
	"slices"
	"sync"

	"github.com/millrace/millrace/internal/contract/formats"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// aheadFiles is how many objects are prefetched. It is larger than the number of concurrent requests, so that one
// slow response doesn't stall the others.
const aheadFiles = 2 * bucket.Requests

// fetchAhead prefetches the first blocks of a batch's next objects while the current object is read.
type fetchAhead struct {
	options Options
	places  map[*workpb.Fragment]int // each fragment's index in objects

	lock    sync.Mutex
	objects []upcoming
}

// upcoming is an object that a batch will read, together with its prefetch state.
type upcoming struct {
	fragment *workpb.Fragment
	expected byteRange
	first    *block // the object's first block; nil before it is requested, and after it is read
	release  func() // see countHeld; nil before the request
}

// over returns a Reader that prefetches the objects of the splits. It assumes that the splits are read in order.
func (r *Reader) over(splits []*workpb.Split) *Reader {
	inObject := func(s *workpb.Split) bool { return r.options.isRemote(s.GetSource()) }
	if r.options.ahead != nil || formats.Of(r.input.Format).Scanned || !slices.ContainsFunc(splits, inObject) {
		return r
	}
	a := &fetchAhead{options: r.options, places: map[*workpb.Fragment]int{}}
	for _, s := range splits {
		if expected := r.expectedBytes(s); inObject(s) && expected.size() > 0 {
			a.places[s.GetSource()] = len(a.objects)
			a.objects = append(a.objects, upcoming{fragment: s.GetSource(), expected: expected})
		}
	}
	own := *r
	own.options.ahead = a
	return &own
}

// originMargin is how many extra bytes a host of `run --ssh` fetches before and after a split. It is smaller than
// the margin for a bucket, because an extra request to the user's machine is cheap, and that machine finds the
// record boundaries itself.
const originMargin = 8 << 10

// expectedBytes returns the byte range that a split will read sequentially, or an empty range if that is unknown.
func (r *Reader) expectedBytes(s *workpb.Split) byteRange {
	f := s.GetSource()
	switch size := f.GetSizeBytes(); {
	case r.hasCodec() && f.GetUnit() == workpb.Unit_UNIT_ROWS && size > mostBlock:
	// Add a margin on both sides, for the records that cross the split's start and end.
	case f.GetUnit().IsBytes() && !r.numbered(f):
		margin := int64(leastBlock)
		if atOrigin(f, r.options.Roots) {
			margin = originMargin
		}
		return byteRange{max(skipped(f)+s.GetFrom()-margin, 0), skipped(f) + min(s.GetTo()+margin, size)}
	// Expect no range for a large file whose positions are record numbers. A batch may stop long before the file's
	// end, and all batches must request the same blocks so that the Spool can cache them.
	case f.GetNumbered() && size > mostBlock:
	case f.GetNumbered(), s.GetTo() >= f.GetExtent():
		return byteRange{storedEnd(f) - size, storedEnd(f)}
	}
	return byteRange{}
}

// reach is called when an object is opened. It returns the byte range that is expected to be read, and the
// object's first block if that was prefetched. It also starts prefetching the next objects. On a nil fetchAhead,
// it returns an empty range.
func (a *fetchAhead) reach(ctx context.Context, f *workpb.Fragment) (byteRange, *block) {
	if a == nil {
		return byteRange{}, nil
	}
	at, known := a.places[f]
	if !known {
		return byteRange{}, nil
	}
	a.lock.Lock()
	defer a.lock.Unlock()
	if at > 0 {
		a.objects[at-1].first = nil
	}
	room := int64(aheadBytes)
	for i := at; i < min(at+aheadFiles, len(a.objects)) && room > 0 && !isCrowded(); i++ {
		next := &a.objects[i]
		room -= next.expected.firstBlock().size()
		if next.first != nil {
			continue
		}
		// Ignore an error here. It is reported when the object is opened.
		if r, err := remoteOf(next.fragment, a.options); err == nil {
			next.first = r.fetch(ctx, next.expected.firstBlock())
			next.release = countHeld(ctx, next.first)
		}
	}
	// Stop counting the block's memory here, because the opened file counts it from now on.
	if release := a.objects[at].release; release != nil {
		release()
	}
	return a.objects[at].expected, a.objects[at].first
}
