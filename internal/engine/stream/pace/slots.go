package pace

import (
	"math"
	"time"
)

const (
	// utilization is the fraction of the time that slots should be busy. The spare time absorbs bursts.
	utilization = 0.7
	// clearWithin is the target time for clearing a backlog.
	clearWithin = 4 * time.Second
	// shortBacklog is the largest backlog with which a stream still counts as keeping up, even if it misses its
	// latency target. A backlog is measured here by how long its input took to arrive.
	shortBacklog = time.Second
	// worthSending is the processing cost, in seconds per byte, below which sending work to other slots doesn't
	// pay off. It equals 50 ms per MB.
	worthSending = 50e-9
	// arrivalWindow is roughly the time over which the arrival rate is averaged.
	arrivalWindow = 500 * time.Millisecond
	// longestLeap is the largest factor by which a stream may grow its slots in one step. It limits the harm of
	// one wrong measurement.
	longestLeap = 32
	// leastGain is the minimum speedup that a stream needs to keep added slots.
	leastGain = 1.1
	// leastStep is the smallest factor by which the slot count must grow before a speedup can be distinguished
	// from noise.
	leastStep = 1.25
	// shrinkAfter is how long slots must be spare before they are given up.
	shrinkAfter = 30 * time.Second
	// firstPause is how long a stream stops asking for more slots after added slots brought no speedup. The pause
	// doubles each time, up to longestPause.
	firstPause   = 30 * time.Second
	longestPause = 4 * time.Minute
	// churn is the fraction by which the slot count may change before the measurement starts over.
	churn = 0.1
	// saturated is the fraction of busy time above which the executors count as fully loaded.
	saturated = 0.75
)

// Limit identifies a stream's bottleneck.
type Limit int

// The possible bottlenecks. Source means that the stream keeps up with its input.
const (
	Source Limit = iota
	Steps
	Driver
	Sink
)

// Work holds the measurements of a stream over a period of time.
type Work struct {
	Elapsed time.Duration
	// Bundles and Bytes count the input that executors have finished processing.
	Bundles, Bytes int64
	// Steps is the time that executors spent on this input, summed over the slots. Driver is the time spent on the
	// state, and Sink is the time spent on commits.
	Steps, Driver, Sink time.Duration
}

// Add adds more work.
func (w *Work) Add(more Work) {
	w.Elapsed += more.Elapsed
	w.Bundles += more.Bundles
	w.Bytes += more.Bytes
	w.Steps += more.Steps
	w.Driver += more.Driver
	w.Sink += more.Sink
}

// Sample describes a stream since the previous sample.
type Sample struct {
	Work
	// Slots is the number of slots that run the steps now, including the driver's.
	Slots int
	// Arrived is how many bytes reached the source since the previous sample. Backlog is how many bytes are
	// waiting now.
	Arrived, Backlog int64
	// Behind means that a record has waited for longer than the latency target.
	Behind bool
	// Cost is the time that the steps take per byte, in seconds.
	Cost float64
	// Settled means that Cost is reliable enough for calculating the number of slots.
	Settled bool
}

// Slots decides how many slots a stream wants. It immediately asks for enough slots to match the arrival rate. To
// clear a backlog, it adds slots in steps, and each step at most doubles their number. It undoes a step that
// brings no speedup, for example because an external service is the bottleneck. Only Most needs to be set.
type Slots struct {
	// Most is the maximum number of slots.
	Most int

	wanted int
	limit  Limit
	rate   float64 // the arrival rate, in bytes per second

	slots    int  // the number of slots when the measurement began
	measured Work // the work done with these slots
	trial    *trial

	pause, paused time.Duration // the length of the last pause in growth, and how much of it remains
	spare         time.Duration // how long the stream has had more slots than it needs
	peak          int           // the most slots that it needed while it had spare slots
}

// trial holds the measurements from before slots were added. They are the baseline for deciding whether the new
// slots bring a speedup.
type trial struct {
	slots int
	work  Work
	cost  float64 // see Sample.Cost
}

// Wanted returns the number of slots that the stream wants, including the driver's.
func (c *Slots) Wanted() int { return max(c.wanted, 1) }

// Limit returns the stream's current bottleneck.
func (c *Slots) Limit() Limit { return c.limit }

// Futile reports whether growth is paused because recently added slots brought too little speedup.
func (c *Slots) Futile() bool { return c.paused > 0 }

// Learn updates the wanted number of slots from a new sample.
func (c *Slots) Learn(s Sample) {
	if s.Elapsed <= 0 {
		return
	}
	elapsed := s.Elapsed.Seconds()
	c.rate += (1 - math.Exp(-elapsed/arrivalWindow.Seconds())) * (float64(s.Arrived)/elapsed - c.rate)
	c.paused = max(c.paused-s.Elapsed, 0)
	c.measured.Add(s.Work)
	if math.Abs(float64(s.Slots-c.slots)) > churn*float64(c.slots) {
		c.slots = s.Slots
		c.measured = Work{}
	}
	if !s.Behind {
		c.limit = Source
	} else if c.limit == Source || c.roughlyMeasured() {
		c.limit = c.busiest()
	}
	needed := c.needed(s)
	if c.roughlyMeasured() {
		c.judge(c.keepsUp(s))
		c.grow(needed, s)
	}
	c.leap(needed, s)
	c.shrink(needed, s)
	if c.wellMeasured() {
		c.slots = s.Slots
		c.measured = Work{}
	}
}

// roughlyMeasured reports whether the current measurement is long enough to detect a clear speedup.
func (c *Slots) roughlyMeasured() bool {
	return c.measured.Elapsed >= 300*time.Millisecond && c.measured.Bundles >= 2*int64(c.slots)
}

