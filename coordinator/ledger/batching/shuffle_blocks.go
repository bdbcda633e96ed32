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
	// shuffleBlockSizeTolerance is the factor by which the size of a piece may differ from Config.ShuffleBlockBytes. If pieces are smaller
	// than Config.ShuffleBlockBytes/shuffleBlockSizeTolerance, it pays to merge outputs, even though a merge copies all bytes. In a large
	// exchange, pieces grow up to Config.ShuffleBlockBytes*shuffleBlockSizeTolerance, so that their number stays below softMaxShuffleBlocks.
	shuffleBlockSizeTolerance = 4
	softMaxShuffleBlocks      = 1_900_000
	// guessedConsumersMargin is the factor by which Config.MinBlocksSavedByMerge is raised if the number of consumers is only a guess. On
	// a small fleet, there are fewer consumers than guessed, so a merge saves less than expected.
	guessedConsumersMargin = 128
	// minProducerBatches is the number of producer batches that even a small input may have. It lets the slots of a
	// small machine finish together.
	minProducerBatches = 8
)

// balancedShuffleWidth returns a number n such that n producers and n consumers divide the given bytes into pieces of the target
// size, s.Piece.
func (cfg *Config) balancedShuffleWidth(bytes float64) int64 {
	return int64(max(math.Ceil(math.Sqrt(bytes/float64(cfg.ShuffleBlockBytes))), 1))
}

// minShuffleProducerSize returns the minimum batch size of a stage with keyed outputs, and 0 for other stages. It assumes
// that the outputs are as large as the input.
func (l *Layout) minShuffleProducerSize(cfg *Config, req SizeRequest) model.Position {
	if !l.hasKeyedOutput || req.IsComputeHeavy && req.PositionsPerSecond == 0 {
		return 0
	}
	minSize := min(float64(l.PositionCount())/float64(max(cfg.balancedShuffleWidth(l.estimatedInputBytes()), minProducerBatches)), l.sizeBounds(cfg).maxSize)
	if req.PositionsPerSecond > 0 {
		minSize = min(minSize, req.PositionsPerSecond*cfg.TargetDuration.Seconds())
	}
	return model.Position(math.Ceil(minSize))
}

// PlanMerges decides which keyed outputs of a stage should be merged before the exchange is read. The outputs in each
// returned range become one output. No range overlaps the positions in the argument apart.
//
// The answer must not depend on the fleet, so that every leader gets the same answer. Consumers compute their bounds
// from the outputs, so a new leader must not merge outputs after an earlier leader has started their consumers.
func (x ExchangeInput) PlanMerges(outputs []Span[*workpb.Output], excluded *PositionSet, cfg *Config) [][2]model.Position {
	consumers := x.Cut.GetSize()
	cost := cfg.MinBlocksSavedByMerge
	if x.Cut.GetRule() != workpb.CutRule_CUT_RULE_BATCHES {
		consumers = x.batchCount(cfg, 0, cfg.balancedShuffleWidth(float64(x.PartitionedBytes)))
		cost *= guessedConsumersMargin
	}
	consumers = min(consumers, int64(x.PartitionCount))
	var count, bytes int64
	for _, o := range outputs {
		count += o.Value.GetBatchCount()
		bytes += CappedOutputBytes(o.Value)
	}
	blockCount := count * consumers
	if tooMany := blockCount > softMaxShuffleBlocks || bytes < blockCount*cfg.ShuffleBlockBytes/shuffleBlockSizeTolerance; !tooMany || consumers < 2 {
		return nil
	}
	blockBytes := min(max(x.PartitionedBytes/softMaxShuffleBlocks, cfg.ShuffleBlockBytes), shuffleBlockSizeTolerance*cfg.ShuffleBlockBytes)
	runs, outputsSaved := groupOutputsForMerge(outputs, excluded, consumers*blockBytes, cfg.MaxMergeFanIn)
	if outputsSaved*consumers < cost {
		return nil
	}
	return runs
}

// groupOutputsForMerge groups small neighbouring outputs until a group has target bytes or fanIn outputs. It also returns how
// many fewer outputs there will be after merging the groups.
func groupOutputsForMerge(outputs []Span[*workpb.Output], excluded *PositionSet, targetBytes, fanIn int64) (runs [][2]model.Position, outputsSaved int64) {
	joins := func(first, next int) bool {
		o := outputs[next].Value
		return CappedOutputBytes(o)/max(o.GetBatchCount(), 1) <= targetBytes/2 && !excluded.Overlaps(outputs[first].From, outputs[next].To)
	}
	for i := 0; i < len(outputs); {
		var count, bytes int64
		n := i
		for full := false; !full && n < len(outputs) && joins(i, n); n++ {
			count += outputs[n].Value.GetBatchCount()
			bytes += CappedOutputBytes(outputs[n].Value)
			full = count >= fanIn || bytes >= targetBytes
		}
		if count >= 2 {
			runs = append(runs, [2]model.Position{outputs[i].From, outputs[n-1].To})
			outputsSaved = outputsSaved + count - 1
		}
		i = max(n, i+1)
	}
	return runs, outputsSaved
}

// CappedOutputBytes returns the size of an output. It caps the size that the worker has reported, so that sums can't
// overflow.
func CappedOutputBytes(o *workpb.Output) int64 { return min(o.GetBytes(), 1<<40) }
