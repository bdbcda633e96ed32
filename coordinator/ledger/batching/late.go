package batching

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Sizes holds the limits for batches whose size is chosen from the measured speed.
type Sizes struct {
	// Target is how long a batch should take. Toward the end of a stage, batches get shorter, down to Least.
	Target, Least time.Duration
	// First is the maximum batch size while the speed is still unknown, and Min is the minimum size during that
	// time. Max is the maximum size at any time. All three are in bytes.
	First, Min, Max int64
	// FirstRecords, MinRecords and MaxRecords correspond to First, Min and Max, but count records. They apply to
	// inputs that have no size in bytes: inline records and ranges.
	FirstRecords, MinRecords, MaxRecords int64
	// Exchange is the maximum size of a batch in a partitioned stage, in bytes. In a very large stage, batches may
	// be twice this size.
	Exchange int64
	// Piece is the target size of a piece, in bytes. A piece is the part of one keyed output that one consumer
	// reads.
	Piece int64
	// FanIn limits how many keyed outputs are merged into one. A round of merges is worthwhile only if it reduces
	// the number of pieces by at least MergeCost.
	FanIn, MergeCost int64
	// MaxFiles bounds the fragments in a batch.
	MaxFiles int
}

// columnar is the factor by which the byte limits are raised for columnar files. Such files are read by column, so
// they take less time per byte than text.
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
	// Enough caps a batch of calls, in positions. A batch of this size already produces as many results as the
	// next stage can take. 0 means no limit.
	Enough model.Position
	// Left is the number of free positions. Slots is how many batches could run at a time.
	Left  model.Position
	Slots int
	// InputGrows means that an earlier stage of a pipeline will add to the free positions.
	InputGrows bool
	// Speed is the worker's speed in positions per second; 0 while it is unknown.
	Speed float64
	// Cost is the cost of the worker's recent batches.
	Cost Cost
	// AllowsTrial means that the batch may have an unusual size, in order to measure the fixed cost.
	AllowsTrial bool
	// TimeLimit is how long a batch may take before it fails, or 0 for no limit.
	TimeLimit time.Duration
	// Most caps the batch size; 0 means no cap. It is set after a batch ran out of memory, and while small batches
	// test how much input a LIMIT needs.
	Most model.Position
	// Shared is the size in bytes of the outputs from other stages that every batch must read in full.
	Shared int64
	// Costly means that the batches run the user's code or a slow query. The size of such a batch says little
	// about how long it takes.
	Costly bool
	// UsersCode means that the batches run the user's code. A query that seems slow may only have a starved machine.
	UsersCode bool
}

// End returns where the next batch ends. The batch starts at the beginning of the free range [from, end), and is
// sized to take the target time at its worker's speed, or longer if it has a high fixed cost. Batches shrink toward the
// end of the stage, so that all workers finish together. While the speed is unknown, each slot gets a fair share. If
// the user has set a fixed batch size, that setting overrides all of this.
func (y *Layout) End(from, end model.Position, s *Sizes, a Ask) model.Position {
	if y.pieces != nil {
		return min(y.Next(from), end)
	}

	limits := y.bounds(s)
	minSize := max(y.share(a), y.leastProducer(s, a), 1)
	return a.endOrTrial(from, a.wanted(limits, s), func(size float64) model.Position {
		want := max(model.Position(min(size, limits.most)), minSize)
		if a.Most > 0 {
			want = min(want, a.Most)
		}
		return y.late(from, end, want, s.MaxFiles, y.keepsGroups(a))
	})
}

// keepsGroups reports whether the next batch must end between two row groups. Each batch that starts or ends inside
// a group decompresses the group again, and in a bucket downloads it again. Amortizing that cost is worse than avoiding
// it, so the measured speed never cuts a group: only the user's code, a cap, or slots that would stay idle do.
func (y *Layout) keepsGroups(a Ask) bool {
	mustCut := a.UsersCode || a.Most > 0 || y.groups < a.Slots
	return y.unit == workpb.Unit_UNIT_ROWS && !mustCut
}

// recordBytes is the assumed size of a record if the source has no size in bytes.
const recordBytes = 8

