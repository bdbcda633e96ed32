package cut

import (
	"math"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A piece is the part of one keyed output that one consumer reads. Each piece costs a request, and about one frame
// of other consumers' rows. The number of pieces is producers times consumers, so both of these numbers grow with
// the square root of the bytes. If the pieces are still small, neighbouring outputs are merged first.

const (
	// A merge copies all bytes, so it pays off only for pieces smaller than Sizes.Piece divided by pieceRange. In
	// a large exchange, pieces grow up to pieceRange times Sizes.Piece, to keep their number below manyPieces.
	pieceRange = 4
	manyPieces = 1_900_000
	// guessMargin multiplies Sizes.MergeCost if the number of consumers is only a guess. A small fleet has fewer
	// consumers than guessed.
	guessMargin = 128
	// fewProducers is the number of producers that is allowed for any input, so that the slots of a small machine
	// finish together.
	fewProducers = 8
)

// side returns the number of producers, and of consumers, at which pieces have the wanted size.
func (s *Sizes) side(bytes float64) int64 {
	return int64(max(math.Ceil(math.Sqrt(bytes/float64(s.Piece))), 1))
}

// leastProducer returns the minimum batch size of a stage with keyed outputs, and 0 for other stages. It assumes
// that the outputs are as large as the input.
func (y *Layout) leastProducer(s *Sizes, a Ask) plan.Position {
	if !y.keyed || a.Costly && a.Speed == 0 {
		return 0
	}
	least := min(float64(y.Total())/float64(max(s.side(y.assumedBytes()), fewProducers)), y.bounds(s).most)
	if a.Speed > 0 {
		least = min(least, a.Speed*s.Target.Seconds())
	}
	return plan.Position(math.Ceil(least))
}

// Merges returns the ranges of a stage's keyed outputs that should each be merged into one output before the
// exchange is read. No range overlaps the set apart.
//
// The answer must not depend on the fleet. Consumers compute their bounds from the outputs, so a new leader must
// not merge outputs whose consumers an earlier leader has started.
func (x Exchange) Merges(outputs []Span[*workpb.Output], apart *Set, s *Sizes) [][2]plan.Position {
	consumers, cost := x.Cut.GetSize(), s.MergeCost
	if x.Cut.GetRule() != workpb.CutRule_CUT_RULE_BATCHES {
		consumers, cost = x.batches(s, 0, s.side(float64(x.Divided))), cost*guessMargin
	}
	consumers = min(consumers, int64(x.Width))
	var count, bytes int64
	for _, o := range outputs {
		count, bytes = count+o.Value.GetCount(), bytes+OutputBytes(o.Value)
	}
	pieces := count * consumers
	if tooMany := pieces > manyPieces || bytes < pieces*s.Piece/pieceRange; !tooMany || consumers < 2 {
		return nil
	}
	piece := min(max(x.Divided/manyPieces, s.Piece), pieceRange*s.Piece)
	runs, fewer := runsOf(outputs, apart, consumers*piece, s.FanIn)
	if fewer*consumers < cost {
		return nil
	}
	return runs
}

// runsOf groups small neighbouring outputs until a group has target bytes or fanIn outputs. It also returns how
// many fewer outputs there will be after merging the groups.
func runsOf(list []Span[*workpb.Output], apart *Set, target, fanIn int64) (runs [][2]plan.Position, fewer int64) {
	joins := func(first, next int) bool {
		o := list[next].Value
		return OutputBytes(o)/max(o.GetCount(), 1) <= target/2 && !apart.Overlaps(list[first].From, list[next].To)
	}
	for i := 0; i < len(list); {
		var count, bytes int64
		n := i
		for full := false; !full && n < len(list) && joins(i, n); n++ {
			count, bytes = count+list[n].Value.GetCount(), bytes+OutputBytes(list[n].Value)
			full = count >= fanIn || bytes >= target
		}
		if count >= 2 {
			runs, fewer = append(runs, [2]plan.Position{list[i].From, list[n-1].To}), fewer+count-1
		}
		i = max(n, i+1)
	}
	return runs, fewer
}

// OutputBytes returns the size of an output. It caps the worker's number, so that sums can't overflow.
func OutputBytes(o *workpb.Output) int64 { return min(o.GetBytes(), 1<<40) }
