package batching

import (
	"cmp"
	"math"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// A batch takes about fixed + size / rate seconds. The fixed cost may be a sync on a slow disk, a request to a service,
// or the groups that every batch of an aggregation emits. The measured speed includes that cost, so if batches were
// sized by speed alone, a fixed cost above the target time would make each batch smaller than the last.
//
// Three steps prevent that:
//
//  1. CostModel estimates the fixed cost by comparing a worker's smaller batches with its larger ones.
//  2. SizeRequest.sizeAdjustedForFixedCost makes a batch take several times as long as its fixed cost.
//  3. SizeRequest.batchEndWithSizeSampling occasionally cuts a trial, which is a batch of another size, because equal
//     batches can't show whether a fixed cost has appeared or disappeared.

const (
	// A batch should take fixedCostMultiple times its fixed cost. Toward the end of a stage, it may shrink to
	// minFixedCostMultiple times that cost.
	fixedCostMultiple, minFixedCostMultiple = 5, 2
	// costModelBatches is the number of recent batches to which the model is fitted. One of them is a trial.
	costModelBatches = 16
	// significantRatio is the factor by which the sizes or the times of two batches must differ to count as different.
	significantRatio = 2
	// relativeTimingError is the assumed relative error of one batch's time.
	relativeTimingError = 0.2
	// newBatchWeight is the weight of the latest batch in the moving averages of a CostEstimate.
	newBatchWeight = 0.5
	// peakDecayFactor is the factor by which a maximum over recent batches fades with each new batch.
	peakDecayFactor = 0.97
	// unconfirmedTargetMultiple limits an estimate that slower records could also explain; see fitFixedCost.
	unconfirmedTargetMultiple = 2
	// minMeasuredSeconds replaces any shorter measurement, so that speeds stay finite.
	minMeasuredSeconds = 1e-6
)

// CostEstimate is what a worker's recent batches have shown about a stage. The zero value means that nothing is known.
type CostEstimate struct {
	// PositionsPerSecond is the recent speed, or 0 while it is unknown. It includes the fixed cost, but not the time
	// to load code, to find the first record, or to wait for a network link.
	PositionsPerSecond float64
	// FixedSeconds is the part of a batch's time that doesn't depend on its size.
	FixedSeconds float64

	meanPositions, meanSeconds float64 // moving averages over the recent batches
	smoothedSpeed              float64 // a steadier average of the batches' speeds; see SizeRequest.desiredSize
	longestBatchSeconds        float64 // the time of the longest recent batch
	measuredBatches            int     // the number of batches that have ever been measured
}

// SecondsToAmortizeFixedCost returns how long a batch should take to amortize the fixed cost.
func (c CostEstimate) SecondsToAmortizeFixedCost() float64 { return fixedCostMultiple * c.FixedSeconds }

// sizeForSeconds returns the number of positions that take the given time at the recent speed. That speed includes the
// fixed cost, so a batch that grows to this size takes at most the given time, even if FixedSeconds is wrong.
func (c CostEstimate) sizeForSeconds(seconds float64) float64 { return seconds * c.PositionsPerSecond }

// maxSizeWithinTimeLimit is like sizeForSeconds, for a time that must not be exceeded. Because the times of records may
// vary, batches grow only as far as the longest recent batch could have grown.
func (c CostEstimate) maxSizeWithinTimeLimit(seconds float64) float64 {
	return min(c.sizeForSeconds(seconds), c.meanPositions*max(seconds/c.longestBatchSeconds, 1))
}

// CostModel maintains the CostEstimate of a stage on one worker. Workers can't share a model: a fast and a slow worker
// finish batches of different sizes in the same time, which would look like a fixed cost.
type CostModel struct {
	CostEstimate
	recentSamples []batchSample // oldest first
	// maxFixedSeconds is the most time that a recent batch has spent outside its calls. Without this bound, a few slow
	// calls in a small batch would look like a fixed cost.
	maxFixedSeconds float64
}

// batchSample is the measurement of one finished batch. Its size is in records if they are known, or else in positions.
type batchSample struct {
	firstPosition model.Position
	size, seconds float64
}

// RecordSpeed updates only the speed with a finished batch, which is enough if the stage's batch sizes are fixed.
func (m *CostModel) RecordSpeed(t BatchTiming) {
	weight := newBatchWeight
	if m.meanSeconds == 0 {
		weight = 1
	}
	seconds := max(t.RunTime.Seconds(), minMeasuredSeconds)
	m.meanPositions += weight * (float64(t.PositionCount) - m.meanPositions)
	m.meanSeconds = (1-weight)*m.meanSeconds + weight*seconds
	m.PositionsPerSecond = m.meanPositions / m.meanSeconds
	m.longestBatchSeconds = max(m.longestBatchSeconds*peakDecayFactor, t.RunTime.Seconds(), m.meanSeconds)
	m.measuredBatches++

	const smoothingWeight = 0.3
	speed := float64(t.PositionCount) / seconds
	m.smoothedSpeed = (1-smoothingWeight)*cmp.Or(m.smoothedSpeed, speed) + smoothingWeight*speed
}

// RecordBatch updates the speed and the fixed cost with a finished batch.
func (m *CostModel) RecordBatch(t BatchTiming, cfg *Config) {
	// Prefer records as the size, because a call seldom takes longer for a line that has more bytes.
	size := cmp.Or(t.RecordCount, int64(t.PositionCount), 1)
	seconds := max((t.RunTime - t.RateLimitAndRetryTime).Seconds(), minMeasuredSeconds)
	sample := batchSample{firstPosition: t.From, size: float64(size), seconds: seconds}

	// If the batch contradicts an earlier one, the costs have changed since then.
	outdated := max(len(m.recentSamples)+1-costModelBatches, 0)
	for i, earlier := range m.recentSamples {
		if sample.isClearlySlowerThan(earlier) || earlier.isClearlySlowerThan(sample) {
			outdated = i + 1
		}
	}
	m.recentSamples = append(slices.Delete(m.recentSamples, 0, outdated), sample)

	if len(m.recentSamples) == 1 {
		m.meanSeconds = 0 // the earlier speed is outdated too
	}
	m.RecordSpeed(t)

	m.maxFixedSeconds = max(m.maxFixedSeconds*peakDecayFactor, (t.RunTime - t.CallTime).Seconds())
	m.FixedSeconds = min(m.fitFixedCost(cfg), m.maxFixedSeconds)
}

// isClearlySlowerThan reports whether a batch was much slower than another, both in total and for its size. No single
// pair of a fixed cost and a rate can explain that.
func (s batchSample) isClearlySlowerThan(other batchSample) bool {
	return s.seconds > significantRatio*other.seconds*max(s.size/other.size, 1)
}

// fitFixedCost returns the fixed cost that the recent batches show, or the previous estimate if their sizes are
// similar.
//
// Larger batches that follow the smallest one in the input are good evidence. Those that precede it are not, because
// records that become slower also make a smaller batch take just as long. If the model believed that, it would lengthen
// the batches again and again on an input that is sorted by cost. The estimate from such batches is therefore capped
// until a later batch confirms it. For example, if batches have shrunk to a third, the next may take at most
// 3 × unconfirmedTargetMultiple times the target.
func (m *CostModel) fitFixedCost(cfg *Config) float64 {
	smallest := slices.MinFunc(m.recentSamples, func(a, b batchSample) int { return cmp.Compare(a.size, b.size) })
	var small, largeBefore, largeAfter sampleMean
	for _, sample := range m.recentSamples {
		switch {
		case sample.size < significantRatio*smallest.size:
			small.add(sample)
		case sample.firstPosition < smallest.firstPosition:
			largeBefore.add(sample)
		default:
			largeAfter.add(sample)
		}
	}

	fixed := m.FixedSeconds
	switch {
	case largeAfter.count > 0:
		fixed = fitIntercept(small, largeAfter, fixed)
	case largeBefore.count > 0:
		unconfirmedCap := unconfirmedTargetMultiple * cfg.TargetDuration.Seconds() * largeBefore.size / small.size / fixedCostMultiple
		fixed = min(fitIntercept(small, largeBefore, fixed), max(fixed, unconfirmedCap))
	}
	return min(fixed, small.seconds)
}

// fitIntercept draws a line through two means, and returns its time at size 0 (A. Wald, The Fitting of Straight Lines
// if Both Variables are Subject to Error, 1940). It returns the previous estimate if noise can explain the difference.
func fitIntercept(small, large sampleMean, previous float64) float64 {
	distance := large.size - small.size
	fixed := (small.seconds*large.size - large.seconds*small.size) / distance
	standardError := math.Hypot(small.standardError()*large.size, large.standardError()*small.size) / distance
	if distance <= 0 || math.Abs(fixed-previous) <= standardError {
		return previous
	}
	return max(fixed, 0)
}

// sampleMean is the mean size and time of some batches.
type sampleMean struct{ count, size, seconds float64 }

func (m *sampleMean) add(s batchSample) {
	m.count++
	m.size += (s.size - m.size) / m.count
	m.seconds += (s.seconds - m.seconds) / m.count
}

// standardError returns the uncertainty of the mean time, in seconds.
func (m *sampleMean) standardError() float64 {
	return relativeTimingError * m.seconds / math.Sqrt(m.count)
}

// maxSizeForEvenFinish returns the size to which batches shrink toward the end of a stage, so that all slots finish
// together.
func (req SizeRequest) maxSizeForEvenFinish() float64 {
	return math.Ceil(float64(req.UnassignedPositions) / float64(2*max(req.Slots, 1)))
}

// sizeAdjustedForFixedCost returns the size of the next batch in positions. The arguments are the sizes that the speed
// alone suggests for the middle of a stage, and for its last batches.
func (req SizeRequest) sizeAdjustedForFixedCost(midStageSize, minTailSize float64) float64 {
	midStageSize = max(midStageSize, req.Cost.sizeForSeconds(req.Cost.SecondsToAmortizeFixedCost()))
	minTailSize = max(minTailSize, req.Cost.sizeForSeconds(minFixedCostMultiple*req.Cost.FixedSeconds))
	// Fill only half of the time that the fixed cost leaves, because later records may be slower.
	if req.Timeout > 0 && req.Cost.measuredBatches > 0 {
		midStageSize = min(midStageSize, req.Cost.maxSizeWithinTimeLimit((req.Cost.FixedSeconds+req.Timeout.Seconds())/2))
	}
	return min(midStageSize, max(req.maxSizeForEvenFinish(), minTailSize))
}

// batchEndWithSizeSampling returns the end of a batch that starts at from. The function endFor turns a size into an
// end, and applies all other limits. Most batches get the given size, but one in costModelBatches is a trial. A trial
// is smaller if possible, and larger if batches are down to a single call, row group or file.
func (req SizeRequest) batchEndWithSizeSampling(
	from model.Position, size float64, endFor func(size float64) model.Position,
) model.Position {
	end := endFor(size)
	maxSize := req.maxSizeForEvenFinish()
	if req.InputStillGrowing {
		maxSize = math.Inf(1)
	}

	isTrialDue := req.MayVarySizeToMeasureCost && req.Cost.measuredBatches%costModelBatches == 1
	if !isTrialDue || size >= maxSize {
		return end
	}

	if endFor(1) < end { // the batch can shrink
		// A stage's first batches differ in size anyway.
		if req.Cost.measuredBatches == 1 {
			return end
		}
		return endFor(size / batchGrowthFactor)
	}

	// The batch can't shrink, so try a larger one, which must still finish before the timeout.
	if req.Timeout > 0 {
		maxSize = min(maxSize, req.Cost.maxSizeWithinTimeLimit((1-relativeTimingError)*req.Timeout.Seconds()))
	}
	return endFor(min(batchGrowthFactor*float64(end-from), maxSize))
}
