package batching

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file sizes the batches of a stage that scans files, unless the user has fixed their size. Long batches lose much
// work in a failure and leave slots idle at the end of the stage, whereas short batches waste time on overhead.
// Layout.NextBatchEnd therefore proceeds in three steps:
//
//  1. desiredSize converts the worker's measured speed into a size, in positions.
//  2. That size is clamped. The lower bound is raised if every batch repeats some work or writes shuffle data.
//  3. adaptiveBatchEnd moves the batch's end to a nearby position at which the input may be cut.

// Config holds the limits for batches whose size is chosen from the measured speed.
type Config struct {
	// TargetDuration is how long a batch should take. Toward the end of a stage, batches shrink to MinDuration.
	TargetDuration, MinDuration time.Duration
	// InitialMaxBytes and InitialMinBytes bound the batch size while the speed is still unknown. MaxBytes is the
	// maximum size at any time.
	InitialMaxBytes, InitialMinBytes, MaxBytes int64
	// InitialMaxRecords, InitialMinRecords and MaxRecords are the same limits for inputs that have no size in bytes:
	// inline records and ranges.
	InitialMaxRecords, InitialMinRecords, MaxRecords int64
	// MaxExchangeBatchBytes is the maximum size of a batch in a partitioned stage. In a very large stage, batches may
	// be twice this size.
	MaxExchangeBatchBytes int64
	// ShuffleBlockBytes is the target size of a shuffle block: the part of one keyed output that one consumer reads.
	ShuffleBlockBytes int64
	// MaxMergeFanIn limits how many keyed outputs are merged into one. A round of merges is worthwhile only if it
	// reduces the number of shuffle blocks by at least MinShuffleBlocksSavedByMerge.
	MaxMergeFanIn, MinShuffleBlocksSavedByMerge int64
	// MaxFilesPerBatch bounds the fragments in a batch.
	MaxFilesPerBatch int
}

// columnarSizeFactor is the factor by which the byte limits are raised for columnar files. Such files are read by
// column, so they take less time per byte than text.
const columnarSizeFactor = 4

// sizeBounds are the size limits, in positions, of a batch that is cut by measured speed.
type sizeBounds struct{ initialMax, initialMin, maxSize float64 }

// sizeBounds converts the configured limits to the layout's unit of positions.
func (l *Layout) sizeBounds(cfg *Config) sizeBounds {
	positionsPerByte := 1.0
	if l.positionUnit != workpb.Unit_UNIT_BYTES {
		if l.totalBytes == 0 {
			return sizeBounds{
				initialMax: float64(cfg.InitialMaxRecords),
				initialMin: float64(cfg.InitialMinRecords),
				maxSize:    float64(cfg.MaxRecords),
			}
		}
		positionsPerByte = columnarSizeFactor * float64(l.PositionCount()) / float64(l.totalBytes)
	}

	return sizeBounds{
		initialMax: float64(cfg.InitialMaxBytes) * positionsPerByte,
		initialMin: float64(cfg.InitialMinBytes) * positionsPerByte,
		maxSize:    float64(cfg.MaxBytes) * positionsPerByte,
	}
}

// SizeRequest holds the inputs for sizing the next batch.
type SizeRequest struct {
	// DownstreamCapacity caps a batch of calls, in positions. A batch of this size already produces as many results as
	// the next stage can take. 0 means no limit.
	DownstreamCapacity model.Position
	// UnassignedPositions counts the positions that belong to no batch yet. Slots is how many batches could run at a
	// time.
	UnassignedPositions model.Position
	Slots               int
	// InputStillGrowing means that an earlier stage of a pipeline will add to the unassigned positions.
	InputStillGrowing bool
	// Cost is the speed and the fixed cost of the worker's recent batches.
	Cost CostEstimate
	// MayVarySizeToMeasureCost means that the batch may have an unusual size, in order to measure the fixed cost.
	MayVarySizeToMeasureCost bool
	// Timeout is how long a batch may take before it fails, or 0 for no limit.
	Timeout time.Duration
	// MaxPositions caps the batch size; 0 means no cap. It is set after a batch ran out of memory, and while small
	// batches test how much input a LIMIT needs.
	MaxPositions model.Position
	// BroadcastBytes is the size in bytes of the outputs from other stages that every batch must read in full.
	BroadcastBytes int64
	// IsComputeHeavy means that the batches run the user's code or a slow query. The size of such a batch says little
	// about how long it takes.
	IsComputeHeavy bool
	// RunsUserCode means that the batches run the user's code. A query that seems slow may only have a starved machine.
	RunsUserCode bool
}