// assumedBytes returns the size of the stage's input in bytes. If the source has no size, it estimates the size
// from the number of records.
func (y *Layout) assumedBytes() float64 {
	return cmp.Or(float64(y.SizeOf(0, y.Total())), recordBytes*float64(y.Total()))
}

// share returns the minimum batch size for a stage in which every batch repeats some work, such as building a
// join's hash table. It divides the input into equal batches, whose number is a multiple of the number of slots.
// It returns 0 for other stages.
func (y *Layout) share(a Ask) model.Position {
	repeated := float64(max(y.cut.GetLeastBytes(), a.Shared))
	if repeated <= 0 {
		return 0
	}
	total := float64(y.Total())
	slots := float64(max(a.Slots, 1))
	batches := slots * max(math.Floor(y.assumedBytes()/repeated/slots), 1)
	left := max(math.Round(batches*float64(a.Left)/total), 1)
	return model.Position(math.Ceil(float64(a.Left) / left))
}

func (a Ask) wanted(b bounds, s *Sizes) float64 {
	if a.Speed == 0 {
		return max(min(b.first, math.Ceil(a.tailSize()/2)), b.least)
	}

	// After a slowdown, the average speed stays too high for many batches.
	speed := a.Speed
	if a.Cost.batches > 0 {
		speed = min(speed, clearRatio*a.Cost.sizeFor(1))
	}
	return a.timedSize(speed*max(s.Target, s.Least).Seconds(), speed*s.Least.Seconds())
}

// Probe returns the maximum batch size for a job that needs only its first records, as with a LIMIT. The size
// starts small, and grows with the argument front, which is the number of positions read so far.
func (y *Layout) Probe(s *Sizes, records int64, front model.Position, slots int) model.Position {
	b := y.bounds(s)
	least := b.least
	if y.unit != workpb.Unit_UNIT_BYTES {
		least = max(least, min(float64(records), b.first))
	}
	return model.Position(max(least, float64(front)/float64(max(slots, 1)), 1))
}

// late returns where the next batch ends if the user has set no fixed size. The batch starts at the beginning of
// [from, end), and has roughly the size given by want. It holds either a part of one fragment, or several whole
// small fragments. With keepsGroups, it ends only at a listed cut or at the end of a fragment.
func (y *Layout) late(from, end, want model.Position, maxFiles int, keepsGroups bool) model.Position {
	f := y.at(from)
	last := min(y.starts[f+1], end)
	partial := from != y.starts[f] || last != y.starts[f+1] // other batches cover a part of this fragment
	tooLarge := !y.whole[f] && last-from > want
	if partial || tooLarge {
		if y.whole[f] {
			return last
		}
		return y.inside(f, from, last, want, keepsGroups)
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

// inside returns the end of a batch that lies inside fragment f. The batch has roughly the size given by want. If
// only a small part of the fragment would remain, the batch includes that part.
func (y *Layout) inside(f int, from, last, want model.Position, keepsGroups bool) model.Position {
	switch {
	case last-from <= want+want/2:
		return last
	case keepsGroups:
		return y.nearestCut(f, from, last, from+want)
	}
	return y.cutNear(f, from, last, from+want)
}

// cutNear returns the allowed cut in fragment f that is nearest to the position want. A fragment whose unit is
// rows can be cut anywhere, so cutNear returns want itself if no listed cut is close.
func (y *Layout) cutNear(f int, from, last, want model.Position) model.Position {
	nearest := y.nearestCut(f, from, last, want)
	isFar := max(nearest-want, want-nearest) > (want-from)/2
	if len(y.cutsOf(f)) == 0 || isFar && y.unit == workpb.Unit_UNIT_ROWS {
		return want
	}
	return nearest
}

// nearestCut returns the position in (from, last] that is nearest to want, and is last or a listed cut of fragment f.
func (y *Layout) nearestCut(f int, from, last, want model.Position) model.Position {
	cuts := y.cutsOf(f)
	start := y.starts[f]
	i, _ := slices.BinarySearch(cuts, int64(want-start))
	nearest := last
	if i < len(cuts) {
		nearest = min(start+model.Position(cuts[i]), last)
	}
	if i > 0 {
		if before := start + model.Position(cuts[i-1]); before > from && want-before <= nearest-want {
			nearest = before
		}
	}
	return nearest
}
