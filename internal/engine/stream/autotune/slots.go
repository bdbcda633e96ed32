package autotune

import (
	"math"
	"time"
)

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
	// minMeasurableSlotGrowth is the smallest factor by which the slot count must grow before a speedup can be distinguished
	// from noise.
	minMeasurableSlotGrowth = 1.25
	// scaleDownDelay is how long slots must be spare before they are given up.
	scaleDownDelay = 30 * time.Second
	// minScaleUpCooldown is how long a stream stops asking for more slots after added slots brought no speedup. The pause
	// doubles each time, up to maxScaleUpCooldown.
	minScaleUpCooldown = 30 * time.Second
	maxScaleUpCooldown = 4 * time.Minute
	// slotChangeTolerance is the fraction by which the slot count may change before the measurement starts over.
	slotChangeTolerance = 0.1
	// saturatedBusyFraction is the fraction of busy time above which the executors count as fully loaded.
	saturatedBusyFraction = 0.75
)

// Bottleneck identifies a stream's bottleneck.
type Bottleneck int

// The possible bottlenecks. Source means that the stream keeps up with its input.
const (
	BottleneckSource Bottleneck = iota
	BottleneckSteps
	BottleneckDriver
	BottleneckSink
)

// WorkMetrics holds the measurements of a stream over a period of time.
type WorkMetrics struct {
	Elapsed time.Duration
	// BundleCount and Bytes count the input that executors have finished processing.
	BundleCount, ProcessedBytes int64
	// StepTime is the time that executors spent on this input, summed over the slots. Driver is the time spent on the
	// state, and Sink is the time spent on commits.
	StepTime, DriverTime, SinkTime time.Duration
}

// Add adds more work.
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
	// ArrivedBytes is how many bytes reached the source since the previous sample. Backlog is how many bytes are
	// waiting now.
	ArrivedBytes, BacklogBytes int64
	// IsBehind means that a record has waited for longer than the latency target.
	IsBehind bool
	// SecondsPerByte is the time that the steps take per byte, in seconds.
	SecondsPerByte float64
	// IsCostStable means that Cost is reliable enough for calculating the number of slots.
	IsCostStable bool
}

// SlotScaler decides how many slots a stream wants. It immediately asks for enough slots to match the arrival rate. To
// clear a backlog, it adds slots in steps, and each step at most doubles their number. It undoes a step that
// brings no speedup, for example because an external service is the bottleneck. Only Most needs to be set.
type SlotScaler struct {
	// MaxSlots is the maximum number of slots.
	MaxSlots int

	wantedSlots           int
	bottleneck            Bottleneck
	arrivalBytesPerSecond float64 // the arrival rate, in bytes per second

	measuredSlots int         // the number of slots when the measurement began
	measuredWork  WorkMetrics // the work done with these slots
	baseline      *scaleUpBaseline

	scaleUpCooldown, cooldownRemaining time.Duration // the length of the last pause in growth, and how much of it remains
	overprovisionedFor                 time.Duration // how long the stream has had more slots than it needs
	peakNeededSlots                    int           // the most slots that it needed while it had spare slots
}

// scaleUpBaseline holds the measurements from before slots were added. They are the baseline for deciding whether the new
// slots bring a speedup.
type scaleUpBaseline struct {
	slotCount      int
	work           WorkMetrics
	secondsPerByte float64 // see LoadSample.SecondsPerByte
}

// WantedSlots returns the number of slots that the stream wants, including the driver's.
func (c *SlotScaler) WantedSlots() int { return max(c.wantedSlots, 1) }

// Bottleneck returns the stream's current bottleneck.
func (c *SlotScaler) Bottleneck() Bottleneck { return c.bottleneck }

// IsScaleUpPaused reports whether growth is paused because recently added slots brought too little speedup.
func (c *SlotScaler) IsScaleUpPaused() bool { return c.cooldownRemaining > 0 }

