package batching

import (
	"math"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// NewRecordLayout returns the layout of a stage whose positions are the records of earlier stages. The argument bytes
// is the total size of the records.
func NewRecordLayout(c *workpb.CutPolicy, records model.Position, bytes int64) *Layout {
	all := &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(max(records, 1)), SizeBytes: bytes}
	return NewScanLayout(&workpb.Plan{Fragments: []*workpb.Fragment{all}}, &workpb.StagePlan{Cut: c})
}

// CallBatchSizer sizes the batches of a stage that calls the user's code, where a record may take a microsecond or an
// hour. The first batches have one call each, and batches grow as long as they finish in time. After a
// surprisingly slow record, the size drops back to one call (as in TCP's slow start: V. Jacobson, SIGCOMM 1988).
//
// NextBatchEnd chooses a size in three steps. desiredSize derives it from the worker's speed, capAndRoundToCalls limits
// it to the slow-start window, and batchEndForSize finds a position at which the input may be cut. Because later
// records may be slower, each batch also gets a TimeLimitForNewCalls, after which it hands its remaining records back.
// RecordBatch then updates the slow-start window.
type CallBatchSizer struct {
	// Settings has the stage's settings for its calls, from the plan.
	Settings *workpb.CallTraits
	Urgency  ResultUrgency
	// RunsSlowInvocationsAlone means that each call runs a program, and that more batches don't make more output files.
	// A slow invocation then gets a batch of its own, because an interruption loses all finished invocations of a
	// batch.
	RunsSlowInvocationsAlone bool

	slowStartMaxPositions float64 // the maximum size of the next batch, in positions; at least one call
	secondsToFirstRecord  float64 // how long recent batches took to find their first record
}

// ResultUrgency says how urgently results are needed. A call's result is delivered only when its whole batch is done,
// so more urgency means shorter batches.
type ResultUrgency uint8

const (
	// UrgencyNone gives batches their usual time.
	UrgencyNone ResultUrgency = iota
	// UrgencyShortBatches makes batches very short: about as long as a batch needs to find its first record.
	UrgencyShortBatches
	// UrgencyBatchPerCall puts each call into a batch of its own. The exception is a file that every batch must read
	// from the start: there, it works like UrgencyShortBatches.
	UrgencyBatchPerCall
)

// BatchTiming is the measurement of one batch.
type BatchTiming struct {
	// From is the batch's first position.
	From model.Position
	// PositionCount is the number of positions that the batch has finished. RecordCount is the number of records at
	// these positions, and is set only for a batch of calls.
	PositionCount model.Position
	RecordCount   int64
	// RunTime is how long the batch ran after it had found its first record. SeekTime is how long it took to find
	// that record.
	RunTime, SeekTime time.Duration
	// RateLimitAndRetryTime is the part of RunTime in which calls waited for a rate limit or were retried, and CallTime
	// is the part spent in a step that is called for each record. They overlap, and neither is ever a fixed cost.
	RateLimitAndRetryTime, CallTime time.Duration
	// ReturnedUnprocessedRecords means that the batch reached its TimeLimitForNewCalls, and gave its remaining records
	// back.
	ReturnedUnprocessedRecords bool
	TimeLimitForNewCalls       time.Duration
	// PredatesSlowStartReset means that the batch was cut before the latest ResetSlowStart, so it must not make batches
	// grow.
	PredatesSlowStartReset bool
}

const (
	// batchGrowthFactor is the factor by which batches may grow: the next batch may be this many times as large as a
	// finished batch.
	batchGrowthFactor = 4
	// historyWeight is the weight of the earlier measurements when a new measurement is added.
	historyWeight = 0.7
	// To keep overhead low, a batch should run at least minRunToSeekRatio times as long as it takes to find its first
	// record.
	minRunToSeekRatio = 10
	// callTimeLimitMultiple sets the time limit of a batch. Once a batch has run this many times as long as expected,
	// it gives its remaining records back.
	callTimeLimitMultiple = 2
	// A compressed file is not split if processing it takes at most wholeFileTargetMultiple times the target duration
	// of a batch.
	wholeFileTargetMultiple = 30
	// minBatchSeconds is the minimum duration to which batches shrink toward the end of a stage.
	minBatchSeconds = 0.005
	// minTimeLimitForNewCalls is the shortest time limit that TimeLimitForNewCalls returns. It keeps a brief stall of
	// the worker from ending a batch early.
	minTimeLimitForNewCalls = 100 * time.Millisecond

	// An invocation gets a batch of its own if it takes at least minIsolatedCallSeconds, which is much more than a
	// lease costs. To protect the coordinator, the stage's rate and its remaining invocations must also be low enough.
	minIsolatedCallSeconds    = 0.02
	maxIsolatedCallsPerSecond = 500
	maxIsolatedCalls          = 100_000
)

