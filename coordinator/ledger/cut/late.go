package cut

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Sizes bound the batches that are cut by measured speed.
type Sizes struct {
	// Target is how long a batch should take. Toward the end, batches shrink to Least.
	Target, Least time.Duration
	// First and Min are the maximum and minimum batch size while the speed is unknown. Max bounds all batches. The
	// unit is bytes.
	First, Min, Max int64
	// FirstRecords, MinRecords and MaxRecords are the same for inline records
	// and ranges, which have no size in bytes.
	FirstRecords, MinRecords, MaxRecords int64
	// Exchange is the largest batch of a partitioned stage, in bytes. A very large stage doubles it.
	Exchange int64
	// Piece is how many bytes a consumer should get of each keyed output.
	Piece int64
	// FanIn limits the keyed outputs of one merge. MergeCost is how many pieces a round of merges must save to be
	// worthwhile.
	FanIn, MergeCost int64
	// MaxFiles bounds the fragments in a batch.
	MaxFiles int
}

// columnar scales the byte limits for columnar files. They are read by column, so a byte takes less
// time than a byte of text.
const columnar = 4

// bounds are the size limits, in positions, of a batch that is cut by measured speed.
type bounds struct{ first, least, most float64 }

func (y *Layout) bounds(s *Sizes) bounds {
	per := 1.0 // positions per byte
	switch {
	case y.unit == workpb.Unit_UNIT_BYTES:
	case y.bytes == 0:
		return bounds{float64(s.FirstRecords), float64(s.MinRecords), float64(s.MaxRecords)}
	default:
		per = columnar * float64(y.Total()) / float64(y.bytes)
	}
	return bounds{float64(s.First) * per, float64(s.Min) * per, float64(s.Max) * per}
}

// Ask holds the inputs for sizing the next batch.
type Ask struct {
	// Enough is the size, in positions, of a batch of calls whose results give the next stage all that it can
	// take. 0 means no limit.
	Enough plan.Position
	// Left is the number of free positions. Slots is how many batches could run at a time.
	Left  plan.Position
	Slots int
	// Speed is the worker's speed in positions per second; 0 while it is unknown.
	Speed float64
	// Most caps the size, after a batch ran out of memory or while a LIMIT is probed; 0 is no cap.
	Most plan.Position
	// Shared is the bytes of other stages' outputs that each batch reads again.
	Shared int64
	// Costly: the batches run the user's code or a slow query, so their size says little about their time.
	Costly bool
}

// End returns the end of a batch at the start of the free range [from, end). The batch is sized to take the target
// time at its worker's speed. Batches shrink toward the end of the stage, so that all workers finish together.
// While the speed is unknown, each slot gets a fair share. A fixed rule from the user overrides all of this.
func (y *Layout) End(from, end plan.Position, s *Sizes, a Ask) plan.Position {
	if y.pieces != nil {
		return min(y.Next(from), end)
	}
	want := max(a.wanted(y.bounds(s), s), y.share(a), y.leastProducer(s, a))
	if a.Most > 0 {
		want = min(want, a.Most)
	}
	return y.late(from, end, max(want, 1), s.MaxFiles)
}

// recordBytes is the assumed size of a record of a source without bytes.
const recordBytes = 8

// assumedBytes is the size of the stage's input.
func (y *Layout) assumedBytes() float64 {
	return cmp.Or(float64(y.SizeOf(0, y.Total())), recordBytes*float64(y.Total()))
}

// share returns the minimum batch size for a stage in which every batch repeats some work, such as building a
// join's hash table. It returns 0 for other stages. Such batches have equal sizes, and their number is a multiple
// of the slots.
func (y *Layout) share(a Ask) plan.Position {
	repeated := float64(max(y.cut.GetLeastBytes(), a.Shared))
	if repeated <= 0 {
		return 0
	}
	total, slots := float64(y.Total()), float64(max(a.Slots, 1))
	batches := slots * max(math.Floor(y.assumedBytes()/repeated/slots), 1)
	left := max(math.Round(batches*float64(a.Left)/total), 1)
	return plan.Position(math.Ceil(float64(a.Left) / left))
}

func (a Ask) wanted(b bounds, s *Sizes) plan.Position {
	left, slots := float64(a.Left), float64(max(a.Slots, 1))
	if a.Speed == 0 {
		return plan.Position(min(max(min(b.first, math.Ceil(left/(4*slots))), b.least), b.most))
	}
	target := a.Speed * s.Target.Seconds()
	least := a.Speed * s.Least.Seconds()
	return plan.Position(min(max(min(target, math.Ceil(left/(2*slots))), least), b.most))
}

// Probe returns the largest batch for a job that needs only its first records. The size starts
// small, and grows with front, the number of positions read so far.
func (y *Layout) Probe(s *Sizes, records int64, front plan.Position, slots int) plan.Position {
	b := y.bounds(s)
	least := b.least
	if y.unit != workpb.Unit_UNIT_BYTES {
		least = max(least, min(float64(records), b.first))
	}
	return plan.Position(max(least, float64(front)/float64(max(slots, 1)), 1))
}

// late returns the end of a batch of about want positions at the start of [from, end). The batch holds either a
// part of one fragment, or several whole small fragments.
func (y *Layout) late(from, end, want plan.Position, maxFiles int) plan.Position {
	f := y.at(from)
	last := min(y.starts[f+1], end)
	partial := from != y.starts[f] || last != y.starts[f+1] // the rest of the fragment is in other batches
	tooLarge := !y.whole[f] && last-from > want
	if partial || tooLarge {
		if y.whole[f] {
			return last
		}
		return y.inside(f, from, last, want)
	}
	if y.cut.GetMaxFiles() > 0 {
		maxFiles = min(maxFiles, int(y.cut.GetMaxFiles()))
	}
	for n := 1; n < maxFiles && f+1 < y.count(); n++ {
		f++
		if next := y.starts[f+1]; next > end || next-from-want > want-(last-from) {
			break
		}
		last = y.starts[f+1]
	}
	return last
}

// inside returns where to cut a fragment, about want positions after from. A small remainder joins
// the batch.
func (y *Layout) inside(f int, from, last, want plan.Position) plan.Position {
	if last-from <= want+want/2 {
		return last
	}
	return y.cutNear(f, from, last, from+want)
}

// cutNear returns the fragment's allowed cut that is nearest to want. If the unit is rows, any position is
// allowed, so a cut that is far away is ignored.
func (y *Layout) cutNear(f int, from, last, want plan.Position) plan.Position {
	cuts, start := y.cutsOf(f), y.starts[f]
	i, _ := slices.BinarySearch(cuts, int64(want-start))
	nearest := last
	if i < len(cuts) {
		nearest = min(start+plan.Position(cuts[i]), last)
	}
	if i > 0 {
		if before := start + plan.Position(cuts[i-1]); before > from && want-before <= nearest-want {
			nearest = before
		}
	}
	if far := max(nearest-want, want-nearest) > (want-from)/2; len(cuts) == 0 || far && y.unit == workpb.Unit_UNIT_ROWS {
		return want
	}
	return nearest
}
