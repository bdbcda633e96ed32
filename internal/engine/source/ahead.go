package source

import (
	"context"
	"slices"
	"sync"

	"github.com/millrace/millrace/internal/bucket"
	"github.com/millrace/millrace/internal/formats"
	workpb "github.com/millrace/millrace/internal/workv1"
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

// upcoming is an object of a batch.
type upcoming struct {
	fragment *workpb.Fragment
	expected byteRange
	first    *block // nil until it is requested, and again after it is read
	release  func() // see countHeld; nil before the request
}

// over returns a reader that expects the splits to be read in order.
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

// originMargin is how many bytes a host fetches on each side of a split. It is smaller than the margin for a
// bucket, because an extra request is cheap, and the origin finds the record boundaries.
const originMargin = 8 << 10

// expectedBytes returns the byte range that a split will read sequentially, or an empty range if that is unknown.
func (r *Reader) expectedBytes(s *workpb.Split) byteRange {
	f := s.GetSource()
	switch size := f.GetSizeBytes(); {
	case r.hasCodec() && f.GetUnit() == workpb.Unit_UNIT_ROWS && size > mostBlock:
	case f.GetUnit().IsBytes() && !r.numbered(f): // the margins hold the records at both cuts
		margin := int64(leastBlock)
		if atOrigin(f, r.options.Roots) {
			margin = originMargin
		}
		return byteRange{max(skipped(f)+s.GetFrom()-margin, 0), skipped(f) + min(s.GetTo()+margin, size)}
	case f.GetNumbered() && size > mostBlock: // a batch may stop early, and all batches must ask the Spool for the same blocks
	case f.GetNumbered(), s.GetTo() >= f.GetExtent():
		return byteRange{storedEnd(f) - size, storedEnd(f)}
	}
	return byteRange{}
}

// reach is called when an object is opened. It returns the object's expected byte range and its prefetched first
// block, which may be nil. It also starts the requests for the next objects. A nil fetchAhead returns an empty
// range.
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
		if room -= next.expected.firstBlock().size(); next.first != nil {
			continue
		}
		if r, err := remoteOf(next.fragment, a.options); err == nil { // opening the object reports the error
			next.first = r.fetch(ctx, next.expected.firstBlock())
			next.release = countHeld(ctx, next.first)
		}
	}
	if release := a.objects[at].release; release != nil { // from now on, the opened file counts the block
		release()
	}
	return a.objects[at].expected, a.objects[at].first
}