// NextBatchEnd returns where the next batch ends. The batch starts at the beginning of the free range [from, end), and
// is sized to take the target time at its worker's speed, or longer if it has a high fixed cost. Batches shrink toward
// the end of the stage, so that all workers finish together. While the speed is unknown, each slot gets a fair share.
// If the user has set a fixed batch size, that setting overrides all of this.
func (l *Layout) NextBatchEnd(from, end model.Position, cfg *Config, req SizeRequest) model.Position {
	if l.fixedBatchesPerFragment != nil {
		return min(l.FixedBatchEnd(from), end)
	}

	bounds := l.sizeBounds(cfg)
	minSize := max(l.minSizeToAmortizeSetup(req), l.minShuffleProducerSize(cfg, req), 1)
	endForSize := func(size float64) model.Position {
		want := max(model.Position(min(size, bounds.maxSize)), minSize)
		if req.MaxPositions > 0 {
			want = min(want, req.MaxPositions)
		}
		return l.adaptiveBatchEnd(from, end, want, cfg.MaxFilesPerBatch, l.mustKeepRowGroups(req))
	}
	return req.batchEndWithSizeSampling(from, req.desiredSize(bounds, cfg), endForSize)
}

// mustKeepRowGroups reports whether the next batch must end between two row groups. Each batch that starts or ends
// inside a group decompresses the group again, and in a bucket downloads it again. Amortizing that cost is worse than
// avoiding it, so the measured speed never cuts a group: only the user's code, a cap, or slots that would stay idle do.
func (l *Layout) mustKeepRowGroups(req SizeRequest) bool {
	mustCut := req.RunsUserCode || req.MaxPositions > 0 || l.estimatedRowGroups < req.Slots
	return l.positionUnit == workpb.Unit_UNIT_ROWS && !mustCut
}

// assumedRecordBytes is the assumed size of a record if the source has no size in bytes.
const assumedRecordBytes = 8

// estimatedInputBytes returns the size of the stage's input in bytes. If the source has no size, it estimates the size
// from the number of records.
func (l *Layout) estimatedInputBytes() float64 {
	return cmp.Or(float64(l.EstimateBytes(0, l.PositionCount())), assumedRecordBytes*float64(l.PositionCount()))
}

// minSizeToAmortizeSetup returns the minimum batch size for a stage in which every batch repeats some work, such as
// building a join's hash table. It divides the input into equal batches, whose number is a multiple of the number of
// slots. It returns 0 for other stages.
func (l *Layout) minSizeToAmortizeSetup(req SizeRequest) model.Position {
	repeatedBytes := float64(max(l.cutPolicy.GetLeastBytes(), req.BroadcastBytes))
	if repeatedBytes <= 0 {
		return 0
	}

	slots := float64(max(req.Slots, 1))
	totalBatches := slots * max(math.Floor(l.estimatedInputBytes()/repeatedBytes/slots), 1)
	batchesLeft := max(math.Round(totalBatches*float64(req.UnassignedPositions)/float64(l.PositionCount())), 1)
	return model.Position(math.Ceil(float64(req.UnassignedPositions) / batchesLeft))
}

