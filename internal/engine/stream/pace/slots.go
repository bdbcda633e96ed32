package pace

import (
	"math"
	"time"
)

const (
	// utilization is the share of their time that slots should work. The rest absorbs bursts.
	utilization = 0.7
	// clearWithin is the time in which a backlog should be gone.
	clearWithin = 4 * time.Second
	// shortBacklog is the backlog, in time of input, up to which a stream counts as keeping up, even if it misses
	// its latency target.
	shortBacklog = time.Second
	// worthSending is the minimum cost per byte, in seconds, at which work is sent to other slots. It equals 50 ms
	// per MB.
	worthSending = 50e-9
	// arrivalWindow is roughly the time over which the arrival rate is averaged.
	arrivalWindow = 500 * time.Millisecond
	// longestLeap is the largest factor by which a stream may grow its slots in one step. It limits the harm of
	// one wrong measurement.
	longestLeap = 32
	// leastGain is the minimum speedup that a stream needs to keep added slots.
	leastGain = 1.1
	// leastStep is the smallest growth factor of the slots whose speedup can be told from noise.
	leastStep = 1.25
	// shrinkAfter is how long slots must be spare before they are given up.
	shrinkAfter = 30 * time.Second
	// firstPause is how long growth pauses after added slots brought no speedup. The pause doubles each time, up
	// to longestPause.
	firstPause   = 30 * time.Second
	longestPause = 4 * time.Minute
	// churn is the share of the slots that may come or go within one measurement.
	churn = 0.1
	// saturated is the share of busy time above which the executors count as always busy.
	saturated = 0.75
)

// Limit is the part that limits a stream's speed.
type Limit int

// The limits. Source means that the stream keeps up.
const (
	Source Limit = iota
	Steps
	Keeper
	Sink
)

// Work measures a stream over some time.
type Work struct {
	Elapsed time.Duration
	// Slices and Bytes count the answered input.
	Slices, Bytes int64
	// Steps is the time that executors spent on this input, summed over the slots. Keeper is the time spent on the
	// state, and Sink is the time spent on commits.
	Steps, Keeper, Sink time.Duration
}

// Add adds more work.
func (w *Work) Add(more Work) {
	w.Elapsed, w.Slices, w.Bytes = w.Elapsed+more.Elapsed, w.Slices+more.Slices, w.Bytes+more.Bytes
	w.Steps, w.Keeper, w.Sink = w.Steps+more.Steps, w.Keeper+more.Keeper, w.Sink+more.Sink
}

// Sample describes a stream since the previous sample.
type Sample struct {
	Work
	// Slots is the number of slots that run the steps now, including the keeper's.
	Slots int
	// Arrived is the bytes that reached the source meanwhile, and Backlog the bytes that wait now.
	Arrived, Backlog int64
	// Behind means that a record has waited for longer than the latency target.
	Behind bool
	// Cost is the steps' seconds per byte.
	Cost float64
	// Settled means that Cost is measured well enough to calculate the slots from it.
	Settled bool
}

// Slots decides how many slots a stream wants. It asks at once for the slots that the arrival rate needs. To clear
// a backlog, it at most doubles the slots per step. It undoes a step that brings no speedup, as when a called
// service is the bottleneck. Only Most needs to be set.
type Slots struct {
	// Most limits the slots.
	Most int

	wanted int
	limit  Limit
	rate   float64 // arriving bytes a second

	slots    int  // the number of slots when the measurement began
	measured Work // the work done with these slots
	trial    *trial

	pause, paused time.Duration // the length of the last pause, and the time left of it
	spare         time.Duration // for how long fewer slots would have been enough
	peak          int           // the most slots needed in that time
}

// trial holds the state before a step whose gain is not known yet.
type trial struct {
	slots int
	work  Work
	cost  float64 // see Sample.Cost
}

// Wanted returns the number of slots that the stream wants, including the keeper's.
func (c *Slots) Wanted() int { return max(c.wanted, 1) }

// Limit returns the part that limits the stream's speed.
func (c *Slots) Limit() Limit { return c.limit }

// Futile reports whether more slots were tried lately, and gained nothing.
func (c *Slots) Futile() bool { return c.paused > 0 }

// Learn takes a sample into account.
func (c *Slots) Learn(s Sample) {
	if s.Elapsed <= 0 {
		return
	}
	elapsed := s.Elapsed.Seconds()
	c.rate += (1 - math.Exp(-elapsed/arrivalWindow.Seconds())) * (float64(s.Arrived)/elapsed - c.rate)
	c.paused = max(c.paused-s.Elapsed, 0)
	if c.measured.Add(s.Work); math.Abs(float64(s.Slots-c.slots)) > churn*float64(c.slots) {
		c.slots, c.measured = s.Slots, Work{}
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
		c.slots, c.measured = s.Slots, Work{}
	}
}

