package batching

import (
	"math"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// OfRecords returns the layout of a stage whose positions are the records of earlier stages. The argument bytes is
// the total size of the records.
func OfRecords(c *workpb.Cut, records model.Position, bytes int64) *Layout {
	all := &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(max(records, 1)), SizeBytes: bytes}
	return New(&workpb.Plan{Fragments: []*workpb.Fragment{all}}, &workpb.StagePlan{Cut: c})
}

// CallPace sizes the batches of a stage that calls the user's code, where a record may take a microsecond or an
// hour. The first batches have one call each, and batches grow as long as they finish in time. After a
// surprisingly slow record, the size drops back to one call (as in TCP's slow start: V. Jacobson, SIGCOMM 1988).
type CallPace struct {
	// Calls has the stage's settings for its calls, from the plan.
	Calls   *workpb.Calls
	Urgency Urgency
	// SparesInvocations means that each call runs a program, and that more batches don't make more output files. A slow
	// invocation then gets a batch of its own, because an interruption loses all finished invocations of a batch.
	SparesInvocations bool

	window float64 // the maximum size of the next batch, in positions; at least one call
	// positions and seconds are sums over recent batches. The seconds don't include the time for seeking and
	// loading.
	positions, seconds float64
	seeking            float64 // how long recent batches took to find their first record, in seconds
}

// Urgency says how urgently results are needed. A call's result is delivered only when its whole batch is done, so
// more urgency means shorter batches.
type Urgency uint8

const (
	// NoUrgency gives batches their usual time.
	NoUrgency Urgency = iota
	// Soon makes batches very short: about as long as a batch needs to find its first record.
	Soon
	// EachCall puts each call into a batch of its own. The exception is a file that every batch must read from the
	// start: there, EachCall works like Soon.
	EachCall
)

// Timing is the measurement of one batch.
type Timing struct {
	// From is the batch's first position.
	From model.Position
	// Positions is the number of positions that the batch has finished. Records is the number of records at these
	// positions, and is set only for a batch of calls.
	Positions model.Position
	Records   int64
	// Running is how long the batch ran after it had found its first record. Seeking is how long it took to find
	// that record.
	Running, Seeking time.Duration
	// Paused is the part of Running in which calls waited for a rate limit or were retried, and InCalls is the part
	// spent in a step that is called for each record. They overlap, and neither is ever a fixed cost.
	Paused, InCalls time.Duration
	// HandedBack means that the batch reached its time limit, CallFor, and gave its remaining records back.
	HandedBack bool
	CallFor    time.Duration
	// Outdated means that the batch was cut before the latest Restart, so its timing must not make batches grow.
	Outdated bool
}

const (
	// growth is the factor by which batches may grow: the next batch may be this many times as large as a finished
	// batch.
	growth = 4
	// memory is the weight of the earlier measurements when a new measurement is added.
	memory = 0.7
	// To keep overhead low, a batch should run at least seekShare times as long as it takes to find its first
	// record.
	seekShare = 10
	// patience sets the time limit of a batch. Once a batch has run this many times as long as expected, it gives
	// its remaining records back.
	patience = 2
	// A compressed file is not split if processing it takes at most wholeTargets times the target duration of a
	// batch.
	wholeTargets = 30
	// shortestBatch is the minimum duration to which batches shrink toward the end of a stage, in seconds.
	shortestBatch = 0.005
	// shortestCallFor is the shortest time limit that CallFor returns. It keeps a brief stall of the worker from
	// ending a batch early.
	shortestCallFor = 100 * time.Millisecond
	// An invocation gets a batch of its own if it takes at least shortestOwnInvocation seconds, which is much more than a lease
	// costs. To protect the coordinator, the stage must also finish at most maxOwnInvocationRate invocations per second, and have
	// at most maxOwnInvocations invocations left.
	shortestOwnInvocation, maxOwnInvocationRate, maxOwnInvocations = 0.02, 500, 100_000
)

// Learn updates the pace with the timing of a finished batch.
func (p *CallPace) Learn(t Timing) {
	size := float64(t.Positions)
	seconds := max(t.Running.Seconds(), 1e-6)
	if !t.Outdated {
		p.window = max(p.window, growth*min(size, max(p.window, p.call())))
	}
	// A batch without records has no call times to learn from. It lay inside a long record, or past the end of a
	// compressed file.
	if t.Records == 0 {
		p.positions += size
		return
	}
	if t.HandedBack {
		p.positions = 0
		p.seconds = 0
		// The batch ran far over its time limit, so its last record was very slow. The mean speed would hide that,
		// so start again with one call per batch.
		if t.Running > patience*t.CallFor {
			p.window = 0
		}
	}
	p.positions = memory*p.positions + size
	p.seconds = memory*p.seconds + seconds
	p.seeking = memory*p.seeking + (1-memory)*t.Seeking.Seconds()
}

// Restart resets the batch size to one call.
func (p *CallPace) Restart() { p.window = 0 }

// call returns the number of positions that one call covers.
func (p *CallPace) call() float64 { return float64(max(p.Calls.GetPositions(), 1)) }