// desiredSize returns the size that the worker's speed suggests for the next batch, in positions.
func (req SizeRequest) desiredSize(bounds sizeBounds, cfg *Config) float64 {
	speed := req.Cost.PositionsPerSecond
	if speed == 0 {
		return max(min(bounds.initialMax, math.Ceil(req.maxSizeForEvenFinish()/2)), bounds.initialMin)
	}

	// The recent speed may rest on one lucky batch. A query can't stop early, so follow the steadier average, unless a
	// slowdown has left it far too high.
	speed = min(cmp.Or(req.Cost.smoothedSpeed, speed), significantRatio*speed)

	midStageSize := speed * max(cfg.TargetDuration, cfg.MinDuration).Seconds()
	minTailSize := speed * cfg.MinDuration.Seconds()
	return req.sizeAdjustedForFixedCost(midStageSize, minTailSize)
}

// MaxSizeForLimitQuery returns the maximum batch size for a job that needs only its first records, as with a LIMIT. The
// size starts small, and grows with the number of positions read so far.
func (l *Layout) MaxSizeForLimitQuery(cfg *Config, records int64, positionsRead model.Position, slots int) model.Position {
	bounds := l.sizeBounds(cfg)
	minSize := bounds.initialMin
	if l.positionUnit != workpb.Unit_UNIT_BYTES {
		minSize = max(minSize, min(float64(records), bounds.initialMax))
	}
	return model.Position(max(minSize, float64(positionsRead)/float64(max(slots, 1)), 1))
}

// adaptiveBatchEnd returns where the next batch ends if the user has set no fixed size. The batch starts at the
// beginning of [from, end), and has roughly the size given by want. It holds either a part of one fragment, or several
// whole small fragments. With keepRowGroups, it ends only at a listed cut or at the end of a fragment.
func (l *Layout) adaptiveBatchEnd(from, end, want model.Position, maxFiles int, keepRowGroups bool) model.Position {
	f := l.fragmentAt(from)
	last := min(l.fragmentStarts[f+1], end)
	partial := from != l.fragmentStarts[f] || last != l.fragmentStarts[f+1] // other batches cover a part of this fragment
	tooLarge := !l.isUnsplittable[f] && last-from > want
	if partial || tooLarge {
		if l.isUnsplittable[f] {
			return last
		}
		return l.batchEndInFragment(f, from, last, want, keepRowGroups)
	}

	// Add whole fragments as long as each brings the batch closer to the wanted size.
	if l.cutPolicy.GetMaxFiles() > 0 {
		maxFiles = min(maxFiles, int(l.cutPolicy.GetMaxFiles()))
	}
	for files := 1; files < maxFiles && f+1 < l.fragmentCount(); files++ {
		f++
		next := l.fragmentStarts[f+1]
		excess, shortfall := next-from-want, want-(last-from)
		if next > end || excess > shortfall {
			break
		}
		last = next
	}
	return last
}

// batchEndInFragment returns the end of a batch that lies inside fragment f. The batch has roughly the size given by
// want. If only a small part of the fragment would remain, the batch includes that part.
func (l *Layout) batchEndInFragment(f int, from, last, want model.Position, keepRowGroups bool) model.Position {
	switch {
	case last-from <= want+want/2:
		return last
	case keepRowGroups:
		return l.nearestListedCutPoint(f, from, last, from+want)
	}
	return l.nearestAllowedCut(f, from, last, from+want)
}

// nearestAllowedCut returns the allowed cut in fragment f that is nearest to the position want. A fragment whose unit
// is rows can be cut anywhere, so nearestAllowedCut returns want itself if no listed cut is close.
func (l *Layout) nearestAllowedCut(f int, from, last, want model.Position) model.Position {
	nearest := l.nearestListedCutPoint(f, from, last, want)
	isFar := max(nearest-want, want-nearest) > (want-from)/2
	if len(l.fragmentCutPoints(f)) == 0 || isFar && l.positionUnit == workpb.Unit_UNIT_ROWS {
		return want
	}
	return nearest
}

// nearestListedCutPoint returns the position in (from, last] that is nearest to want, and is last or a listed cut of
// fragment f.
func (l *Layout) nearestListedCutPoint(f int, from, last, want model.Position) model.Position {
	cuts := l.fragmentCutPoints(f)
	start := l.fragmentStarts[f]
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