// roughlyMeasured reports whether the speed is known well enough to see a clear gain.
func (c *Slots) roughlyMeasured() bool {
	return c.measured.Elapsed >= 300*time.Millisecond && c.measured.Slices >= 2*int64(c.slots)
}

// wellMeasured reports whether the speed is known well enough to conclude that there is no gain.
func (c *Slots) wellMeasured() bool {
	return c.measured.Elapsed >= 3*time.Second && c.measured.Slices >= 8*int64(c.slots)
}

// needed returns the slots for the arriving records and the backlog, if each slot adds the same speed.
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

// working returns the seconds that the average slot spent in the steps.
func (c *Slots) working() float64 { return c.measured.Steps.Seconds() / float64(c.slots) }

// busiest returns the bottleneck during a backlog. A slow sink makes fewer but larger commits, and so may always
// look busy. It counts as the bottleneck only if the executors have to wait.
func (c *Slots) busiest() Limit {
	m := c.measured
	switch {
	case c.working() >= min(saturated*m.Elapsed.Seconds(), max(m.Keeper, m.Sink).Seconds()):
		return Steps
	case m.Sink > m.Keeper:
		return Sink
	}
	return Keeper
}

// speed returns the bytes per second that the given slots could process. If the keeper or the sink is the
// bottleneck, it uses the elapsed time. Otherwise it uses the steps' own time, which is more exact, because it
// excludes unfinished slices and waits for input. The choice depends on the current limit, so that both sides of a
// comparison use the same measure.
func (c *Slots) speed(slots int, w Work) float64 {
	if c.limit == Keeper || c.limit == Sink {
		return float64(w.Bytes) / w.Elapsed.Seconds()
	}
	return float64(w.Bytes) * float64(slots) / max(w.Steps.Seconds(), 1e-9)
}

// keepsUp reports whether the stream is as fast as its input. A short backlog alone doesn't show that, because
// every backlog begins short.
func (c *Slots) keepsUp(s Sample) bool {
	isShort := float64(s.Backlog) < c.rate*shortBacklog.Seconds()
	carried := float64(c.measured.Bytes) / c.measured.Elapsed.Seconds()
	return !s.Behind || isShort && carried*leastGain >= c.rate
}

// judge ends the trial once its gain is known.
func (c *Slots) judge(keepsUp bool) {
	if c.trial == nil {
		return
	}
	step, gain := float64(c.slots)/float64(c.trial.slots), c.speed(c.slots, c.measured)/c.speed(c.trial.slots, c.trial.work)
	allCame := float64(c.slots) >= (1-churn)*float64(c.wanted) // with only a few new slots, noise could look like a gain
	switch {
	case step <= 1: // the new slots have not come yet, and the baseline must stay fresh
		c.trial.slots, c.trial.work = c.slots, c.measured
	case step < leastStep:
	case gain >= (1+step)/2 && allCame, gain >= max(leastGain, step/2) && c.wellMeasured():
		c.trial, c.pause = nil, 0
	case keepsUp: // the slots may be why the stream keeps up
		c.trial = nil
	case !c.wellMeasured():
	case gain >= leastGain: // only some of the slots were of use
		c.undo(int(math.Ceil(gain * leastStep * float64(c.trial.slots))))
	default:
		c.undo(c.trial.slots)
	}
}

// undo ends the trial with fewer slots, and pauses the growth.
func (c *Slots) undo(slots int) {
	c.pause = min(max(2*c.pause, firstPause), longestPause)
	c.wanted, c.paused, c.trial = min(slots, c.wanted), c.pause, nil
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

// leap asks for the slots that the arrival rate needs, and up to twice as many if there is a backlog. It uses the
// cost from before the trial, because an overloaded service gets slower with each added caller.
func (c *Slots) leap(needed int, s Sample) {
	t := c.trial
	if t == nil && c.measured.Slices > 0 {
		t = &trial{c.slots, c.measured, s.Cost}
	}
	if t == nil || !s.Settled || c.Futile() {
		return
	}
	forRate := math.Ceil(c.rate / utilization * min(s.Cost, t.cost))
	if slots := min(needed, int(min(2*forRate, float64(longestLeap*t.slots)))); slots > max(c.Wanted(), 2*t.slots) {
		c.wanted, c.trial = slots, t
	}
}

// Raise asks for at least the given number of slots, without a trial.
func (c *Slots) Raise(slots int) { c.wanted = max(c.wanted, min(slots, c.Most)) }

// shrink gives up the slots that have been spare for shrinkAfter.
func (c *Slots) shrink(needed int, s Sample) {
	if s.Behind || needed >= c.Wanted() {
		c.spare, c.peak = 0, 0
		return
	}
	if c.spare, c.peak = c.spare+s.Elapsed, max(c.peak, needed); c.spare >= shrinkAfter {
		c.wanted, c.trial = c.peak, nil
		c.spare, c.peak = 0, 0
	}
}
