package batching

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file cuts the batches of a stage that reads an exchange, or shuffle. The positions of such a stage are
// partitions. Its input is complete before it starts, so the batches are sized by bytes rather than by measured speed:
// batchCount chooses their number, and NextBatchEnd divides the partitions evenly among them.

// ExchangeInput describes the input of a partitioned stage. The records are assumed to be spread evenly over the
// partitions.
type ExchangeInput struct {
	CutPolicy      *workpb.CutPolicy
	PartitionCount model.Position
	// PartitionedBytes is the number of input bytes that are divided among the batches. BroadcastBytes is the number of
	// input bytes that every batch reads in full.
	PartitionedBytes, BroadcastBytes int64
	// IsSortedByKey means that the input is sorted by key, so each batch reads a block of every output of the earlier
	// stage.
	IsSortedByKey bool
}

// NextBatchEnd returns where the next batch ends. The batch starts at the beginning of the free range [from, end). If
// the exchange is smaller than singleBatchBytes, all of it is a single batch.
func (x ExchangeInput) NextBatchEnd(from, end model.Position, cfg *Config, singleBatchBytes int64, req SizeRequest) model.Position {
	partitions := int64(x.PartitionCount)
	batches := min(x.batchCount(cfg, singleBatchBytes, x.maxUsefulSlots(cfg, req)), partitions)

	// Boundary i lies at partition i*partitions/batches. The batch ends at the first boundary after its start.
	boundary := (int64(from+1)*batches + partitions - 1) / partitions
	end = min(end, model.Position(boundary*partitions/batches))
	if req.MaxPositions > 0 && x.CutPolicy.GetRule().IsLate() {
		end = min(end, from+req.MaxPositions)
	}
	return end
}

// maxUsefulSlots returns how many slots the stage should use. With more slots, each batch would read too small a
// block of each output.
func (x ExchangeInput) maxUsefulSlots(cfg *Config, req SizeRequest) int64 {
	slots := int64(max(req.Slots, 1))
	if !x.IsSortedByKey || req.IsComputeHeavy {
		return slots
	}
	return min(slots, cfg.balancedShuffleParallelism(float64(x.PartitionedBytes)))
}

// softMaxExchangeBatches is a soft limit on the number of batches in a keyed exchange. To stay within it, batches grow
// to up to twice the usual size.
const softMaxExchangeBatches = 2048

// batchCount returns the number of batches in the stage. If that number is derived from the input's size, it is a
// multiple of the number of slots, so that no slot is idle in the last round. For a very large exchange, the
// result hardly depends on the number of slots. PlanOutputMerges relies on that.
func (x ExchangeInput) batchCount(cfg *Config, singleBatchBytes, slots int64) int64 {
	switch {
	case x.CutPolicy.GetRule() == workpb.CutRule_CUT_RULE_BATCHES:
		return x.CutPolicy.GetSize()
	case x.CutPolicy.GetRule() == workpb.CutRule_CUT_RULE_ONE || x.PartitionedBytes < singleBatchBytes:
		return 1
	}

	// In a round, every slot runs one batch. Use enough rounds to respect the maximum size, but not so many that the
	// work that each batch repeats, such as reading the broadcast input, outweighs its own.
	rounds := (x.PartitionedBytes-1)/cfg.MaxExchangeBatchBytes/slots + 1
	if minBytes := max(x.CutPolicy.GetLeastBytes(), x.BroadcastBytes); minBytes > 0 {
		rounds = min(rounds, max(x.PartitionedBytes/minBytes/slots, 1))
	}

	batches := max(min(rounds*slots, x.PartitionedBytes/cfg.InitialMinBytes), 1)
	if x.IsSortedByKey {
		batchesAtDoubleSize := x.PartitionedBytes / cfg.MaxExchangeBatchBytes / 2
		batches = min(batches, max(batchesAtDoubleSize, softMaxExchangeBatches, slots))
	}
	return batches
}

// PartitionForWholeOutput returns the position in a stage that receives a forwarded output. It spreads the outputs over
// the stage's width in proportion to their bytes. The argument size is this output's size, before is the total size of
// the earlier outputs, and total is the size of all outputs.
func PartitionForWholeOutput(before, size, total int64, width model.Position) model.Position {
	return model.Position(mulDiv(before+size/2, int64(width), total))
}
