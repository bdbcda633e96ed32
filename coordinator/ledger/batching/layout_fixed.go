package batching

import (
	"cmp"
	"iter"
	"math"
	"slices"
	"sort"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If the user has fixed the size or number of batches, their boundaries depend only on the plan. To save memory,
// planFixedBatches stores just the number of batches that begin in each fragment (such as a file), and FixedBatchEnd
// computes a boundary on request. For example, {3, 1, 0} cuts one file into three batches, and joins the next two.

// planFixedBatches fills in fixedBatchesPerFragment if the user has fixed the size or number of batches.
func (l *Layout) planFixedBatches(fragments iter.Seq2[int, *workpb.Fragment]) {
	rule := l.cutPolicy.GetRule()
	if rule == workpb.CutRule_CUT_RULE_UNSPECIFIED || rule == workpb.CutRule_CUT_RULE_LATE {
		return
	}

	l.fixedBatchesPerFragment = make([]int32, l.fragmentCount())
	switch {
	case l.fragmentCount() == 0:
	case rule == workpb.CutRule_CUT_RULE_ONE:
		l.fixedBatchesPerFragment[0] = 1
	case rule == workpb.CutRule_CUT_RULE_RECORDS:
		l.planBatchesByRecords()
	case rule == workpb.CutRule_CUT_RULE_BYTES:
		l.planBatchesByBytes(fragments)
	// In the remaining cases, the size is the requested number of batches.
	case l.cutPolicy.GetSize() < int64(l.fragmentCount()):
		l.groupFragmentsIntoBatches()
	default:
		l.divideFragmentsIntoBatches()
	}
}

// planBatchesByRecords plans batches with a fixed number of records. If a fragment lists cuts, each interval
// between two cuts is one batch. Otherwise, if the positions count records, the fragment is cut at each multiple
// of the batch size.
func (l *Layout) planBatchesByRecords() {
	if l.positionUnit != workpb.Unit_UNIT_BYTES {
		l.positionsPerBatch = max(l.cutPolicy.GetSize(), 1)
	}

	for f := range l.fixedBatchesPerFragment {
		cuts := l.fragmentCutPoints(f)
		extent := l.fragmentPositionCount(f)
		switch {
		case l.isUnsplittable[f]:
			l.fixedBatchesPerFragment[f] = 1
		case len(cuts) > 0 || l.positionsPerBatch == 0:
			l.fixedBatchesPerFragment[f] = int32(len(cuts) + 1)
		default:
			l.fixedBatchesPerFragment[f] = int32(min((extent-1)/l.positionsPerBatch+1, math.MaxInt32))
		}
	}
}

// planBatchesByBytes plans batches with a fixed number of bytes. It cuts a large fragment into equal batches,
// and packs several small fragments into one batch.
func (l *Layout) planBatchesByBytes(fragments iter.Seq2[int, *workpb.Fragment]) {
	batchBytes := max(l.cutPolicy.GetSize(), 1)
	var packedBytes, packedFiles int64 // the contents of the latest batch
	for f, fragment := range fragments {
		bytes := cmp.Or(fragment.SizeBytes, fragment.Extent)
		switch {
		case bytes > batchBytes:
			l.fixedBatchesPerFragment[f] = int32(min((bytes-1)/batchBytes+1, l.maxBatchesInFragment(f)))
			packedBytes = batchBytes // so that the next fragment begins a new batch
			packedFiles = 0
		case f > 0 && packedBytes+bytes <= batchBytes && packedFiles < l.maxFilesPerBatch():
			packedBytes += bytes
			packedFiles++
		default:
			l.fixedBatchesPerFragment[f] = 1
			packedBytes = bytes
			packedFiles = 1
		}
	}
}

func (l *Layout) maxFilesPerBatch() int64 {
	if l.cutPolicy.GetMaxFiles() == 0 {
		return 1 << 62 // no limit
	}
	return int64(l.cutPolicy.GetMaxFiles())
}

// groupFragmentsIntoBatches groups neighbouring fragments into batches of about equal size. The cut policy's MaxFiles
// may force more batches than requested.
func (l *Layout) groupFragmentsIntoBatches() {
	requested := max(l.cutPolicy.GetSize(), 1)
	var batches, files int64 // the number of batches so far, and of files in the latest batch
	for f := range l.fixedBatchesPerFragment {
		middle := l.fragmentStarts[f] + (l.fragmentStarts[f+1]-l.fragmentStarts[f])/2
		isPastBoundary := mulDiv(min(batches, requested), int64(l.PositionCount()), requested) <= int64(middle)
		// If few fragments remain, each needs a batch of its own to reach the requested number.
		fewFragmentsLeft := int64(len(l.fixedBatchesPerFragment)-f) <= requested-batches
		wantsNewBatch := batches < requested && (isPastBoundary || fewFragmentsLeft)

		if f == 0 || files == l.maxFilesPerBatch() || wantsNewBatch {
			l.fixedBatchesPerFragment[f] = 1
			batches++
			files = 0
		}
		files++
	}
}

// divideFragmentsIntoBatches divides the requested number of batches among the fragments, in proportion to their sizes.
// Each fragment gets at least one batch. The total is lower than requested if the fragments don't allow enough cuts.
func (l *Layout) divideFragmentsIntoBatches() {
	// Start with the fragments that allow the fewest cuts relative to their size. If such a fragment can't take
	// its share of the batches, the later fragments make up for it.
	order := make([]int, len(l.fixedBatchesPerFragment))
	for f := range order {
		order[f] = f
	}
	density := func(f int) float64 { return float64(l.maxBatchesInFragment(f)) / float64(l.fragmentPositionCount(f)) }
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(density(a), density(b)) })

	const maxExtent = 1 << 61 // can be doubled without overflow
	batchesLeft := l.cutPolicy.GetSize()
	positionsLeft := int64(l.PositionCount())
	for i, f := range order {
		// Doubling and then halving rounds the share to the nearest integer.
		share := (mulDiv(batchesLeft, 2*min(l.fragmentPositionCount(f), maxExtent), positionsLeft) + 1) / 2
		laterFragments := int64(len(order) - i - 1)
		share = max(1, min(share, l.maxBatchesInFragment(f), batchesLeft-laterFragments))

		l.fixedBatchesPerFragment[f] = int32(share)
		batchesLeft -= share
		positionsLeft -= l.fragmentPositionCount(f)
	}
}

