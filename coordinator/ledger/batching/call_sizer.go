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

// CallSizer sizes the batches of a stage that calls the user's code, where a record may take a microsecond or an
// hour. The first batches have one call each, and batches grow as long as they finish in time. After a
// surprisingly slow record, the size drops back to one call (as in TCP's slow start: V. Jacobson, SIGCOMM 1988).
//
// NextBatchEnd chooses a size in three steps. desiredSize derives it from the recent speed, capAndRoundToCalls limits
// it to the slow-start window, and batchEndForSize finds a position at which the input may be cut. Because later
// records may be slower, each batch also gets a CallStartWindow, after which it hands its remaining records back.
// RecordBatch then updates the speed and the slow-start window.
type CallSizer struct {
	// Settings has the stage's settings for its calls, from the plan.
	Settings *workpb.CallTraits
	Urgency  ResultUrgency
	// IsolatesSlowInvocations means that each call runs a program, and that more batches don't make more output files.
	// A slow invocation then gets a batch of its own, because an interruption loses all finished invocations of a
	// batch.
	IsolatesSlowInvocations bool

	windowPositions float64 // the maximum size of the next batch, in positions; at least one call
	// recentPositions and recentSeconds are decaying sums over recent batches, without the time to seek and load.
	recentPositions, recentSeconds float64
	seekSeconds                    float64 // how long recent batches took to find their first record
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
	// CallWaitTime is the part of RunTime in which calls waited for a rate limit or were retried, and CallTime is the
	// part spent in a step that is called for each record. They overlap, and neither is ever a fixed cost.
	CallWaitTime, CallTime time.Duration
	// HandedBackRecords means that the batch reached its time limit, CallStartWindow, and gave its remaining records
	// back.
	HandedBackRecords bool
	CallStartWindow   time.Duration
	// PredatesReset means that the batch was cut before the latest ResetWindow, so it must not make batches grow.
	PredatesReset bool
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
	// callWindowMultiple sets the time limit of a batch. Once a batch has run this many times as long as expected, it
	// gives its remaining records back.
	callWindowMultiple = 2
	// A compressed file is not split if processing it takes at most wholeFileTargetMultiple times the target duration
	// of a batch.
	wholeFileTargetMultiple = 30
	// minBatchSeconds is the minimum duration to which batches shrink toward the end of a stage.
	minBatchSeconds = 0.005
	// minCallStartWindow is the shortest time limit that CallStartWindow returns. It keeps a brief stall of the worker
	// from ending a batch early.
	minCallStartWindow = 100 * time.Millisecond

	// An invocation gets a batch of its own if it takes at least minIsolatedCallSeconds, which is much more than a
	// lease costs. To protect the coordinator, the stage's rate and its remaining invocations must also be low enough.
	minIsolatedCallSeconds    = 0.02
	maxIsolatedCallsPerSecond = 500
	maxIsolatedCalls          = 100_000
)

// RecordBatch updates the window and the speed with the timing of a finished batch.
func (c *CallSizer) RecordBatch(t BatchTiming) {
	size := float64(t.PositionCount)
	seconds := max(t.RunTime.Seconds(), minMeasuredSeconds)
	if !t.PredatesReset {
		provenSize := min(size, max(c.windowPositions, c.positionsPerCall()))
		c.windowPositions = max(c.windowPositions, batchGrowthFactor*provenSize)
	}

	// A batch without records has no call times to learn from. It lay inside a long record, or past the end of a
	// compressed file.
	if t.RecordCount == 0 {
		c.recentPositions += size
		return
	}

	if t.HandedBackRecords {
		c.recentPositions = 0
		c.recentSeconds = 0
		// The batch ran far over its time limit, so its last record was very slow. The mean speed would hide that,
		// so start again with one call per batch.
		if t.RunTime > callWindowMultiple*t.CallStartWindow {
			c.windowPositions = 0
		}
	}

	c.recentPositions = historyWeight*c.recentPositions + size
	c.recentSeconds = historyWeight*c.recentSeconds + seconds
	c.seekSeconds = historyWeight*c.seekSeconds + (1-historyWeight)*t.SeekTime.Seconds()
}

// ResetWindow resets the batch size to one call.
func (c *CallSizer) ResetWindow() { c.windowPositions = 0 }

// positionsPerCall returns the number of positions that one call covers.
func (c *CallSizer) positionsPerCall() float64 { return float64(max(c.Settings.GetPositions(), 1)) }

// positionsPerSecond returns the stage's recent speed in positions per second, or 0 if it is unknown.
func (c *CallSizer) positionsPerSecond() float64 {
	if c.recentSeconds == 0 {
		return 0
	}
	return c.recentPositions / c.recentSeconds
}

// targetSeconds returns how many seconds a batch should spend on calls, unless it has a high fixed cost.
func (c *CallSizer) targetSeconds(cfg *Config) float64 {
	return max(cfg.TargetDuration.Seconds(), minRunToSeekRatio*c.seekSeconds)
}

// desiredSize returns the size of the next batch in positions, before the limits of capAndRoundToCalls.
func (c *CallSizer) desiredSize(cfg *Config, req SizeRequest) float64 {
	speed := c.positionsPerSecond()
	if speed == 0 {
		return req.stageTailSize()
	}

	minSize := speed * max(minBatchSeconds, c.seekSeconds)
	if c.Urgency != UrgencyNone {
		return minSize
	}
	return req.sizeAdjustedForCost(speed*c.targetSeconds(cfg), minSize)
}

