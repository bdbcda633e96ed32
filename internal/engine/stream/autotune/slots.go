package autotune

import (
	"math"
	"time"

	"github.com/millrace/millrace/internal/base/doubling"
)

// This file decides how many slots a stream requests. More slots don't always help, for example if the steps call a
// service that is already saturated, so every increase is an experiment:
//
//  1. The scaler measures the work that is done with the current slots. A change in their number restarts the
//     measurement.
//  2. If more slots are needed, it saves the measurement as the baseline, and raises the wanted number.
//  3. When the ledger has granted the slots, it compares the new throughput with the baseline. It keeps the slots if
//     they helped. Otherwise it gives them up, and requests no more during a cooldown.

const (
	// targetUtilization is the fraction of the time that slots should be busy. The spare time absorbs bursts.
	targetUtilization = 0.7
	// backlogClearTime is the target time for clearing a backlog.
	backlogClearTime = 4 * time.Second
	// maxToleratedBacklog is the largest backlog with which a stream still counts as keeping up, even if it misses its
	// latency target. A backlog is measured here by how long its input took to arrive.
	maxToleratedBacklog = time.Second
	// minCostToDistribute is the processing cost, in seconds per byte, below which sending work to other slots doesn't
	// pay off. It equals 50 ms per MB.
	minCostToDistribute = 50e-9
	// arrivalRateWindow is roughly the time over which the arrival rate is averaged.
	arrivalRateWindow = 500 * time.Millisecond
	// maxSlotGrowthFactor is the largest factor by which a stream may grow its slots in one step. It limits the harm of
	// one wrong measurement.
	maxSlotGrowthFactor = 32
	// minSpeedup is the minimum speedup that a stream needs to keep added slots.
	minSpeedup = 1.1
	// minMeasurableSlotGrowth is the smallest factor by which the slot count must grow before a speedup can be
	// distinguished from noise.
	minMeasurableSlotGrowth = 1.25
	// scaleDownDelay is how long slots must be spare before they are given up.
	scaleDownDelay = 30 * time.Second
	// minScaleUpCooldown is how long a stream stops asking for more slots after added slots brought no speedup. The
	// cooldown doubles each time, up to maxScaleUpCooldown.
	minScaleUpCooldown = 30 * time.Second
	maxScaleUpCooldown = 4 * time.Minute
	// slotChangeTolerance is the fraction by which the slot count may change before the measurement starts over.
	slotChangeTolerance = 0.1
	// saturatedBusyFraction is the fraction of busy time above which the executors count as fully loaded.
	saturatedBusyFraction = 0.75
)

// Bottleneck identifies a stream's bottleneck.
type Bottleneck int

// The possible bottlenecks. BottleneckSource means that the stream keeps up with its input.
const (
	BottleneckSource Bottleneck = iota
	BottleneckSteps
	BottleneckDriver
	BottleneckSink
)

// ScaleReason is the reason why the wanted number of slots has changed.
type ScaleReason int

// The reasons for a change. The first two raise the number of slots, and the others lower it.
const (
	ScaleForInputRate  ScaleReason = iota + 1 // the stream keeps up, but its slots are busier than targetUtilization
	ScaleForBacklog                           // records have waited for longer than the latency target
	ScaleForNoSpeedup                         // added slots have brought too little speedup
	ScaleForSpareSlots                        // slots have been spare for scaleDownDelay
)

// WorkMetrics holds the measurements of a stream over a period of time.
type WorkMetrics struct {
	Elapsed time.Duration
	// BundleCount and ProcessedBytes count the input that executors have finished processing.
	BundleCount, ProcessedBytes int64
	// StepTime is the time that executors spent on this input, summed over the slots. DriverTime is the time spent on
	// the state, and SinkTime is the time spent on commits.
	StepTime, DriverTime, SinkTime time.Duration
}

// Add extends w by the measurements of another period.
func (w *WorkMetrics) Add(more WorkMetrics) {
	w.Elapsed += more.Elapsed
	w.BundleCount += more.BundleCount
	w.ProcessedBytes += more.ProcessedBytes
	w.StepTime += more.StepTime
	w.DriverTime += more.DriverTime
	w.SinkTime += more.SinkTime
}

