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

// Layout maps a stage's fragments to one sequence of positions. If the user has fixed the size or number of
// batches, it also holds the batch boundaries. A Layout depends only on the plan. It takes at most
// BytesPerFragment bytes for each fragment, plus 8 bytes for each cut.
type Layout struct {
	cut      *workpb.Cut
	first    int              // the index of the first fragment in the plan
	starts   []model.Position // where each fragment starts, plus the end of the last fragment
	whole    []bool           // whole[i] is true if fragment i can't be split
	cuts     []int64          // the allowed cuts of all fragments, as offsets within each fragment
	firstCut []int32          // where each fragment's cuts start in cuts, plus a final len(cuts)
	bytes    int64            // the total size of the fragments; 0 if they have no size
	groups   int              // how many row groups there would be if all had the size of the largest
	unit     workpb.Unit
	keyed    bool // the outputs go into an exchange
	// pieces holds the number of batches for each fragment, if the user has fixed the size or number of batches. 0
	// means that the fragment joins the previous batch. The slice is nil if batches are sized by measured speed.
	pieces []int32
	stride int64 // positions per batch, if the user has fixed the records per batch
}

// BytesPerFragment is the memory that a Layout takes for a fragment without cuts.
const BytesPerFragment = 17

// New returns the layout of a scanning stage. The plan must have passed model.Check.
func New(p *workpb.Plan, s *workpb.StagePlan) *Layout {
	first, end := model.ScanOf(s, model.Count(p))
	n := end - first
	y := &Layout{
		cut: s.Cut, first: first, unit: workpb.Unit_UNIT_BYTES, keyed: model.Keyed(s),
		starts: make([]model.Position, n+1), whole: make([]bool, n), firstCut: make([]int32, n+1),
	}
	largest := int64(1)
	for i, f := range model.Scanned(p, s) {
		y.starts[i+1] = y.starts[i] + model.Position(f.Extent)
		y.whole[i] = y.cut.GetWholeFiles() || f.Whole
		y.cuts = append(y.cuts, f.Cuts...)
		y.firstCut[i+1] = int32(len(y.cuts))
		y.bytes += f.SizeBytes
		largest = max(largest, largestGroup(f))
		if i == 0 && f.Unit != workpb.Unit_UNIT_UNSPECIFIED {
			y.unit = f.Unit
		}
	}
	const tinyRest = 0.1 // of a group; it would keep no slot busy
	y.groups = int(math.Ceil(float64(y.Total())/float64(largest) - tinyRest))
	if p.FileList != nil {
		y.unit = cmp.Or(tableUnit(s), y.unit)
	}
	y.fix(model.Scanned(p, s))
	return y
}

// largestGroup returns the size of the largest part that a fragment's cuts make of it.
func largestGroup(f *workpb.Fragment) (size int64) {
	start := int64(0)
	for _, end := range f.Cuts {
		size = max(size, end-start)
		start = end
	}
	return max(size, f.Extent-start)
}

// tableUnit returns the unit of positions, bytes or rows, for the table that a stage scans. A file list doesn't
// record this unit. If the stage scans the job's source instead of a table, the result is UNIT_UNSPECIFIED.
func tableUnit(s *workpb.StagePlan) workpb.Unit {
	switch f := formats.Of(s.GetScan().GetTable().GetFiles().GetFormat()); {
	case f.Text:
		return workpb.Unit_UNIT_BYTES
	case f.Binary():
		return workpb.Unit_UNIT_ROWS
	}
	return workpb.Unit_UNIT_UNSPECIFIED
}

func (y *Layout) count() int { return len(y.whole) }

func (y *Layout) extent(f int) int64 { return int64(y.starts[f+1] - y.starts[f]) }

func (y *Layout) cutsOf(f int) []int64 { return y.cuts[y.firstCut[f]:y.firstCut[f+1]] }

// Total returns how many positions there are.
func (y *Layout) Total() model.Position { return y.starts[len(y.starts)-1] }

// at returns the fragment that a position lies in.
func (y *Layout) at(p model.Position) int {
	return sort.Search(y.count(), func(i int) bool { return y.starts[i+1] > p })
}

// split returns the part of [from, to) that lies in fragment f.
func (y *Layout) split(f int, from, to model.Position) *workpb.Split {
	start := y.starts[f]
	return &workpb.Split{Fragment: uint32(y.first + f), From: int64(max(from, start) - start), To: int64(min(to, y.starts[f+1]) - start)}
}