// capAndRoundToCalls caps a size by the request's limits and the window, and rounds it down to a whole number of calls.
func (c *CallSizer) capAndRoundToCalls(size float64, req SizeRequest) model.Position {
	if c.Settings.GetOneCall() {
		return model.Position(c.positionsPerCall())
	}

	if req.MaxPositions > 0 {
		size = min(size, float64(req.MaxPositions))
	}
	// Respect the next stage's capacity, but don't make the batch so small that most of its time goes into finding its
	// first record.
	if req.DownstreamCapacity > 0 {
		size = min(size, max(float64(req.DownstreamCapacity), c.positionsPerSecond()*c.seekSeconds))
	}

	calls := max(math.Floor(min(size, c.windowPositions)/c.positionsPerCall()), 1)
	return model.Position(calls * c.positionsPerCall())
}

// SteadyStateSize returns the size that batches eventually reach while plenty of positions are left. The arguments
// have the same meaning as in SizeRequest.
func (c *CallSizer) SteadyStateSize(cfg *Config, downstreamCapacity model.Position, cost CostEstimate) model.Position {
	grown := *c
	if c.positionsPerSecond() > 0 {
		grown.windowPositions = 1 << 40 // no limit
	}
	req := SizeRequest{FreePositions: math.MaxInt64, DownstreamCapacity: downstreamCapacity, Cost: cost}
	return grown.capAndRoundToCalls(grown.desiredSize(cfg, req), req)
}

// NextBatchEnd returns where the next batch ends. The batch starts at the beginning of the free range [from, end).
func (c *CallSizer) NextBatchEnd(l *Layout, from, end model.Position, cfg *Config, req SizeRequest) model.Position {
	req.AllowsTrialSize = req.AllowsTrialSize && c.Urgency == UrgencyNone
	return req.regularOrTrialEnd(from, c.desiredSize(cfg, req), func(size float64) model.Position {
		want := c.capAndRoundToCalls(min(size, l.sizeBounds(cfg).maxSize), req)
		return c.batchEndForSize(l, from, end, want, cfg, req)
	})
}

// batchEndForSize returns the end of a batch of about want positions, at the beginning of [from, end).
func (c *CallSizer) batchEndForSize(l *Layout, from, end, want model.Position, cfg *Config, req SizeRequest) model.Position {
	f := l.fragmentAt(from)
	readsFromStart := l.isUnsplittable[f] && l.fragmentStarts[f+1]-l.fragmentStarts[f] > 1
	isUrgent := c.Urgency == UrgencyBatchPerCall && !l.isUnsplittable[f]
	isSlowInvocation := c.shouldIsolateInvocation(req) && !readsFromStart
	if isUrgent || isSlowInvocation {
		want = model.Position(c.positionsPerCall())
	}

	last := min(l.fragmentStarts[f+1], end)
	switch {
	case last-from <= want, l.isUnsplittable[f] && !c.Settings.GetMayStop():
		// Calls cost far more than decompressing a row group again.
		return l.adaptiveBatchEnd(from, end, want, cfg.MaxFiles, false /* keepRowGroups */)
	case l.isUnsplittable[f] && req.MaxPositions == 0 && c.shouldKeepFileWhole(last-from, cfg, req):
		return last
	// Cut at the exact position. If the cut moved to the end of a row group, one call would get too few rows.
	case l.isUnsplittable[f], c.positionsPerCall() > 1 && l.positionUnit == workpb.Unit_UNIT_ROWS:
		return from + want
	}
	return l.nearestAllowedCut(f, from, last, from+want)
}

// shouldIsolateInvocation reports whether the next invocation of a program should be a batch of its own. See
// IsolatesSlowInvocations.
func (c *CallSizer) shouldIsolateInvocation(req SizeRequest) bool {
	if !c.IsolatesSlowInvocations || c.positionsPerSecond() == 0 {
		return false
	}
	if float64(req.FreePositions) > maxIsolatedCalls*c.positionsPerCall() {
		return false
	}

	callSeconds := c.positionsPerCall() / c.positionsPerSecond()
	minSecondsForRate := float64(req.Slots) / maxIsolatedCallsPerSecond
	return callSeconds >= max(minIsolatedCallSeconds, minRunToSeekRatio*c.seekSeconds, minSecondsForRate)
}

// shouldKeepFileWhole reports whether the rest of a compressed file should be one batch. If the file were split, each
// part would have to decompress all earlier parts again.
func (c *CallSizer) shouldKeepFileWhole(size model.Position, cfg *Config, req SizeRequest) bool {
	othersHaveWork := size <= req.FreePositions/model.Position(max(req.Slots, 1))
	if !othersHaveWork || c.Urgency != UrgencyNone {
		return false
	}
	regularSize := min(c.windowPositions, c.positionsPerSecond()*c.targetSeconds(cfg))
	return float64(size) <= wholeFileTargetMultiple*regularSize
}

// CallStartWindow returns the time limit of the batch [from, to). After running for this long, the batch starts no more
// calls.
func (c *CallSizer) CallStartWindow(l *Layout, from, to model.Position, cfg *Config, cost CostEstimate) time.Duration {
	if c.positionsPerSecond() == 0 {
		return minCallStartWindow
	}

	longest := max(c.targetSeconds(cfg), cost.AmortizedSeconds())
	if f := l.fragmentAt(from); l.isUnsplittable[f] && to == l.fragmentStarts[f+1] {
		longest *= wholeFileTargetMultiple
	}

	const day = 24 * 3600 // caps the result, so that a faulty measurement can't cause an overflow
	expectedSeconds := min(float64(to-from)/c.positionsPerSecond(), longest, day)
	return max(time.Duration(callWindowMultiple*expectedSeconds*float64(time.Second)), minCallStartWindow)
}
