package cut

import (
	"math"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// Sizes bound the batches that are cut by measured speed.
type Sizes struct {
	// Target is how long a batch should take, and Least how short it may become
	// toward the end.
	Target, Least time.Duration
	// First is the size of batches while no speed is known, and Min the least
	// then; Max bounds all, in bytes.
	First, Min, Max int64
	// FirstRecords, MinRecords and MaxRecords are the same for inline records
	// and ranges, which have no size in bytes.
	FirstRecords, MinRecords, MaxRecords int64
	// MaxFiles bounds the fragments in a batch.
	MaxFiles int
}

// columnar is how many times the bytes of text a batch of rows may have: rows
// are compressed, and read by column, so that a byte of them takes less time.
const columnar = 4

// bounds are the limits of a late cut, in positions.
type bounds struct{ first, least, most float64 }

func (y *Layout) bounds(s *Sizes) bounds {
	per := 1.0 // positions a byte
	switch {
	case y.unit == plan.UnitBytes:
	case y.bytes == 0:
		return bounds{float64(s.FirstRecords), float64(s.MinRecords), float64(s.MaxRecords)}
	default:
		per = columnar * float64(y.Total()) / float64(y.bytes)
	}
	return bounds{float64(s.First) * per, float64(s.Min) * per, float64(s.Max) * per}
}

// Largest returns how large a batch may be at most.
func (y *Layout) Largest(s *Sizes) plan.Position { return plan.Position(y.bounds(s).most) }

// Ask is what decides how large the next batch is.
type Ask struct {
	// Left is how many positions nobody has, and Slots how many could do them at
	// a time.
	Left  plan.Position
	Slots int
	// Speed of whoever gets it, in positions a second; 0 while it is not known.
	Speed float64
	// Most that it may be, since larger ones used too much memory, or nobody
	// knows yet how much of the source is needed; no bound when 0.
	Most plan.Position
}

// End returns where the batch ends that begins at the start of a range that
// nobody has. It takes the target time at the speed of its worker, and less
// toward the end, so that all finish together; while no speed is known it is a
// fair share. A user's own rule comes before that.
func (y *Layout) End(from, end plan.Position, s *Sizes, a Ask) plan.Position {
	if y.pieces != nil {
		return min(y.Next(from), end)
	}
	want := a.wanted(y.bounds(s), s)
	if a.Most > 0 {
		want = min(want, a.Most)
	}
	return y.late(from, end, max(want, 1), s.MaxFiles)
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

// Probe returns how large a batch should be at most while it is not known how
// much of the source a number of records needs, when the first positions up to a
// front were looked at: small at first, and growing with that.
func (y *Layout) Probe(s *Sizes, records int64, front plan.Position, slots int) plan.Position {
	b := y.bounds(s)
	least := b.least
	if y.unit != plan.UnitBytes {
		least = max(least, min(float64(records), b.first))
	}
	return plan.Position(max(least, float64(front)/float64(max(slots, 1)), 1))
}

// late returns the end of a batch of about want positions at the start of
// [from, end). It holds part of one fragment, or whole small ones.
func (y *Layout) late(from, end, want plan.Position, maxFiles int) plan.Position {
	f := y.at(from)
	last := min(y.starts[f+1], end)
	if from != y.starts[f] || last != y.starts[f+1] || !y.whole(f) && last-from > want {
		if y.whole(f) {
			return last
		}
		return y.inside(f, from, last, want)
	}
	if y.cut.MaxFiles > 0 {
		maxFiles = min(maxFiles, int(y.cut.MaxFiles))
	}
	for n := 1; n < maxFiles && f+1 < len(y.fragments); n++ {
		f++
		if next := y.starts[f+1]; next > end || next-from > want {
			break
		}
		last = y.starts[f+1]
	}
	return last
}

// inside returns where to cut a fragment, want positions after from. A small
// rest is not left over.
func (y *Layout) inside(f int, from, last, want plan.Position) plan.Position {
	if last-from <= want+want/2 {
		return last
	}
	return y.cutNear(f, from, last, from+want)
}

// cutNear returns the last place before or at a wanted one where a fragment
// may be cut, or the first after it.
func (y *Layout) cutNear(f int, from, last, want plan.Position) plan.Position {
	cuts := y.fragments[f].Cuts
	if len(cuts) == 0 {
		return min(max(want, from+1), last)
	}
	start := y.starts[f]
	lo, hi := 0, len(cuts)
	for lo < hi { // the first cut after the wanted place
		if mid := (lo + hi) / 2; start+plan.Position(cuts[mid]) > want {
			hi = mid
		} else {
			lo = mid + 1
		}
	}
	if lo > 0 && start+plan.Position(cuts[lo-1]) > from {
		return start + plan.Position(cuts[lo-1])
	}
	if lo < len(cuts) {
		return min(start+plan.Position(cuts[lo]), last)
	}
	return last
}