// RecordBatch updates the slow-start window with the timing of a finished batch.
func (c *CallBatchSizer) RecordBatch(t BatchTiming) {
	if !t.PredatesSlowStartReset {
		provenSize := min(float64(t.PositionCount), max(c.slowStartMaxPositions, c.positionsPerCall()))
		c.slowStartMaxPositions = max(c.slowStartMaxPositions, batchGrowthFactor*provenSize)
	}

	// A batch without records has no call times to learn from. It lay inside a long record, or past the end of a
	// compressed file.
	if t.RecordCount == 0 {
		return
	}

	// If the batch ran far over its time limit, its last record was very slow. The mean speed would hide that, so start
	// again with one call per batch.
	if t.ReturnedUnprocessedRecords && t.RunTime > callTimeLimitMultiple*t.TimeLimitForNewCalls {
		c.ResetSlowStart()
	}
	c.secondsToFirstRecord = historyWeight*c.secondsToFirstRecord + (1-historyWeight)*t.SeekTime.Seconds()
}

// ResetSlowStart resets the batch size to one call.
func (c *CallBatchSizer) ResetSlowStart() { c.slowStartMaxPositions = 0 }

// positionsPerCall returns the number of positions that one call covers.
func (c *CallBatchSizer) positionsPerCall() float64 {
	return float64(max(c.Settings.GetPositions(), 1))
}

// targetBatchSeconds returns how many seconds a batch should spend on calls, unless it has a high fixed cost.
func (c *CallBatchSizer) targetBatchSeconds(cfg *Config) float64 {
	return max(cfg.TargetDuration.Seconds(), minRunToSeekRatio*c.secondsToFirstRecord)
}

// desiredSize returns the size of the next batch in positions, before the limits of capAndRoundToCalls.
func (c *CallBatchSizer) desiredSize(cfg *Config, req SizeRequest) float64 {
	speed := req.Cost.PositionsPerSecond
	if speed == 0 {
		return req.maxSizeForEvenFinish()
	}

	minSize := speed * max(minBatchSeconds, c.secondsToFirstRecord)
	if c.Urgency != UrgencyNone {
		return minSize
	}
	return req.sizeAdjustedForFixedCost(speed*c.targetBatchSeconds(cfg), minSize)
}

// capAndRoundToCalls caps a size by the request's limits and the slow-start window, and rounds it down to a whole
// number of calls.
func (c *CallBatchSizer) capAndRoundToCalls(size float64, req SizeRequest) model.Position {
	if c.Settings.GetOneCall() {
		return model.Position(c.positionsPerCall())
	}

	if req.MaxPositions > 0 {
		size = min(size, float64(req.MaxPositions))
	}
	// Respect the next stage's capacity, but don't make the batch so small that most of its time goes into finding its
	// first record.
	if req.DownstreamCapacity > 0 {
		size = min(size, max(float64(req.DownstreamCapacity), req.Cost.PositionsPerSecond*c.secondsToFirstRecord))
	}

	calls := max(math.Floor(min(size, c.slowStartMaxPositions)/c.positionsPerCall()), 1)
	return model.Position(calls * c.positionsPerCall())
}

// SteadyStateSize returns the size that batches eventually reach while plenty of positions are left. The arguments
// have the same meaning as in SizeRequest.
func (c *CallBatchSizer) SteadyStateSize(cfg *Config, downstreamCapacity model.Position, cost CostEstimate) model.Position {
	grown := *c
	if cost.PositionsPerSecond > 0 {
		grown.slowStartMaxPositions = 1 << 40 // no limit
	}
	req := SizeRequest{UnassignedPositions: math.MaxInt64, DownstreamCapacity: downstreamCapacity, Cost: cost}
	return grown.capAndRoundToCalls(grown.desiredSize(cfg, req), req)
}