// speed returns the stage's recent speed in positions per second, or 0 if it is unknown.
func (p *CallPace) speed() float64 {
	if p.seconds == 0 {
		return 0
	}
	return p.positions / p.seconds
}

// target returns how many seconds a batch should spend on calls, unless it has a high fixed cost.
func (p *CallPace) target(s *Sizes) float64 {
	return max(s.Target.Seconds(), seekShare*p.seeking)
}

// wanted returns the size of the next batch in positions, before the limits of capAndRoundToCalls.
func (p *CallPace) wanted(s *Sizes, a Ask) float64 {
	shortest := p.speed() * max(shortestBatch, p.seeking)
	switch {
	case p.speed() == 0:
		return a.tailSize()
	case p.Urgency != NoUrgency:
		return shortest
	}
	return a.timedSize(p.speed()*p.target(s), shortest)
}

// capAndRoundToCalls caps a size by a.Most, a.Enough and the window, and rounds it down to a whole number of calls.
func (p *CallPace) capAndRoundToCalls(size float64, a Ask) model.Position {
	if p.Calls.GetOneCall() {
		return model.Position(p.call())
	}
	if a.Most > 0 {
		size = min(size, float64(a.Most))
	}
	// Limit the batch to a.Enough, but don't make it so small that most of its time goes into finding its first
	// record.
	if a.Enough > 0 {
		size = min(size, max(float64(a.Enough), p.speed()*p.seeking))
	}
	return model.Position(max(math.Floor(min(size, p.window)/p.call()), 1) * p.call())
}

// Usual returns the size that batches eventually reach while plenty of positions are left. The arguments enough and
// cost have the same meaning as in Ask.
func (p *CallPace) Usual(s *Sizes, enough model.Position, cost Cost) model.Position {
	grown := *p
	if p.speed() > 0 {
		grown.window = 1 << 40
	}
	ask := Ask{Left: math.MaxInt64, Enough: enough, Cost: cost}
	return grown.capAndRoundToCalls(grown.wanted(s, ask), ask)
}

// End returns where the next batch ends. The batch starts at the beginning of the free range [from, end).
func (p *CallPace) End(y *Layout, from, end model.Position, s *Sizes, a Ask) model.Position {
	a.AllowsTrial = a.AllowsTrial && p.Urgency == NoUrgency
	return a.endOrTrial(from, p.wanted(s, a), func(size float64) model.Position {
		return p.endNear(y, from, end, p.capAndRoundToCalls(min(size, y.bounds(s).most), a), s, a)
	})
}

// endNear returns the end of a batch of about want positions, at the beginning of [from, end).
func (p *CallPace) endNear(y *Layout, from, end, want model.Position, s *Sizes, a Ask) model.Position {
	f := y.at(from)
	readsFromStart := y.whole[f] && y.starts[f+1]-y.starts[f] > 1
	isUrgent := p.Urgency == EachCall && !y.whole[f]
	if isSlowInvocation := p.invocationDeservesBatch(a) && !readsFromStart; isUrgent || isSlowInvocation {
		want = model.Position(p.call())
	}
	last := min(y.starts[f+1], end)
	switch {
	case last-from <= want, y.whole[f] && !p.Calls.GetMayStop():
		return y.late(from, end, want, s.MaxFiles, false)
	case y.whole[f] && a.Most == 0 && p.takesWhole(last-from, s, a):
		return last
	// Cut at the exact position. If the cut moved to the end of a row group, one call would get too few rows.
	case y.whole[f], p.call() > 1 && y.unit == workpb.Unit_UNIT_ROWS:
		return from + want
	}
	return y.cutNear(f, from, last, from+want)
}

// invocationDeservesBatch reports whether the next invocation of a program should be a batch of its own. See SparesInvocations.
func (p *CallPace) invocationDeservesBatch(a Ask) bool {
	if !p.SparesInvocations || p.speed() == 0 || float64(a.Left) > maxOwnInvocations*p.call() {
		return false
	}
	return p.call()/p.speed() >= max(shortestOwnInvocation, seekShare*p.seeking, float64(a.Slots)/maxOwnInvocationRate)
}

// takesWhole reports whether the rest of a compressed file should be one batch. If the file were split, each part
// would have to decompress all earlier parts again.
func (p *CallPace) takesWhole(size model.Position, s *Sizes, a Ask) bool {
	othersHaveWork := size <= a.Left/model.Position(max(a.Slots, 1))
	return othersHaveWork && p.Urgency == NoUrgency && float64(size) <= wholeTargets*min(p.window, p.speed()*p.target(s))
}

// CallFor returns the time limit of the batch [from, to). After running for this long, the batch starts no more
// calls.
func (p *CallPace) CallFor(y *Layout, from, to model.Position, s *Sizes, cost Cost) time.Duration {
	if p.speed() == 0 {
		return shortestCallFor
	}
	longest := max(p.target(s), cost.AmortizedSeconds())
	if f := y.at(from); y.whole[f] && to == y.starts[f+1] {
		longest *= wholeTargets
	}
	const day = 24 * 3600 // caps the result, so that a faulty measurement can't cause an overflow
	return max(time.Duration(patience*min(float64(to-from)/p.speed(), longest, day)*1e9), shortestCallFor)
}