// FixedBatchEnd returns the end of the batch that contains p. The layout must have fixed batch boundaries.
func (l *Layout) FixedBatchEnd(p model.Position) model.Position {
	f := l.fragmentAt(p)
	if l.fixedBatchesPerFragment[f] > 1 {
		return l.fragmentStarts[f] + model.Position(l.fixedBatchEndOffset(f, int64(p-l.fragmentStarts[f])))
	}

	// The batch consists of whole fragments, and ends where the next batch begins.
	next := f + 1
	for next < l.fragmentCount() && l.fixedBatchesPerFragment[next] == 0 {
		next++
	}
	return l.fragmentStarts[next]
}

// SkipEqualBatches passes over batches with a fixed number of records without visiting them. Of the batches that overlap
// the range [from, to) within one fragment, it skips all but the last, and returns their number and the start of that last
// batch. For other kinds of batch, it returns 0 and from.
func (l *Layout) SkipEqualBatches(from, to model.Position) (skipped int64, next model.Position) {
	if l.positionsPerBatch == 0 || from >= to {
		return 0, from
	}
	f := l.fragmentAt(from)
	if l.fixedBatchesPerFragment[f] <= 1 || len(l.fragmentCutPoints(f)) > 0 {
		return 0, from
	}

	start := l.fragmentStarts[f]
	firstBatch := int64(from-start) / l.positionsPerBatch
	lastBatch := int64(min(to, l.fragmentStarts[f+1])-1-start) / l.positionsPerBatch
	return lastBatch - firstBatch, max(from, start+model.Position(lastBatch*l.positionsPerBatch))
}

// fixedBatchEndOffset returns the end of the fixed batch that contains an offset in fragment f. The result is an offset
// in the same fragment.
func (l *Layout) fixedBatchEndOffset(f int, offset int64) int64 {
	cuts := l.fragmentCutPoints(f)
	extent := l.fragmentPositionCount(f)
	batches := int64(l.fixedBatchesPerFragment[f])

	// Without listed cuts, the batches have equal sizes.
	if len(cuts) == 0 {
		if l.positionsPerBatch > 0 {
			return min((offset/l.positionsPerBatch+1)*l.positionsPerBatch, extent)
		}
		boundary := mulDiv(offset, batches, extent) + 1
		for mulDiv(boundary, extent, batches) <= offset {
			boundary++
		}
		return mulDiv(boundary, extent, batches)
	}

	// Otherwise, the batches have equal numbers of intervals between cuts.
	intervals := int64(len(cuts)) + 1
	interval := int64(sort.Search(len(cuts), func(i int) bool { return cuts[i] > offset }))
	for boundary := mulDiv(interval, batches, intervals) + 1; boundary < batches; boundary++ {
		if end := cuts[mulDiv(boundary, intervals, batches)-1]; end > offset {
			return end
		}
	}
	return extent
}

// maxBatchesInFragment returns the maximum number of batches into which fragment f can be cut.
func (l *Layout) maxBatchesInFragment(f int) int64 {
	cuts := l.fragmentCutPoints(f)
	switch {
	case l.isUnsplittable[f]:
		return 1
	case len(cuts) > 0:
		return int64(len(cuts)) + 1
	}
	return min(l.fragmentPositionCount(f), math.MaxInt32)
}