// NextBatchEnd returns where the next batch ends. The batch starts at the beginning of the free range [from, end).
func (c *CallBatchSizer) NextBatchEnd(l *Layout, from, end model.Position, cfg *Config, req SizeRequest) model.Position {
	req.MayVarySizeToMeasureCost = req.MayVarySizeToMeasureCost && c.Urgency == UrgencyNone
	return req.batchEndWithSizeSampling(from, c.desiredSize(cfg, req), func(size float64) model.Position {
		want := c.capAndRoundToCalls(min(size, l.sizeBounds(cfg).maxSize), req)
		return c.batchEndForSize(l, from, end, want, cfg, req)
	})
}

// batchEndForSize returns the end of a batch of about want positions, at the beginning of [from, end).
func (c *CallBatchSizer) batchEndForSize(l *Layout, from, end, want model.Position, cfg *Config, req SizeRequest) model.Position {
	f := l.fragmentAt(from)
	readsFromStart := l.isUnsplittable[f] && l.fragmentStarts[f+1]-l.fragmentStarts[f] > 1
	isUrgent := c.Urgency == UrgencyBatchPerCall && !l.isUnsplittable[f]
	isSlowInvocation := c.shouldRunInvocationAlone(req) && !readsFromStart
	if isUrgent || isSlowInvocation {
		want = model.Position(c.positionsPerCall())
	}

	last := min(l.fragmentStarts[f+1], end)
	switch {
	case last-from <= want, l.isUnsplittable[f] && !c.Settings.GetMayStop():
		// Calls cost far more than decompressing a row group again.
		return l.adaptiveBatchEnd(from, end, want, cfg.MaxFilesPerBatch, false /* keepRowGroups */)
	case l.isUnsplittable[f] && req.MaxPositions == 0 && c.shouldKeepFileWhole(last-from, cfg, req):
		return last
	// Cut at the exact position. If the cut moved to the end of a row group, one call would get too few rows.
	case l.isUnsplittable[f], c.positionsPerCall() > 1 && l.positionUnit == workpb.Unit_UNIT_ROWS:
		return from + want
	}
	return l.nearestAllowedCut(f, from, last, from+want)
}

// shouldRunInvocationAlone reports whether the next invocation of a program should be a batch of its own. See
// RunsSlowInvocationsAlone.
func (c *CallBatchSizer) shouldRunInvocationAlone(req SizeRequest) bool {
	if !c.RunsSlowInvocationsAlone || req.Cost.PositionsPerSecond == 0 {
		return false
	}
	if float64(req.UnassignedPositions) > maxIsolatedCalls*c.positionsPerCall() {
		return false
	}

	callSeconds := c.positionsPerCall() / req.Cost.PositionsPerSecond
	minSecondsForRate := float64(req.Slots) / maxIsolatedCallsPerSecond
	return callSeconds >= max(minIsolatedCallSeconds, minRunToSeekRatio*c.secondsToFirstRecord, minSecondsForRate)
}

// shouldKeepFileWhole reports whether the rest of a compressed file should be one batch. If the file were split, each
// part would have to decompress all earlier parts again.
func (c *CallBatchSizer) shouldKeepFileWhole(size model.Position, cfg *Config, req SizeRequest) bool {
	othersHaveWork := size <= req.UnassignedPositions/model.Position(max(req.Slots, 1))
	if !othersHaveWork || c.Urgency != UrgencyNone {
		return false
	}
	regularSize := min(c.slowStartMaxPositions, req.Cost.PositionsPerSecond*c.targetBatchSeconds(cfg))
	return float64(size) <= wholeFileTargetMultiple*regularSize
}

// TimeLimitForNewCalls returns the time limit of the batch [from, to). After running for this long, the batch starts no
// more calls.
func (c *CallBatchSizer) TimeLimitForNewCalls(l *Layout, from, to model.Position, cfg *Config, cost CostEstimate) time.Duration {
	if cost.PositionsPerSecond == 0 {
		return minTimeLimitForNewCalls
	}

	longest := max(c.targetBatchSeconds(cfg), cost.SecondsToAmortizeFixedCost())
	if f := l.fragmentAt(from); l.isUnsplittable[f] && to == l.fragmentStarts[f+1] {
		longest *= wholeFileTargetMultiple
	}

	const day = 24 * 3600 // caps the result, so that a faulty measurement can't cause an overflow
	expectedSeconds := min(float64(to-from)/cost.PositionsPerSecond, longest, day)
	return max(time.Duration(callTimeLimitMultiple*expectedSeconds*float64(time.Second)), minTimeLimitForNewCalls)
}