// RecordSample updates the wanted number of slots from a new sample.
func (c *SlotScaler) RecordSample(s LoadSample) {
	if s.Elapsed <= 0 {
		return
	}
	elapsed := s.Elapsed.Seconds()
	c.arrivalBytesPerSecond += (1 - math.Exp(-elapsed/arrivalRateWindow.Seconds())) * (float64(s.ArrivedBytes)/elapsed - c.arrivalBytesPerSecond)
	c.cooldownRemaining = max(c.cooldownRemaining-s.Elapsed, 0)
	c.measuredWork.Add(s.WorkMetrics)
	if math.Abs(float64(s.SlotCount-c.measuredSlots)) > slotChangeTolerance*float64(c.measuredSlots) {
		c.measuredSlots = s.SlotCount
		c.measuredWork = WorkMetrics{}
	}
	if !s.IsBehind {
		c.bottleneck = BottleneckSource
	} else if c.bottleneck == BottleneckSource || c.canDetectSpeedup() {
		c.bottleneck = c.findBottleneck()
	}
	needed := c.neededSlots(s)
	if c.canDetectSpeedup() {
		c.evaluateScaleUp(c.isKeepingUp(s))
		c.scaleUpGradually(needed, s)
	}
	c.scaleUpToArrivalRate(needed, s)
	c.scaleDownIfSpare(needed, s)
	if c.canRuleOutSpeedup() {
		c.measuredSlots = s.SlotCount
		c.measuredWork = WorkMetrics{}
	}
}

// canDetectSpeedup reports whether the current measurement is long enough to detect a clear speedup.
func (c *SlotScaler) canDetectSpeedup() bool {
	return c.measuredWork.Elapsed >= 300*time.Millisecond && c.measuredWork.BundleCount >= 2*int64(c.measuredSlots)
}

// canRuleOutSpeedup reports whether the current measurement is long enough to conclude that added slots bring no
// speedup.
func (c *SlotScaler) canRuleOutSpeedup() bool {
	return c.measuredWork.Elapsed >= 3*time.Second && c.measuredWork.BundleCount >= 8*int64(c.measuredSlots)
}

// neededSlots returns how many slots it takes to keep up with arriving records and to clear the backlog. It assumes
// that throughput grows linearly with the slots.
func (c *SlotScaler) neededSlots(s LoadSample) int {
	if s.SecondsPerByte < minCostToDistribute {
		return 1
	}
	speed := c.arrivalBytesPerSecond / targetUtilization
	if s.IsBehind {
		speed += float64(s.BacklogBytes) / backlogClearTime.Seconds()
	}
	return int(max(min(math.Ceil(speed*s.SecondsPerByte), float64(c.MaxSlots)), 1))
}

// stepSecondsPerSlot returns how many seconds each slot spent running the steps, on average.
func (c *SlotScaler) stepSecondsPerSlot() float64 {
	return c.measuredWork.StepTime.Seconds() / float64(c.measuredSlots)
}

// findBottleneck returns the bottleneck during a backlog. A slow sink makes fewer but larger commits, and so may always
// look busy. It counts as the bottleneck only if the executors have to wait.
func (c *SlotScaler) findBottleneck() Bottleneck {
	m := c.measuredWork
	switch {
	case c.stepSecondsPerSlot() >= min(saturatedBusyFraction*m.Elapsed.Seconds(), max(m.DriverTime, m.SinkTime).Seconds()):
		return BottleneckSteps
	case m.SinkTime > m.DriverTime:
		return BottleneckSink
	}
	return BottleneckDriver
}

// throughput returns the bytes per second that the given number of slots could process.
//
// If the driver or the sink is the bottleneck, it divides by the elapsed time. Otherwise it divides by the time
// spent in the steps, which is more exact because it excludes unfinished bundles and waits for input. The current
// bottleneck selects the method even for an older Work, so that old and new speeds are comparable.
func (c *SlotScaler) throughput(slots int, w WorkMetrics) float64 {
	if c.bottleneck == BottleneckDriver || c.bottleneck == BottleneckSink {
		return float64(w.ProcessedBytes) / w.Elapsed.Seconds()
	}
	return float64(w.ProcessedBytes) * float64(slots) / max(w.StepTime.Seconds(), 1e-9)
}

// isKeepingUp reports whether the stream processes input as fast as it arrives. A short backlog alone is no proof,
// because a growing backlog also starts out short.
func (c *SlotScaler) isKeepingUp(s LoadSample) bool {
	isShort := float64(s.BacklogBytes) < c.arrivalBytesPerSecond*maxToleratedBacklog.Seconds()
	carried := float64(c.measuredWork.ProcessedBytes) / c.measuredWork.Elapsed.Seconds()
	return !s.IsBehind || isShort && carried*minSpeedup >= c.arrivalBytesPerSecond
}