// LoadSample describes a stream since the previous sample.
type LoadSample struct {
	WorkMetrics
	// SlotCount is the number of slots that run the steps now, including the driver's.
	SlotCount int
	// ArrivedBytes is how many bytes reached the source since the previous sample. BacklogBytes is how many bytes are
	// waiting now.
	ArrivedBytes, BacklogBytes int64
	// IsBehind means that a record has waited for longer than the latency target.
	IsBehind bool
	// SecondsPerByte is the time that the steps take per byte, in seconds.
	SecondsPerByte float64
	// IsCostStable means that SecondsPerByte is reliable enough for calculating the number of slots.
	IsCostStable bool
}

// SlotScaler decides how many slots a stream wants. It immediately asks for enough slots to match the arrival rate. To
// clear a backlog, it adds slots in steps, and each step at most doubles their number. It undoes a step that
// brings no speedup, for example because an external service is the bottleneck. Only MaxSlots needs to be set.
type SlotScaler struct {
	// MaxSlots is the maximum number of slots.
	MaxSlots int

	wantedSlots           int
	lastScaleReason       ScaleReason
	bottleneck            Bottleneck
	arrivalBytesPerSecond float64 // a moving average over about arrivalRateWindow

	measuredSlots int              // the number of slots when the measurement began
	measuredWork  WorkMetrics      // the work done with these slots
	baseline      *scaleUpBaseline // nil unless an increase is being evaluated

	scaleUpCooldown, cooldownRemaining time.Duration // the length of the last cooldown, and how much of it remains
	overprovisionedFor                 time.Duration // how long the stream has had more slots than it needs
	peakNeededSlots                    int           // the most slots that it needed while it had spare slots
}

// scaleUpBaseline holds the measurements from before slots were added. They are the baseline for deciding whether the
// new slots bring a speedup.
type scaleUpBaseline struct {
	slotCount      int
	work           WorkMetrics
	secondsPerByte float64 // see LoadSample.SecondsPerByte
}

// WantedSlots returns the number of slots that the stream wants, including the driver's.
func (s *SlotScaler) WantedSlots() int { return max(s.wantedSlots, 1) }

// LastScaleReason returns why the wanted number of slots has last changed, or 0 if it has never changed.
func (s *SlotScaler) LastScaleReason() ScaleReason { return s.lastScaleReason }

func (s *SlotScaler) setWantedSlots(slots int, reason ScaleReason) {
	if max(slots, 1) != s.WantedSlots() {
		s.lastScaleReason = reason
	}
	s.wantedSlots = slots
}

// scaleUpReason returns the reason for an increase that is decided on this sample.
func (sample LoadSample) scaleUpReason() ScaleReason {
	if sample.IsBehind {
		return ScaleForBacklog
	}
	return ScaleForInputRate
}

// Bottleneck returns the stream's current bottleneck.
func (s *SlotScaler) Bottleneck() Bottleneck { return s.bottleneck }

// IsScaleUpPaused reports whether growth is paused because recently added slots brought too little speedup.
func (s *SlotScaler) IsScaleUpPaused() bool { return s.cooldownRemaining > 0 }

// RecordSample updates the wanted number of slots from a new sample.
func (s *SlotScaler) RecordSample(sample LoadSample) {
	if sample.Elapsed <= 0 {
		return
	}

	elapsed := sample.Elapsed.Seconds()
	weight := 1 - math.Exp(-elapsed/arrivalRateWindow.Seconds())
	s.arrivalBytesPerSecond += weight * (float64(sample.ArrivedBytes)/elapsed - s.arrivalBytesPerSecond)
	s.cooldownRemaining = max(s.cooldownRemaining-sample.Elapsed, 0)

	// Extend the measurement, or restart it if it no longer describes the current number of slots.
	s.measuredWork.Add(sample.WorkMetrics)
	if math.Abs(float64(sample.SlotCount-s.measuredSlots)) > slotChangeTolerance*float64(s.measuredSlots) {
		s.measuredSlots = sample.SlotCount
		s.measuredWork = WorkMetrics{}
	}

	if !sample.IsBehind {
		s.bottleneck = BottleneckSource
	} else if s.bottleneck == BottleneckSource || s.canDetectSpeedup() {
		s.bottleneck = s.findBottleneck()
	}

	// Evaluate the last increase before requesting another, because a failed increase starts the cooldown.
	needed := s.neededSlots(sample)
	if s.canDetectSpeedup() {
		s.evaluateScaleUp(s.isKeepingUp(sample))
		s.scaleUpGradually(needed, sample)
	}
	s.scaleUpToArrivalRate(needed, sample)
	s.scaleDownIfSpare(needed, sample)

	// A measurement that has become conclusive is replaced, so that old conditions don't outweigh current ones.
	if s.canRuleOutSpeedup() {
		s.measuredSlots = sample.SlotCount
		s.measuredWork = WorkMetrics{}
	}
}