// Splits returns one split for each fragment that [from, to) touches. It leaves the Source field of the splits
// unset.
func (y *Layout) Splits(from, to model.Position) []*workpb.Split {
	f := y.at(from)
	last := f
	for y.starts[last+1] < to {
		last++
	}
	out := make([]*workpb.Split, 0, last-f+1)
	for ; f <= last; f++ {
		out = append(out, y.split(f, from, to))
	}
	return out
}

// Ends returns the first and the last split of [from, to). It returns a single split if the range lies in one
// fragment.
func (y *Layout) Ends(from, to model.Position) []*workpb.Split {
	if first, last := y.at(from), y.at(to-1); first < last {
		return []*workpb.Split{y.split(first, from, to), y.split(last, from, to)}
	}
	return y.Splits(from, to)
}

// Start returns the first position at or after p where a batch may start. Without a fixed batch size, that is never
// inside a row group.
func (y *Layout) Start(p model.Position) model.Position {
	if p <= 0 || p >= y.Total() {
		return p
	}
	if y.pieces != nil {
		return y.Next(p - 1)
	}
	f := y.at(p)
	cuts := y.cutsOf(f)
	offset := int64(p - y.starts[f])
	startsAnywhere := len(cuts) == 0 && !y.whole[f] && y.unit != workpb.Unit_UNIT_ROWS
	switch i := sort.Search(len(cuts), func(i int) bool { return cuts[i] >= offset }); {
	case offset == 0 || startsAnywhere:
		return p
	case i < len(cuts) && !y.whole[f]:
		return y.starts[f] + model.Position(cuts[i])
	}
	return y.starts[f+1]
}

// SizeOf estimates the bytes in [from, to).
func (y *Layout) SizeOf(from, to model.Position) int64 {
	if y.unit == workpb.Unit_UNIT_BYTES {
		return int64(to - from)
	}
	return mulDiv(y.bytes, int64(to-from), int64(y.Total()))
}

// mulDiv returns a*b/c without intermediate overflow. The arguments must be positive, and the result must fit in
// an int64.
func mulDiv(a, b, c int64) int64 {
	hi, lo := bits.Mul64(uint64(a), uint64(b))
	q, _ := bits.Div64(hi, lo, uint64(c))
	return int64(q)
}

// Next returns the end of the batch that contains p. The layout must have fixed batch boundaries.
func (y *Layout) Next(p model.Position) model.Position {
	f := y.at(p)
	if y.pieces[f] > 1 {
		return y.starts[f] + model.Position(y.piece(f, int64(p-y.starts[f])))
	}
	for f++; f < y.count() && y.pieces[f] == 0; f++ {
	}
	return y.starts[f]
}

// piece returns the end of the fixed batch that contains an offset in fragment f. The result is an offset in the
// same fragment.
func (y *Layout) piece(f int, offset int64) int64 {
	cuts := y.cutsOf(f)
	extent := y.extent(f)
	k := int64(y.pieces[f])
	switch n := int64(len(cuts)) + 1; {
	case y.stride > 0 && n == 1:
		return min((offset/y.stride+1)*y.stride, extent)
	case n == 1:
		j := mulDiv(offset, k, extent) + 1
		for mulDiv(j, extent, k) <= offset {
			j++
		}
		return mulDiv(j, extent, k)
	default:
		i := int64(sort.Search(len(cuts), func(i int) bool { return cuts[i] > offset }))
		for j := mulDiv(i, k, n) + 1; j < k; j++ {
			if at := cuts[mulDiv(j, n, k)-1]; at > offset {
				return at
			}
		}
		return extent
	}
}

// most returns the maximum number of batches into which fragment f can be cut.
func (y *Layout) most(f int) int64 {
	cuts := y.cutsOf(f)
	switch {
	case y.whole[f]:
		return 1
	case len(cuts) > 0:
		return int64(len(cuts)) + 1
	}
	return min(y.extent(f), 1<<31-1)
}

// fix computes the batch boundaries (y.pieces) if the user has fixed the size or number of batches.
func (y *Layout) fix(fragments iter.Seq2[int, *workpb.Fragment]) {
	if y.cut.GetRule() == workpb.CutRule_CUT_RULE_UNSPECIFIED || y.cut.GetRule() == workpb.CutRule_CUT_RULE_LATE {
		return
	}
	y.pieces = make([]int32, y.count())
	n := int64(y.count())
	switch {
	case n == 0:
	case y.cut.GetRule() == workpb.CutRule_CUT_RULE_ONE:
		y.pieces[0] = 1
	case y.cut.GetRule() == workpb.CutRule_CUT_RULE_RECORDS:
		y.fixRecords()
	case y.cut.GetRule() == workpb.CutRule_CUT_RULE_BYTES:
		y.fixBytes(fragments)
	case y.cut.GetSize() < n:
		y.fixGroups()
	default:
		y.fixPieces()
	}
}

