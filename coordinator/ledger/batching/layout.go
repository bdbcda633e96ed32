package batching

import (
	"cmp"
	"math"
	"math/bits"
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
	cutPolicy               *workpb.CutPolicy
	firstFragmentIndex      int              // the index of the first fragment in the plan
	fragmentStarts          []model.Position // where each fragment starts, plus the end of the last fragment
	isUnsplittable          []bool           // isUnsplittable[i] is true if fragment i can't be split
	cutPoints               []int64          // the allowed cuts of all fragments, as offsets within each fragment
	cutPointStartByFragment []int32          // where each fragment's cuts start in cutPoints, plus a final len(cutPoints)
	totalBytes              int64            // the total size of the fragments; 0 if they have no size
	estimatedRowGroups      int              // how many row groups there would be if all had the size of the largest
	positionUnit            workpb.Unit
	writesShuffleOutput     bool

	// fixedBatchesPerFragment holds the number of batches for each fragment, if the user has fixed the size or number
	// of batches. 0 means that the fragment joins the previous batch. The slice is nil if batches are sized by measured
	// speed.
	fixedBatchesPerFragment []int32
	positionsPerBatch       int64 // positions per batch, if the user has fixed the records per batch
}

// LayoutBytesPerFragment is the memory that a Layout takes for a fragment without cuts.
const LayoutBytesPerFragment = 17

// NewScanLayout returns the layout of a scanning stage. The plan must have passed model.ValidatePlan.
func NewScanLayout(p *workpb.Plan, s *workpb.StagePlan) *Layout {
	first, end := model.ScannedFragmentRange(s, model.FragmentCount(p))
	n := end - first
	l := &Layout{
		cutPolicy:               s.Cut,
		firstFragmentIndex:      first,
		fragmentStarts:          make([]model.Position, n+1),
		isUnsplittable:          make([]bool, n),
		cutPointStartByFragment: make([]int32, n+1),
		positionUnit:            workpb.Unit_UNIT_BYTES,
		writesShuffleOutput:     model.HasKeySortedOutput(s),
	}

	largestGroup := int64(1)
	for i, f := range model.ScannedFragments(p, s) {
		l.fragmentStarts[i+1] = l.fragmentStarts[i] + model.Position(f.Extent)
		l.isUnsplittable[i] = l.cutPolicy.GetWholeFiles() || f.Whole
		l.cutPoints = append(l.cutPoints, f.Cuts...)
		l.cutPointStartByFragment[i+1] = int32(len(l.cutPoints))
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
	switch f := formats.Lookup(s.GetScan().GetTable().GetFiles().GetFormat()); {
	case f.IsText:
		return workpb.Unit_UNIT_BYTES
	case f.IsBinary():
		return workpb.Unit_UNIT_ROWS
	}
	return workpb.Unit_UNIT_UNSPECIFIED
}

func (l *Layout) fragmentCount() int { return len(l.isUnsplittable) }

func (l *Layout) fragmentPositionCount(f int) int64 {
	return int64(l.fragmentStarts[f+1] - l.fragmentStarts[f])
}

func (l *Layout) fragmentCutPoints(f int) []int64 {
	return l.cutPoints[l.cutPointStartByFragment[f]:l.cutPointStartByFragment[f+1]]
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

// NextAllowedBatchStart returns the first position at or after p where a batch may start. Without a fixed batch size,
// that is never inside a row group.
func (l *Layout) NextAllowedBatchStart(p model.Position) model.Position {
	if p <= 0 || p >= l.PositionCount() {
		return p
	}
	if l.fixedBatchesPerFragment != nil {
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