// canDetectSpeedup reports whether the current measurement is long enough to detect a clear speedup.
func (s *SlotScaler) canDetectSpeedup() bool {
	return s.measuredWork.Elapsed >= 300*time.Millisecond && s.measuredWork.BundleCount >= 2*int64(s.measuredSlots)
}

// canRuleOutSpeedup reports whether the current measurement is long enough to conclude that added slots bring no
// speedup.
func (s *SlotScaler) canRuleOutSpeedup() bool {
	return s.measuredWork.Elapsed >= 3*time.Second && s.measuredWork.BundleCount >= 8*int64(s.measuredSlots)
}

// neededSlots returns how many slots it takes to keep up with arriving records and to clear the backlog. It assumes
// that throughput grows linearly with the slots.
func (s *SlotScaler) neededSlots(sample LoadSample) int {
	if sample.SecondsPerByte < minCostToDistribute {
		return 1
	}

	bytesPerSecond := s.arrivalBytesPerSecond / targetUtilization
	if sample.IsBehind {
		bytesPerSecond += float64(sample.BacklogBytes) / backlogClearTime.Seconds()
	}
	return int(max(min(math.Ceil(bytesPerSecond*sample.SecondsPerByte), float64(s.MaxSlots)), 1))
}

// stepSecondsPerSlot returns how many seconds each slot spent running the steps, on average.
func (s *SlotScaler) stepSecondsPerSlot() float64 {
	return s.measuredWork.StepTime.Seconds() / float64(s.measuredSlots)
}

// findBottleneck returns the bottleneck during a backlog. A slow sink makes fewer but larger commits, and so may always
// look busy. It counts as the bottleneck only if the executors have to wait.
func (s *SlotScaler) findBottleneck() Bottleneck {
	work := s.measuredWork
	switch {
	case s.stepSecondsPerSlot() >= min(saturatedBusyFraction*work.Elapsed.Seconds(), max(work.DriverTime, work.SinkTime).Seconds()):
		return BottleneckSteps
	case work.SinkTime > work.DriverTime:
		return BottleneckSink
	}
	return BottleneckDriver
}

// throughput returns the bytes per second that the given number of slots could process.
//
// If the driver or the sink is the bottleneck, it divides by the elapsed time. Otherwise it divides by the time
// spent in the steps, which is more exact because it excludes unfinished bundles and waits for input. The current
// bottleneck selects the method even for the baseline, so that the old and new throughput are comparable.
func (s *SlotScaler) throughput(slots int, w WorkMetrics) float64 {
	if s.bottleneck == BottleneckDriver || s.bottleneck == BottleneckSink {
		return float64(w.ProcessedBytes) / w.Elapsed.Seconds()
	}
	return float64(w.ProcessedBytes) * float64(slots) / max(w.StepTime.Seconds(), 1e-9)
}

// isKeepingUp reports whether the stream processes input as fast as it arrives. A short backlog alone is no proof,
// because a growing backlog also starts out short.
func (s *SlotScaler) isKeepingUp(sample LoadSample) bool {
	isBacklogShort := float64(sample.BacklogBytes) < s.arrivalBytesPerSecond*maxToleratedBacklog.Seconds()
	processedPerSecond := float64(s.measuredWork.ProcessedBytes) / s.measuredWork.Elapsed.Seconds()
	return !sample.IsBehind || isBacklogShort && processedPerSecond*minSpeedup >= s.arrivalBytesPerSecond
}