// fixRecords computes y.pieces for a fixed number of records per batch. If a fragment lists cuts, each interval
// between two cuts is one batch. Otherwise, if the positions count records, the fragment is cut at each multiple
// of the batch size.
func (y *Layout) fixRecords() {
	if y.unit != workpb.Unit_UNIT_BYTES {
		y.stride = max(y.cut.GetSize(), 1)
	}
	for f := range y.pieces {
		cuts := y.cutsOf(f)
		extent := y.extent(f)
		switch {
		case y.whole[f]:
			y.pieces[f] = 1
		case len(cuts) > 0 || y.stride == 0:
			y.pieces[f] = int32(len(cuts) + 1)
		default:
			y.pieces[f] = int32(min((extent-1)/y.stride+1, 1<<31-1))
		}
	}
}

// fixBytes computes y.pieces for a fixed number of bytes per batch. It cuts a large fragment into equal batches,
// and packs several small fragments into one batch.
func (y *Layout) fixBytes(fragments iter.Seq2[int, *workpb.Fragment]) {
	size := max(y.cut.GetSize(), 1)
	var packed, files int64
	for f, fragment := range fragments {
		bytes := cmp.Or(fragment.SizeBytes, fragment.Extent)
		switch {
		case bytes > size:
			y.pieces[f] = int32(min((bytes-1)/size+1, y.most(f)))
			// the next fragment begins a new batch
			packed = size
			files = 0
		case f > 0 && packed+bytes <= size && files < y.maxFiles():
			packed += bytes
			files++
		default:
			y.pieces[f] = 1
			packed = bytes
			files = 1
		}
	}
}

func (y *Layout) maxFiles() int64 {
	if y.cut.GetMaxFiles() == 0 {
		return 1 << 62
	}
	return int64(y.cut.GetMaxFiles())
}

// fixGroups groups neighbouring fragments into batches of about equal size. MaxFiles may force more
// batches than requested.
func (y *Layout) fixGroups() {
	n := max(y.cut.GetSize(), 1)
	var group, files int64 // the number of groups so far, and of files in the last group
	for f := range y.pieces {
		middle := y.starts[f] + (y.starts[f+1]-y.starts[f])/2
		due := mulDiv(min(group, n), int64(y.Total()), n) <= int64(middle)
		scarce := int64(len(y.pieces)-f) <= n-group // so few fragments remain that each needs its own group
		wanted := group < n && (due || scarce)
		if f == 0 || files == y.maxFiles() || wanted {
			y.pieces[f] = 1
			group++
			files = 0
		}
		files++
	}
}

// fixPieces divides the requested number of batches among the fragments, in proportion to their sizes. Each
// fragment gets at least one batch. The total is lower than requested if the fragments don't allow enough cuts.
func (y *Layout) fixPieces() {
	left := y.cut.GetSize()
	order := make([]int, len(y.pieces))
	for f := range order {
		order[f] = f
	}
	// Start with the fragments that allow the fewest cuts relative to their size. If such a fragment can't take
	// its share of the batches, the later fragments make up for it.
	density := func(f int) float64 { return float64(y.most(f)) / float64(y.extent(f)) }
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(density(a), density(b)) })
	extent := int64(y.Total())
	for i, f := range order {
		share := (mulDiv(left, 2*min(y.extent(f), 1<<61), extent) + 1) / 2
		share = max(1, min(share, y.most(f), left-int64(len(order)-i-1)))
		y.pieces[f] = int32(share)
		left -= share
		extent -= y.extent(f)
	}
}

// Finished counts the fragments whose last position is in [from, to).
func (y *Layout) Finished(from, to model.Position) int {
	if to >= y.Total() {
		return y.count() - y.at(from)
	}
	return y.at(to) - y.at(from)
}

// IsWholeFile reports whether [from, to) is one fragment that can't be split.
func (y *Layout) IsWholeFile(from, to model.Position) bool {
	f := y.at(from)
	return y.whole[f] && to == y.starts[f+1]
}
