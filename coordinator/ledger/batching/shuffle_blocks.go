package batching

import (
	"math"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A shuffle block is the part of one keyed output that one consumer reads. Reading a block costs one request, and also
// fetches about one frame of rows that belong to other consumers, so blocks should not be too small. This file keeps
// them large in two ways:
//
//  1. The number of blocks is the number of producers times the number of consumers, so each of these two numbers
//     grows only with the square root of the data size (balancedShuffleParallelism).
//  2. If the blocks are still too small, neighbouring outputs are merged before they are read (PlanOutputMerges).

const (
	// shuffleBlockSizeTolerance is the factor by which a block's size may differ from Config.ShuffleBlockBytes. If
	// blocks are smaller than that, it pays to merge outputs, even though a merge copies all bytes. In a large
	// exchange, blocks grow by up to this factor, so that their number stays below softMaxShuffleBlocks.
	shuffleBlockSizeTolerance = 4
	softMaxShuffleBlocks      = 1_900_000
	// guessedConsumersMargin is the factor by which Config.MinShuffleBlocksSavedByMerge is raised if the number of
	// consumers is only a guess. On a small fleet, there are fewer consumers than guessed, so a merge saves less than
	// expected.
	guessedConsumersMargin = 128
	// minProducerBatches is the number of producer batches that even a small input may have. It lets the slots of a
	// small machine finish together.
	minProducerBatches = 8
)

// balancedShuffleParallelism returns a number n such that n producers and n consumers divide the given bytes into
// blocks of ShuffleBlockBytes.
func (cfg *Config) balancedShuffleParallelism(bytes float64) int64 {
	return int64(max(math.Ceil(math.Sqrt(bytes/float64(cfg.ShuffleBlockBytes))), 1))
}

// minShuffleProducerSize returns the minimum batch size of a stage with keyed outputs, and 0 for other stages. It
// assumes that the outputs are as large as the input.
func (l *Layout) minShuffleProducerSize(cfg *Config, req SizeRequest) model.Position {
	if !l.writesShuffleOutput || req.IsComputeHeavy && req.Cost.PositionsPerSecond == 0 {
		return 0
	}

	producers := max(cfg.balancedShuffleParallelism(l.estimatedInputBytes()), minProducerBatches)
	minSize := min(float64(l.PositionCount())/float64(producers), l.sizeBounds(cfg).maxSize)
	if req.Cost.PositionsPerSecond > 0 {
		minSize = min(minSize, req.Cost.PositionsPerSecond*cfg.TargetDuration.Seconds())
	}
	return model.Position(math.Ceil(minSize))
}

// PlanOutputMerges decides which keyed outputs of a stage should be merged before the exchange is read. The outputs in
// each returned range become one output. No range overlaps the excluded positions.
//
// The answer must not depend on the fleet, so that every leader gets the same answer. Consumers compute their bounds
// from the outputs, so a new leader must not merge outputs after an earlier leader has started their consumers.
func (x ExchangeInput) PlanOutputMerges(outputs []Span[*workpb.Output], excluded *PositionSet, cfg *Config) [][2]model.Position {
	consumers := x.CutPolicy.GetSize()
	minBlocksSaved := cfg.MinShuffleBlocksSavedByMerge
	if x.CutPolicy.GetRule() != workpb.CutRule_CUT_RULE_BATCHES {
		consumers = x.batchCount(cfg, 0, cfg.balancedShuffleParallelism(float64(x.PartitionedBytes)))
		minBlocksSaved *= guessedConsumersMargin
	}
	consumers = min(consumers, int64(x.PartitionCount))

	var producers, bytes int64
	for _, o := range outputs {
		producers += o.Value.GetBatchCount()
		bytes += OverflowSafeOutputBytes(o.Value)
	}
	blockCount := producers * consumers
	blocksAreTiny := bytes < blockCount*cfg.ShuffleBlockBytes/shuffleBlockSizeTolerance
	needsMerge := blockCount > softMaxShuffleBlocks || blocksAreTiny
	if !needsMerge || consumers < 2 {
		return nil
	}

	maxBlockBytes := shuffleBlockSizeTolerance * cfg.ShuffleBlockBytes
	blockBytes := min(max(x.PartitionedBytes/softMaxShuffleBlocks, cfg.ShuffleBlockBytes), maxBlockBytes)
	groups, outputsSaved := groupOutputsForMerge(outputs, excluded, consumers*blockBytes, cfg.MaxMergeFanIn)
	if outputsSaved*consumers < minBlocksSaved {
		return nil
	}
	return groups
}

// groupOutputsForMerge groups small neighbouring outputs until a group has targetBytes bytes or fanIn outputs. It
// returns each group's range of positions, and how many fewer outputs there will be after merging the groups.
func groupOutputsForMerge(
	outputs []Span[*workpb.Output], excluded *PositionSet, targetBytes, fanIn int64,
) (groups [][2]model.Position, outputsSaved int64) {
	canJoinGroup := func(first, next int) bool {
		o := outputs[next].Value
		isSmall := OverflowSafeOutputBytes(o)/max(o.GetBatchCount(), 1) <= targetBytes/2
		return isSmall && !excluded.Overlaps(outputs[first].From, outputs[next].To)
	}

	for first := 0; first < len(outputs); {
		var count, bytes int64
		next := first
		for next < len(outputs) && canJoinGroup(first, next) {
			count += outputs[next].Value.GetBatchCount()
			bytes += OverflowSafeOutputBytes(outputs[next].Value)
			next++
			if count >= fanIn || bytes >= targetBytes {
				break
			}
		}

		if count >= 2 {
			groups = append(groups, [2]model.Position{outputs[first].From, outputs[next-1].To})
			outputsSaved += count - 1
		}
		first = max(next, first+1)
	}
	return groups, outputsSaved
}

// OverflowSafeOutputBytes returns the size of an output. It caps the size that the worker has reported, so that sums
// can't overflow.
func OverflowSafeOutputBytes(o *workpb.Output) int64 { return min(o.GetBytes(), 1<<40) }
