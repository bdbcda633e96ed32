package batching

import (
	"cmp"
	"iter"
	"math"
	"math/bits"
	"slices"
	"sort"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/formats"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A fragment is one element of a stage's input, such as a file. A stage's fragments are laid end to end, so that a
// batch is simply a range of positions. For example, two text files of 100 and 50 bytes occupy [0, 100) and [100, 150).
// The batch [80, 120) then consists of two splits: the last 20 bytes of one file, and the first 20 of the other.
//
// Positions count bytes, rows or records, depending on the format. A fragment may list cuts, which are the offsets at
// which a batch should start, such as the boundaries of Parquet row groups.

// Layout maps a stage's fragments to one sequence of positions. If the user has fixed the size or number of
// batches, it also holds the batch boundaries. A Layout depends only on the plan. It takes at most
// LayoutBytesPerFragment bytes for each fragment, plus 8 bytes for each cut.
type Layout struct {
	cutSettings        *workpb.CutPolicy
	firstFragmentIndex int              // the index of the first fragment in the plan
	fragmentStarts     []model.Position // where each fragment starts, plus the end of the last fragment
	isUnsplittable     []bool           // isUnsplittable[i] is true if fragment i can't be split
	cutPoints          []int64          // the allowed cuts of all fragments, as offsets within each fragment
	firstCutIndex      []int32          // where each fragment's cuts start in cutPoints, plus a final len(cutPoints)
	totalBytes         int64            // the total size of the fragments; 0 if they have no size
	estimatedRowGroups int              // how many row groups there would be if all had the size of the largest
	positionUnit       workpb.Unit
	hasKeyedOutput     bool // the outputs go into an exchange

	// fixedBatchCounts holds the number of batches for each fragment, if the user has fixed the size or number of
	// batches. 0 means that the fragment joins the previous batch. The slice is nil if batches are sized by measured
	// speed.
	fixedBatchCounts  []int32
	positionsPerBatch int64 // positions per batch, if the user has fixed the records per batch
}

// LayoutBytesPerFragment is the memory that a Layout takes for a fragment without cuts.
const LayoutBytesPerFragment = 17

// NewScanLayout returns the layout of a scanning stage. The plan must have passed model.ValidatePlan.
func NewScanLayout(p *workpb.Plan, s *workpb.StagePlan) *Layout {
	first, end := model.ScannedFragmentRange(s, model.FragmentCount(p))
	n := end - first
	l := &Layout{
		cutSettings:        s.Cut,
		firstFragmentIndex: first,
		fragmentStarts:     make([]model.Position, n+1),
		isUnsplittable:     make([]bool, n),
		firstCutIndex:      make([]int32, n+1),
		positionUnit:       workpb.Unit_UNIT_BYTES,
		hasKeyedOutput:     model.HasKeyedOutput(s),
	}

	largestGroup := int64(1)
	for i, f := range model.ScannedFragments(p, s) {
		l.fragmentStarts[i+1] = l.fragmentStarts[i] + model.Position(f.Extent)
		l.isUnsplittable[i] = l.cutSettings.GetWholeFiles() || f.Whole
		l.cutPoints = append(l.cutPoints, f.Cuts...)
		l.firstCutIndex[i+1] = int32(len(l.cutPoints))
		l.totalBytes += f.SizeBytes
		largestGroup = max(largestGroup, largestRowGroupSize(f))
		if i == 0 && f.Unit != workpb.Unit_UNIT_UNSPECIFIED {
			l.positionUnit = f.Unit
		}
	}

	const negligibleShare = 0.1 // a remainder below this share of a row group would keep no slot busy
	l.estimatedRowGroups = int(math.Ceil(float64(l.PositionCount())/float64(largestGroup) - negligibleShare))
	if p.FileList != nil {
		l.positionUnit = cmp.Or(scannedTableUnit(s), l.positionUnit)
	}
	l.planFixedBatches(model.ScannedFragments(p, s))
	return l
}

// largestRowGroupSize returns the largest distance between two neighbouring cuts or ends of a fragment.
func largestRowGroupSize(f *workpb.Fragment) (size int64) {
	start := int64(0)
	for _, end := range f.Cuts {
		size = max(size, end-start)
		start = end
	}
	return max(size, f.Extent-start)
}

// scannedTableUnit returns the unit of positions, bytes or rows, for the table that a stage scans. A file list doesn't
// record this unit. If the stage scans the job's source instead of a table, the result is UNIT_UNSPECIFIED.
func scannedTableUnit(s *workpb.StagePlan) workpb.Unit {
	switch f := formats.Of(s.GetScan().GetTable().GetFiles().GetFormat()); {
	case f.Text:
		return workpb.Unit_UNIT_BYTES
	case f.Binary():
		return workpb.Unit_UNIT_ROWS
	}
	return workpb.Unit_UNIT_UNSPECIFIED
}

func (l *Layout) fragmentCount() int { return len(l.isUnsplittable) }

func (l *Layout) fragmentExtent(f int) int64 {
	return int64(l.fragmentStarts[f+1] - l.fragmentStarts[f])
}

func (l *Layout) fragmentCutPoints(f int) []int64 {
	return l.cutPoints[l.firstCutIndex[f]:l.firstCutIndex[f+1]]
}

// PositionCount returns how many positions there are.
func (l *Layout) PositionCount() model.Position { return l.fragmentStarts[len(l.fragmentStarts)-1] }

// fragmentAt returns the fragment that a position lies in.
func (l *Layout) fragmentAt(p model.Position) int {
	return sort.Search(l.fragmentCount(), func(i int) bool { return l.fragmentStarts[i+1] > p })
}

// splitInFragment returns the part of [from, to) that lies in fragment f.
func (l *Layout) splitInFragment(f int, from, to model.Position) *workpb.Split {
	start := l.fragmentStarts[f]
	return &workpb.Split{
		Fragment: uint32(l.firstFragmentIndex + f),
		From:     int64(max(from, start) - start),
		To:       int64(min(to, l.fragmentStarts[f+1]) - start),
	}
}

// Splits returns one split for each fragment that [from, to) touches. It leaves the Source field of the splits
// unset.
func (l *Layout) Splits(from, to model.Position) []*workpb.Split {
	first := l.fragmentAt(from)
	last := first
	for l.fragmentStarts[last+1] < to {
		last++
	}

	splits := make([]*workpb.Split, 0, last-first+1)
	for f := first; f <= last; f++ {
		splits = append(splits, l.splitInFragment(f, from, to))
	}
	return splits
}

// FirstAndLastSplit returns the first and the last split of [from, to). It returns a single split if the range lies in
// one fragment.
func (l *Layout) FirstAndLastSplit(from, to model.Position) []*workpb.Split {
	if first, last := l.fragmentAt(from), l.fragmentAt(to-1); first < last {
		return []*workpb.Split{l.splitInFragment(first, from, to), l.splitInFragment(last, from, to)}
	}
	return l.Splits(from, to)
}

// NextAllowedStart returns the first position at or after p where a batch may start. Without a fixed batch size, that
// is never inside a row group.
func (l *Layout) NextAllowedStart(p model.Position) model.Position {
	if p <= 0 || p >= l.PositionCount() {
		return p
	}
	if l.fixedBatchCounts != nil {
		return l.FixedBatchEnd(p - 1)
	}

	f := l.fragmentAt(p)
	cuts := l.fragmentCutPoints(f)
	offset := int64(p - l.fragmentStarts[f])
	startsAnywhere := len(cuts) == 0 && !l.isUnsplittable[f] && l.positionUnit != workpb.Unit_UNIT_ROWS
	if offset == 0 || startsAnywhere {
		return p
	}

	nextCut := sort.Search(len(cuts), func(i int) bool { return cuts[i] >= offset })
	if nextCut < len(cuts) && !l.isUnsplittable[f] {
		return l.fragmentStarts[f] + model.Position(cuts[nextCut])
	}
	return l.fragmentStarts[f+1]
}

// EstimateBytes estimates the bytes in [from, to).
func (l *Layout) EstimateBytes(from, to model.Position) int64 {
	if l.positionUnit == workpb.Unit_UNIT_BYTES {
		return int64(to - from)
	}
	return mulDiv(l.totalBytes, int64(to-from), int64(l.PositionCount()))
}

// mulDiv returns a*b/c without intermediate overflow. The arguments must be positive, and the result must fit in
// an int64.
func mulDiv(a, b, c int64) int64 {
	hi, lo := bits.Mul64(uint64(a), uint64(b))
	q, _ := bits.Div64(hi, lo, uint64(c))
	return int64(q)
}

// FixedBatchEnd returns the end of the batch that contains p. The layout must have fixed batch boundaries.
func (l *Layout) FixedBatchEnd(p model.Position) model.Position {
	f := l.fragmentAt(p)
	if l.fixedBatchCounts[f] > 1 {
		return l.fragmentStarts[f] + model.Position(l.fixedBatchEndOffset(f, int64(p-l.fragmentStarts[f])))
	}

	// The batch consists of whole fragments, and ends where the next batch begins.
	next := f + 1
	for next < l.fragmentCount() && l.fixedBatchCounts[next] == 0 {
		next++
	}
	return l.fragmentStarts[next]
}

// fixedBatchEndOffset returns the end of the fixed batch that contains an offset in fragment f. The result is an offset
// in the same fragment.
func (l *Layout) fixedBatchEndOffset(f int, offset int64) int64 {
	cuts := l.fragmentCutPoints(f)
	extent := l.fragmentExtent(f)
	batches := int64(l.fixedBatchCounts[f])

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
	return min(l.fragmentExtent(f), math.MaxInt32)
}

// planFixedBatches fills in fixedBatchCounts if the user has fixed the size or number of batches.
func (l *Layout) planFixedBatches(fragments iter.Seq2[int, *workpb.Fragment]) {
	rule := l.cutSettings.GetRule()
	if rule == workpb.CutRule_CUT_RULE_UNSPECIFIED || rule == workpb.CutRule_CUT_RULE_LATE {
		return
	}

	l.fixedBatchCounts = make([]int32, l.fragmentCount())
	switch {
	case l.fragmentCount() == 0:
	case rule == workpb.CutRule_CUT_RULE_ONE:
		l.fixedBatchCounts[0] = 1
	case rule == workpb.CutRule_CUT_RULE_RECORDS:
		l.planBatchesByRecords()
	case rule == workpb.CutRule_CUT_RULE_BYTES:
		l.planBatchesByBytes(fragments)
	// In the remaining cases, the size is the requested number of batches.
	case l.cutSettings.GetSize() < int64(l.fragmentCount()):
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
		l.positionsPerBatch = max(l.cutSettings.GetSize(), 1)
	}

	for f := range l.fixedBatchCounts {
		cuts := l.fragmentCutPoints(f)
		extent := l.fragmentExtent(f)
		switch {
		case l.isUnsplittable[f]:
			l.fixedBatchCounts[f] = 1
		case len(cuts) > 0 || l.positionsPerBatch == 0:
			l.fixedBatchCounts[f] = int32(len(cuts) + 1)
		default:
			l.fixedBatchCounts[f] = int32(min((extent-1)/l.positionsPerBatch+1, math.MaxInt32))
		}
	}
}

// planBatchesByBytes plans batches with a fixed number of bytes. It cuts a large fragment into equal batches,
// and packs several small fragments into one batch.
func (l *Layout) planBatchesByBytes(fragments iter.Seq2[int, *workpb.Fragment]) {
	batchBytes := max(l.cutSettings.GetSize(), 1)
	var packedBytes, packedFiles int64 // the contents of the latest batch
	for f, fragment := range fragments {
		bytes := cmp.Or(fragment.SizeBytes, fragment.Extent)
		switch {
		case bytes > batchBytes:
			l.fixedBatchCounts[f] = int32(min((bytes-1)/batchBytes+1, l.maxBatchesInFragment(f)))
			packedBytes = batchBytes // so that the next fragment begins a new batch
			packedFiles = 0
		case f > 0 && packedBytes+bytes <= batchBytes && packedFiles < l.maxFilesPerBatch():
			packedBytes += bytes
			packedFiles++
		default:
			l.fixedBatchCounts[f] = 1
			packedBytes = bytes
			packedFiles = 1
		}
	}
}

func (l *Layout) maxFilesPerBatch() int64 {
	if l.cutSettings.GetMaxFiles() == 0 {
		return 1 << 62 // no limit
	}
	return int64(l.cutSettings.GetMaxFiles())
}

// groupFragmentsIntoBatches groups neighbouring fragments into batches of about equal size. MaxFiles may force more
// batches than requested.
func (l *Layout) groupFragmentsIntoBatches() {
	requested := max(l.cutSettings.GetSize(), 1)
	var batches, files int64 // the number of batches so far, and of files in the latest batch
	for f := range l.fixedBatchCounts {
		middle := l.fragmentStarts[f] + (l.fragmentStarts[f+1]-l.fragmentStarts[f])/2
		isPastBoundary := mulDiv(min(batches, requested), int64(l.PositionCount()), requested) <= int64(middle)
		// If few fragments remain, each needs a batch of its own to reach the requested number.
		fewFragmentsLeft := int64(len(l.fixedBatchCounts)-f) <= requested-batches
		wantsNewBatch := batches < requested && (isPastBoundary || fewFragmentsLeft)

		if f == 0 || files == l.maxFilesPerBatch() || wantsNewBatch {
			l.fixedBatchCounts[f] = 1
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
	order := make([]int, len(l.fixedBatchCounts))
	for f := range order {
		order[f] = f
	}
	density := func(f int) float64 { return float64(l.maxBatchesInFragment(f)) / float64(l.fragmentExtent(f)) }
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(density(a), density(b)) })

	const maxExtent = 1 << 61 // can be doubled without overflow
	batchesLeft := l.cutSettings.GetSize()
	positionsLeft := int64(l.PositionCount())
	for i, f := range order {
		// Doubling and then halving rounds the share to the nearest integer.
		share := (mulDiv(batchesLeft, 2*min(l.fragmentExtent(f), maxExtent), positionsLeft) + 1) / 2
		laterFragments := int64(len(order) - i - 1)
		share = max(1, min(share, l.maxBatchesInFragment(f), batchesLeft-laterFragments))

		l.fixedBatchCounts[f] = int32(share)
		batchesLeft -= share
		positionsLeft -= l.fragmentExtent(f)
	}
}

// CountFragmentsEndingIn counts the fragments whose last position is in [from, to).
func (l *Layout) CountFragmentsEndingIn(from, to model.Position) int {
	if to >= l.PositionCount() {
		return l.fragmentCount() - l.fragmentAt(from)
	}
	return l.fragmentAt(to) - l.fragmentAt(from)
}

// IsUnsplittableFile reports whether [from, to) is one fragment that can't be split.
func (l *Layout) IsUnsplittableFile(from, to model.Position) bool {
	f := l.fragmentAt(from)
	return l.isUnsplittable[f] && to == l.fragmentStarts[f+1]
}