// evaluateScaleUp decides whether to keep recently added slots, once their speedup has been measured.
func (s *SlotScaler) evaluateScaleUp(isKeepingUp bool) {
	if s.baseline == nil {
		return
	}

	slotGrowth := float64(s.measuredSlots) / float64(s.baseline.slotCount)
	speedup := s.throughput(s.measuredSlots, s.measuredWork) / s.throughput(s.baseline.slotCount, s.baseline.work)
	// Wait for nearly all requested slots. With only a few new slots, noise could look like a speedup.
	hasWantedSlots := float64(s.measuredSlots) >= (1-slotChangeTolerance)*float64(s.wantedSlots)
	// For example, after the slots have doubled, a speedup of 1.5 counts at once, and 1.1 after a long measurement.
	isClearSpeedup := speedup >= (1+slotGrowth)/2 && hasWantedSlots
	isConfirmedSpeedup := speedup >= max(minSpeedup, slotGrowth/2) && s.canRuleOutSpeedup()

	switch {
	case slotGrowth <= 1: // no new slots have arrived yet, so refresh the baseline
		s.baseline.slotCount = s.measuredSlots
		s.baseline.work = s.measuredWork
	case slotGrowth < minMeasurableSlotGrowth: // wait for more of the requested slots
	case isClearSpeedup, isConfirmedSpeedup:
		s.baseline = nil
		s.scaleUpCooldown = 0
	case isKeepingUp: // keep the new slots, which may be why the stream keeps up
		s.baseline = nil
	case !s.canRuleOutSpeedup(): // keep measuring
	case speedup >= minSpeedup: // only some of the new slots helped, so give up the rest
		s.revertScaleUp(int(math.Ceil(speedup * minMeasurableSlotGrowth * float64(s.baseline.slotCount))))
	default:
		s.revertScaleUp(s.baseline.slotCount)
	}
}

// revertScaleUp ends the evaluation, reduces the wanted slots to the given number, and starts the cooldown.
func (s *SlotScaler) revertScaleUp(slots int) {
	s.scaleUpCooldown = doubling.Next(s.scaleUpCooldown, minScaleUpCooldown, maxScaleUpCooldown)
	s.setWantedSlots(min(slots, s.wantedSlots), ScaleForNoSpeedup)
	s.cooldownRemaining = s.scaleUpCooldown
	s.baseline = nil
}

// scaleUpGradually asks for more slots, up to twice the number that has proved useful.
func (s *SlotScaler) scaleUpGradually(needed int, sample LoadSample) {
	if needed <= s.WantedSlots() || s.IsScaleUpPaused() {
		return
	}
	if s.baseline == nil {
		s.baseline = &scaleUpBaseline{s.measuredSlots, s.measuredWork, sample.SecondsPerByte}
	}
	s.setWantedSlots(max(s.wantedSlots, min(needed, 2*s.baseline.slotCount)), sample.scaleUpReason())
}

// scaleUpToArrivalRate asks in one step for enough slots to match the arrival rate, and for up to twice as many if
// there is a backlog. It calculates with the cost per byte from before slots were added, because an overloaded service
// gets slower with each added caller.
func (s *SlotScaler) scaleUpToArrivalRate(needed int, sample LoadSample) {
	baseline := s.baseline
	if baseline == nil && s.measuredWork.BundleCount > 0 {
		baseline = &scaleUpBaseline{s.measuredSlots, s.measuredWork, sample.SecondsPerByte}
	}
	if baseline == nil || !sample.IsCostStable || s.IsScaleUpPaused() {
		return
	}

	slotsForArrivals := math.Ceil(s.arrivalBytesPerSecond / targetUtilization * min(sample.SecondsPerByte, baseline.secondsPerByte))
	slots := min(needed, int(min(2*slotsForArrivals, float64(maxSlotGrowthFactor*baseline.slotCount))))
	if slots > max(s.WantedSlots(), 2*baseline.slotCount) { // leave smaller increases to scaleUpGradually
		s.setWantedSlots(slots, sample.scaleUpReason())
		s.baseline = baseline
	}
}

// RaiseWantedSlots asks for at least the given number of slots because of a backlog, without measuring whether they
// bring a speedup.
func (s *SlotScaler) RaiseWantedSlots(slots int) {
	s.setWantedSlots(max(s.wantedSlots, min(slots, s.MaxSlots)), ScaleForBacklog)
}

// scaleDownIfSpare gives up the slots that have been spare for scaleDownDelay.
func (s *SlotScaler) scaleDownIfSpare(needed int, sample LoadSample) {
	if sample.IsBehind || needed >= s.WantedSlots() {
		s.overprovisionedFor = 0
		s.peakNeededSlots = 0
		return
	}

	s.overprovisionedFor += sample.Elapsed
	s.peakNeededSlots = max(s.peakNeededSlots, needed)
	if s.overprovisionedFor >= scaleDownDelay {
		s.setWantedSlots(s.peakNeededSlots, ScaleForSpareSlots)
		s.baseline = nil
		s.overprovisionedFor = 0
		s.peakNeededSlots = 0
	}
}