// evaluateScaleUp decides whether to keep recently added slots, once their speedup has been measured.
func (c *SlotScaler) evaluateScaleUp(keepsUp bool) {
	if c.baseline == nil {
		return
	}
	step := float64(c.measuredSlots) / float64(c.baseline.slotCount)
	gain := c.throughput(c.measuredSlots, c.measuredWork) / c.throughput(c.baseline.slotCount, c.baseline.work)
	// Wait for nearly all requested slots. With only a few new slots, noise could look like a speedup.
	allCame := float64(c.measuredSlots) >= (1-slotChangeTolerance)*float64(c.wantedSlots)
	switch {
	case step <= 1: // no new slots have arrived yet, so refresh the baseline
		c.baseline.slotCount = c.measuredSlots
		c.baseline.work = c.measuredWork
	case step < minMeasurableSlotGrowth:
	case gain >= (1+step)/2 && allCame, gain >= max(minSpeedup, step/2) && c.canRuleOutSpeedup():
		c.baseline = nil
		c.scaleUpCooldown = 0
	case keepsUp: // keep the new slots, which may be why the stream keeps up
		c.baseline = nil
	case !c.canRuleOutSpeedup():
	case gain >= minSpeedup: // only some of the new slots helped, so give up the rest
		c.revertScaleUp(int(math.Ceil(gain * minMeasurableSlotGrowth * float64(c.baseline.slotCount))))
	default:
		c.revertScaleUp(c.baseline.slotCount)
	}
}

// revertScaleUp ends the trial, reduces the wanted slots to the given number, and pauses further growth.
func (c *SlotScaler) revertScaleUp(slots int) {
	c.scaleUpCooldown = min(max(2*c.scaleUpCooldown, minScaleUpCooldown), maxScaleUpCooldown)
	c.wantedSlots = min(slots, c.wantedSlots)
	c.cooldownRemaining = c.scaleUpCooldown
	c.baseline = nil
}

// scaleUpGradually asks for more slots, up to twice the number that has proved useful.
func (c *SlotScaler) scaleUpGradually(needed int, s LoadSample) {
	if needed <= c.WantedSlots() || c.IsScaleUpPaused() {
		return
	}
	if c.baseline == nil {
		c.baseline = &scaleUpBaseline{c.measuredSlots, c.measuredWork, s.SecondsPerByte}
	}
	c.wantedSlots = max(c.wantedSlots, min(needed, 2*c.baseline.slotCount))
}

// scaleUpToArrivalRate asks in one step for enough slots to match the arrival rate, and for up to twice as many if there is a
// backlog. It calculates with the cost per byte from before slots were added, because an overloaded service gets
// slower with each added caller.
func (c *SlotScaler) scaleUpToArrivalRate(needed int, s LoadSample) {
	t := c.baseline
	if t == nil && c.measuredWork.BundleCount > 0 {
		t = &scaleUpBaseline{c.measuredSlots, c.measuredWork, s.SecondsPerByte}
	}
	if t == nil || !s.IsCostStable || c.IsScaleUpPaused() {
		return
	}
	forRate := math.Ceil(c.arrivalBytesPerSecond / targetUtilization * min(s.SecondsPerByte, t.secondsPerByte))
	if slots := min(needed, int(min(2*forRate, float64(maxSlotGrowthFactor*t.slotCount)))); slots > max(c.WantedSlots(), 2*t.slotCount) {
		c.wantedSlots = slots
		c.baseline = t
	}
}

// RaiseWantedSlots asks for at least the given number of slots, without measuring whether they bring a speedup.
func (c *SlotScaler) RaiseWantedSlots(slots int) {
	c.wantedSlots = max(c.wantedSlots, min(slots, c.MaxSlots))
}

// scaleDownIfSpare gives up the slots that have been spare for scaleDownDelay.
func (c *SlotScaler) scaleDownIfSpare(needed int, s LoadSample) {
	if s.IsBehind || needed >= c.WantedSlots() {
		c.overprovisionedFor = 0
		c.peakNeededSlots = 0
		return
	}
	c.overprovisionedFor += s.Elapsed
	c.peakNeededSlots = max(c.peakNeededSlots, needed)
	if c.overprovisionedFor >= scaleDownDelay {
		c.wantedSlots = c.peakNeededSlots
		c.baseline = nil
		c.overprovisionedFor = 0
		c.peakNeededSlots = 0
	}
}
