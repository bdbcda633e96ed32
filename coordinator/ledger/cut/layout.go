package cut

import (
	"cmp"
	"math/bits"
	"slices"
	"sort"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// Layout maps a source's fragments to one line of positions, and holds the cuts of a fixed rule. It
// depends only on the plan.
type Layout struct {
	fragments []plan.Fragment
	cut       plan.Cut
	starts    []plan.Position // of each fragment, and the end of the last
	bytes     int64           // of all fragments; 0 if they have no size
	unit      plan.Unit
	// pieces is the number of batches per fragment under a fixed rule. 0 means that the fragment
	// joins the previous batch. The slice is nil if batches are cut late.
	pieces []int32
	stride int64 // positions per piece, if the rule fixes that
}

// New lays out fragments, to be cut by a rule.
func New(fragments []plan.Fragment, cut plan.Cut) *Layout {
	y := &Layout{fragments: fragments, cut: cut, starts: make([]plan.Position, len(fragments)+1), unit: plan.UnitBytes}
	for i := range fragments {
		y.starts[i+1] = y.starts[i] + plan.Position(fragments[i].Extent)
		y.bytes += fragments[i].SizeBytes
	}
	if len(fragments) > 0 && fragments[0].Unit != plan.UnitUnspecified {
		y.unit = fragments[0].Unit
	}
	y.fix()
	return y
}

// Total returns how many positions there are.
func (y *Layout) Total() plan.Position { return y.starts[len(y.starts)-1] }

// at returns the fragment that a position lies in.
func (y *Layout) at(p plan.Position) int {
	return sort.Search(len(y.fragments), func(i int) bool { return y.starts[i+1] > p })
}

// whole reports whether a fragment must be one split.
func (y *Layout) whole(f int) bool {
	fr := &y.fragments[f]
	return y.cut.WholeFiles || fr.Whole || fr.Unindexed > 0 && len(fr.Cuts) == 0
}

// Splits returns the splits of [from, to).
func (y *Layout) Splits(from, to plan.Position) []plan.Split {
	f := y.at(from)
	last := f
	for y.starts[last+1] < to {
		last++
	}
	out := make([]plan.Split, 0, last-f+1)
	for ; f <= last; f++ {
		start := y.starts[f]
		out = append(out, plan.Split{Fragment: f, From: int64(max(from, start) - start), To: int64(min(to, y.starts[f+1]) - start)})
	}
	return out
}

// Start returns the first position at or after p where a batch may start.
func (y *Layout) Start(p plan.Position) plan.Position {
	if p <= 0 || p >= y.Total() {
		return p
	}
	if y.pieces != nil {
		return y.Next(p - 1)
	}
	f := y.at(p)
	fr, offset := &y.fragments[f], int64(p-y.starts[f])
	switch i := sort.Search(len(fr.Cuts), func(i int) bool { return fr.Cuts[i] >= offset }); {
	case offset == 0 || len(fr.Cuts) == 0 && !y.whole(f):
		return p
	case i < len(fr.Cuts) && !y.whole(f):
		return y.starts[f] + plan.Position(fr.Cuts[i])
	}
	return y.starts[f+1]
}

// SizeOf estimates the bytes in [from, to).
func (y *Layout) SizeOf(from, to plan.Position) int64 {
	if y.unit == plan.UnitBytes {
		return int64(to - from)
	}
	return mulDiv(y.bytes, int64(to-from), int64(y.Total()))
}

// mulDiv returns a*b/c without intermediate overflow. All are positive, and the result must fit.
func mulDiv(a, b, c int64) int64 {
	hi, lo := bits.Mul64(uint64(a), uint64(b))
	q, _ := bits.Div64(hi, lo, uint64(c))
	return int64(q)
}

// Next returns the end of the fixed batch that contains p.
func (y *Layout) Next(p plan.Position) plan.Position {
	f := y.at(p)
	if y.pieces[f] > 1 {
		return y.starts[f] + plan.Position(y.piece(f, int64(p-y.starts[f])))
	}
	for f++; f < len(y.fragments) && y.pieces[f] == 0; f++ {
	}
	return y.starts[f]
}

// piece returns the end of the fragment's piece that contains an offset.
func (y *Layout) piece(f int, offset int64) int64 {
	fr := &y.fragments[f]
	k := int64(y.pieces[f])
	switch n := int64(len(fr.Cuts)) + 1; {
	case y.stride > 0 && n == 1:
		return min((offset/y.stride+1)*y.stride, fr.Extent)
	case n == 1:
		j := mulDiv(offset, k, fr.Extent) + 1
		for mulDiv(j, fr.Extent, k) <= offset {
			j++
		}
		return mulDiv(j, fr.Extent, k)
	default:
		i := int64(sort.Search(len(fr.Cuts), func(i int) bool { return fr.Cuts[i] > offset }))
		for j := mulDiv(i, k, n) + 1; j < k; j++ {
			if at := fr.Cuts[mulDiv(j, n, k)-1]; at > offset {
				return at
			}
		}
		return fr.Extent
	}
}

// most returns the largest number of pieces that a fragment allows.
func (y *Layout) most(f int) int64 {
	fr := &y.fragments[f]
	switch {
	case y.whole(f):
		return 1
	case len(fr.Cuts) > 0:
		return int64(len(fr.Cuts)) + 1
	}
	return min(fr.Extent, 1<<31-1)
}

// fix computes the pieces of a fixed rule.
func (y *Layout) fix() {
	if y.cut.Rule == plan.CutUnspecified || y.cut.Rule == plan.CutLate {
		return
	}
	y.pieces = make([]int32, len(y.fragments))
	n := int64(len(y.fragments))
	switch {
	case n == 0:
	case y.cut.Rule == plan.CutOne:
		y.pieces[0] = 1
	case y.cut.Rule == plan.CutRecords:
		y.fixRecords()
	case y.cut.Rule == plan.CutBytes:
		y.fixBytes()
	case y.cut.Size < n:
		y.fixGroups()
	default:
		y.fixPieces()
	}
}

// fixRecords makes a batch of each interval between cuts. If positions are records, it counts them
// instead.
func (y *Layout) fixRecords() {
	if y.unit != plan.UnitBytes {
		y.stride = max(y.cut.Size, 1)
	}
	for f := range y.pieces {
		fr := &y.fragments[f]
		switch {
		case y.whole(f):
			y.pieces[f] = 1
		case len(fr.Cuts) > 0 || y.stride == 0:
			y.pieces[f] = int32(len(fr.Cuts) + 1)
		default:
			y.pieces[f] = int32(min((fr.Extent-1)/y.stride+1, 1<<31-1))
		}
	}
}

// fixBytes cuts large fragments in equal pieces and packs small ones.
func (y *Layout) fixBytes() {
	size := max(y.cut.Size, 1)
	var packed, files int64
	for f := range y.pieces {
		bytes := y.fragments[f].SizeBytes
		if bytes == 0 {
			bytes = y.fragments[f].Extent
		}
		switch {
		case bytes > size:
			y.pieces[f] = int32(min((bytes-1)/size+1, y.most(f)))
			packed, files = size, 0 // the next one begins a batch
		case f > 0 && packed+bytes <= size && files < y.maxFiles():
			packed, files = packed+bytes, files+1
		default:
			y.pieces[f], packed, files = 1, bytes, 1
		}
	}
}

func (y *Layout) maxFiles() int64 {
	if y.cut.MaxFiles == 0 {
		return 1 << 62
	}
	return int64(y.cut.MaxFiles)
}

// fixGroups groups neighbouring fragments into batches of about equal size. MaxFiles may force more
// batches than requested.
func (y *Layout) fixGroups() {
	n := max(y.cut.Size, 1)
	var group, files int64 // groups begun, files in the last
	for f := range y.pieces {
		middle := y.starts[f] + (y.starts[f+1]-y.starts[f])/2
		due := mulDiv(group, int64(y.Total()), n) <= int64(middle)
		left := int64(len(y.pieces) - f)
		if f == 0 || files == y.maxFiles() || group < n && (due || left <= n-group) {
			y.pieces[f] = 1
			group, files = group+1, 0
		}
		files++
	}
}

// fixPieces gives each fragment its share of the batches, and at least one. The sum is the
// requested number if the fragments allow that many cuts.
func (y *Layout) fixPieces() {
	left := y.cut.Size
	order := make([]int, len(y.pieces))
	for f := range order {
		order[f] = f
	}
	// Fragments with the fewest cuts for their size come first, so that the others can take the
	// rest.
	density := func(f int) float64 { return float64(y.most(f)) / float64(y.fragments[f].Extent) }
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(density(a), density(b)) })
	extent := int64(y.Total())
	for i, f := range order {
		share := (mulDiv(left, 2*min(y.fragments[f].Extent, 1<<61), extent) + 1) / 2
		share = max(1, min(share, y.most(f), left-int64(len(order)-i-1)))
		y.pieces[f] = int32(share)
		left -= share
		extent -= y.fragments[f].Extent
	}
}
