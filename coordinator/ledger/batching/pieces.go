package batching

import (
	"math"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A piece is the part of one keyed output that one consumer reads. Reading a piece costs one request, and also
// fetches about one frame of rows that belong to other consumers. So pieces should not be too small. The number of
// pieces is the number of producers times the number of consumers, so each of these two numbers grows only with
// the square root of the data size. If the pieces are still too small, neighbouring outputs are merged before they
// are read.

const (
	// pieceRange is the factor by which the size of a piece may differ from Sizes.Piece. If pieces are smaller
	// than Sizes.Piece/pieceRange, it pays to merge outputs, even though a merge copies all bytes. In a large
	// exchange, pieces grow up to Sizes.Piece*pieceRange, so that their number stays below manyPieces.
	pieceRange = 4
	manyPieces = 1_900_000
	// guessMargin is the factor by which Sizes.MergeCost is raised if the number of consumers is only a guess. On
	// a small fleet, there are fewer consumers than guessed, so a merge saves less than expected.
	guessMargin = 128
	// fewProducers is the number of producer batches that even a small input may have. It lets the slots of a
	// small machine finish together.
	fewProducers = 8
)

// side returns a number n such that n producers and n consumers divide the given bytes into pieces of the target
// size, s.Piece.
func (s *Sizes) side(bytes float64) int64 {
	return int64(max(math.Ceil(math.Sqrt(bytes/float64(s.Piece))), 1))
}

// leastProducer returns the minimum batch size of a stage with keyed outputs, and 0 for other stages. It assumes
// that the outputs are as large as the input.
func (y *Layout) leastProducer(s *Sizes, a Ask) model.Position {
	if !y.keyed || a.Costly && a.Speed == 0 {
		return 0
	}
	least := min(float64(y.Total())/float64(max(s.side(y.assumedBytes()), fewProducers)), y.bounds(s).most)
	if a.Speed > 0 {
		least = min(least, a.Speed*s.Target.Seconds())
	}
	return model.Position(math.Ceil(least))
}

// Merges decides which keyed outputs of a stage should be merged before the exchange is read. The outputs in each
// returned range become one output. No range overlaps the positions in the argument apart.
//
// The answer must not depend on the fleet, so that every leader gets the same answer. Consumers compute their bounds
// from the outputs, so a new leader must not merge outputs after an earlier leader has started their consumers.
func (x Exchange) Merges(outputs []Span[*workpb.Output], apart *Set, s *Sizes) [][2]model.Position {
	consumers := x.Cut.GetSize()
	cost := s.MergeCost
	if x.Cut.GetRule() != workpb.CutRule_CUT_RULE_BATCHES {
		consumers = x.batches(s, 0, s.side(float64(x.Divided)))
		cost *= guessMargin
	}
	consumers = min(consumers, int64(x.Width))
	var count, bytes int64
	for _, o := range outputs {
		count += o.Value.GetCount()
		bytes += OutputBytes(o.Value)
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
func runsOf(list []Span[*workpb.Output], apart *Set, target, fanIn int64) (runs [][2]model.Position, fewer int64) {
	joins := func(first, next int) bool {
		o := list[next].Value
		return OutputBytes(o)/max(o.GetCount(), 1) <= target/2 && !apart.Overlaps(list[first].From, list[next].To)
	}
	for i := 0; i < len(list); {
		var count, bytes int64
		n := i
		for full := false; !full && n < len(list) && joins(i, n); n++ {
			count += list[n].Value.GetCount()
			bytes += OutputBytes(list[n].Value)
			full = count >= fanIn || bytes >= target
		}
		if count >= 2 {
			runs = append(runs, [2]model.Position{list[i].From, list[n-1].To})
			fewer = fewer + count - 1
		}
		i = max(n, i+1)
	}
	return runs, fewer
}

// OutputBytes returns the size of an output. It caps the size that the worker has reported, so that sums can't
// overflow.
func OutputBytes(o *workpb.Output) int64 { return min(o.GetBytes(), 1<<40) }