// wellMeasured reports whether the current measurement is long enough to conclude that added slots bring no
// speedup.
func (c *Slots) wellMeasured() bool {
	return c.measured.Elapsed >= 3*time.Second && c.measured.Bundles >= 8*int64(c.slots)
}

// needed returns how many slots it takes to keep up with arriving records and to clear the backlog. It assumes
// that throughput grows linearly with the slots.
func (c *Slots) needed(s Sample) int {
	if s.Cost < worthSending {
		return 1
	}
	speed := c.rate / utilization
	if s.Behind {
		speed += float64(s.Backlog) / clearWithin.Seconds()
	}
	return int(max(min(math.Ceil(speed*s.Cost), float64(c.Most)), 1))
}

// working returns how many seconds each slot spent running the steps, on average.
func (c *Slots) working() float64 { return c.measured.Steps.Seconds() / float64(c.slots) }

// busiest returns the bottleneck during a backlog. A slow sink makes fewer but larger commits, and so may always
// look busy. It counts as the bottleneck only if the executors have to wait.
func (c *Slots) busiest() Limit {
	m := c.measured
	switch {
	case c.working() >= min(saturated*m.Elapsed.Seconds(), max(m.Driver, m.Sink).Seconds()):
		return Steps
	case m.Sink > m.Driver:
		return Sink
	}
	return Driver
}

// speed returns the bytes per second that the given number of slots could process.
//
// If the driver or the sink is the bottleneck, it divides by the elapsed time. Otherwise it divides by the time
// spent in the steps, which is more exact because it excludes unfinished bundles and waits for input. The current
// bottleneck selects the method even for an older Work, so that old and new speeds are comparable.
func (c *Slots) speed(slots int, w Work) float64 {
	if c.limit == Driver || c.limit == Sink {
		return float64(w.Bytes) / w.Elapsed.Seconds()
	}
	return float64(w.Bytes) * float64(slots) / max(w.Steps.Seconds(), 1e-9)
}

// keepsUp reports whether the stream processes input as fast as it arrives. A short backlog alone is no proof,
// because a growing backlog also starts out short.
func (c *Slots) keepsUp(s Sample) bool {
	isShort := float64(s.Backlog) < c.rate*shortBacklog.Seconds()
	carried := float64(c.measured.Bytes) / c.measured.Elapsed.Seconds()
	return !s.Behind || isShort && carried*leastGain >= c.rate
}

// judge decides whether to keep recently added slots, once their speedup has been measured.
func (c *Slots) judge(keepsUp bool) {
	if c.trial == nil {
		return
	}
	step := float64(c.slots) / float64(c.trial.slots)
	gain := c.speed(c.slots, c.measured) / c.speed(c.trial.slots, c.trial.work)
	// Wait for nearly all requested slots. With only a few new slots, noise could look like a speedup.
	allCame := float64(c.slots) >= (1-churn)*float64(c.wanted)
	switch {
	case step <= 1: // no new slots have arrived yet, so refresh the baseline
		c.trial.slots = c.slots
		c.trial.work = c.measured
	case step < leastStep:
	case gain >= (1+step)/2 && allCame, gain >= max(leastGain, step/2) && c.wellMeasured():
		c.trial = nil
		c.pause = 0
	case keepsUp: // keep the new slots, which may be why the stream keeps up
		c.trial = nil
	case !c.wellMeasured():
	case gain >= leastGain: // only some of the new slots helped, so give up the rest
		c.undo(int(math.Ceil(gain * leastStep * float64(c.trial.slots))))
	default:
		c.undo(c.trial.slots)
	}
}

// undo ends the trial, reduces the wanted slots to the given number, and pauses further growth.
func (c *Slots) undo(slots int) {
	c.pause = min(max(2*c.pause, firstPause), longestPause)
	c.wanted = min(slots, c.wanted)
	c.paused = c.pause
	c.trial = nil
}

// grow asks for more slots, up to twice the number that has proved useful.
func (c *Slots) grow(needed int, s Sample) {
	if needed <= c.Wanted() || c.Futile() {
		return
	}
	if c.trial == nil {
		c.trial = &trial{c.slots, c.measured, s.Cost}
	}
	c.wanted = max(c.wanted, min(needed, 2*c.trial.slots))
}

// leap asks in one step for enough slots to match the arrival rate, and for up to twice as many if there is a
// backlog. It calculates with the cost per byte from before slots were added, because an overloaded service gets
// slower with each added caller.
func (c *Slots) leap(needed int, s Sample) {
	t := c.trial
	if t == nil && c.measured.Bundles > 0 {
		t = &trial{c.slots, c.measured, s.Cost}
	}
	if t == nil || !s.Settled || c.Futile() {
		return
	}
	forRate := math.Ceil(c.rate / utilization * min(s.Cost, t.cost))
	if slots := min(needed, int(min(2*forRate, float64(longestLeap*t.slots)))); slots > max(c.Wanted(), 2*t.slots) {
		c.wanted = slots
		c.trial = t
	}
}

// Raise asks for at least the given number of slots, without measuring whether they bring a speedup.
func (c *Slots) Raise(slots int) { c.wanted = max(c.wanted, min(slots, c.Most)) }

// shrink gives up the slots that have been spare for shrinkAfter.
func (c *Slots) shrink(needed int, s Sample) {
	if s.Behind || needed >= c.Wanted() {
		c.spare = 0
		c.peak = 0
		return
	}
	c.spare += s.Elapsed
	c.peak = max(c.peak, needed)
	if c.spare >= shrinkAfter {
		c.wanted = c.peak
		c.trial = nil
		c.spare = 0
		c.peak = 0
	}
}
