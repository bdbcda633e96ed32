package cut

import (
	"cmp"
	"math"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// OfRecords returns the layout of a stage whose positions are the records of earlier stages. The argument bytes is
// the total size of the records.
func OfRecords(c *workpb.Cut, records plan.Position, bytes int64) *Layout {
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
	quickest           float64 // the duration of the quickest batch, in seconds
	cheapest           float64 // the lowest time per call in any batch, in seconds
	// handsBack is set once a batch has run out of time, even though it was about as quick as the quickest batch.
	handsBack bool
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

// Timing is the measurement of one batch of calls.
type Timing struct {
	// Positions is the number of positions that the batch has finished. Records is the number of records at these
	// positions.
	Positions plan.Position
	Records   int64
	// Calling is how long the batch ran after it had found its first record. Seeking is how long it took to find
	// that record.
	Calling, Seeking time.Duration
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
	// record. It should also run at least fixedShare times as long as the fixed work that every batch repeats.
	seekShare, fixedShare = 10, 5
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
	seconds := max(t.Calling.Seconds(), 1e-6)
	if !t.Outdated {
		p.window = max(p.window, growth*min(size, max(p.window, p.call())))
	}
	// A batch without records has no call times to learn from. It lay inside a long record, or past the end of a
	// compressed file.
	if t.Records == 0 {
		p.positions += size
		return
	}
	perCall := seconds / max(min(size/p.call(), float64(t.Records)), 1)
	p.quickest = min(cmp.Or(p.quickest, seconds), seconds)
	p.cheapest = min(cmp.Or(p.cheapest, perCall), perCall)
	if t.HandedBack {
		p.positions = 0
		p.seconds = 0
		p.handsBack = p.handsBack || seconds < patience*p.quickest
		// The batch ran far over its time limit, so its last record was very slow. The mean speed would hide that,
		// so start again with one call per batch.
		if t.Calling > patience*t.CallFor {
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

// fixed estimates the fixed overhead of a batch in seconds, apart from seeking.
func (p *CallPace) fixed() float64 { return p.quickest - p.cheapest }

// target returns how many seconds a batch should spend on calls.
func (p *CallPace) target(s *Sizes) float64 {
	return max(s.Target.Seconds(), seekShare*p.seeking, fixedShare*p.fixed())
}

// wanted returns the size of the next batch in positions. It is a whole number of calls, and is capped by the
// argument most.
func (p *CallPace) wanted(s *Sizes, a Ask, most float64) plan.Position {
	if p.Calls.GetOneCall() {
		return plan.Position(p.call())
	}
	seconds := p.target(s)
	// The quickest batch may have spent all of its time on overhead, so make batches several times as long.
	if !p.handsBack {
		seconds = max(seconds, fixedShare*p.quickest)
	}
	if p.Urgency != NoUrgency {
		seconds = max(shortestBatch, p.seeking)
	}
	size := math.Ceil(float64(a.Left) / float64(2*max(a.Slots, 1)))
	if speed := p.speed(); speed > 0 {
		size = min(max(size, speed*max(shortestBatch, p.seeking+p.fixed())), speed*seconds)
	}
	if a.Most > 0 {
		most = min(most, float64(a.Most))
	}
	// Limit the batch to a.Enough, but don't make it so small that most of its time goes into finding its first
	// record.
	if a.Enough > 0 {
		most = min(most, max(float64(a.Enough), p.speed()*p.seeking))
	}
	return plan.Position(max(math.Floor(min(size, p.window, most)/p.call()), 1) * p.call())
}

// Usual returns the size that batches eventually reach while plenty of positions are left. The argument enough has
// the same meaning as Ask.Enough.
func (p *CallPace) Usual(s *Sizes, enough plan.Position) plan.Position {
	grown := *p
	if p.speed() > 0 {
		grown.window = 1 << 40
	}
	return grown.wanted(s, Ask{Left: math.MaxInt64, Enough: enough}, math.Inf(1))
}

// End returns where the next batch ends. The batch starts at the beginning of the free range [from, end).
func (p *CallPace) End(y *Layout, from, end plan.Position, s *Sizes, a Ask) plan.Position {
	want := p.wanted(s, a, y.bounds(s).most)
	f := y.at(from)
	readsFromStart := y.whole[f] && y.starts[f+1]-y.starts[f] > 1
	isUrgent := p.Urgency == EachCall && !y.whole[f]
	if isSlowInvocation := p.invocationDeservesBatch(a) && !readsFromStart; isUrgent || isSlowInvocation {
		want = plan.Position(p.call())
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
func (p *CallPace) takesWhole(size plan.Position, s *Sizes, a Ask) bool {
	othersHaveWork := size <= a.Left/plan.Position(max(a.Slots, 1))
	return othersHaveWork && p.Urgency == NoUrgency && float64(size) <= wholeTargets*min(p.window, p.speed()*p.target(s))
}

// CallFor returns the time limit of the batch [from, to). After running for this long, the batch starts no more
// calls.
func (p *CallPace) CallFor(y *Layout, from, to plan.Position, s *Sizes) time.Duration {
	if p.speed() == 0 {
		return shortestCallFor
	}
	longest := p.target(s)
	if f := y.at(from); y.whole[f] && to == y.starts[f+1] {
		longest *= wholeTargets
	}
	const day = 24 * 3600 // caps the result, so that a faulty measurement can't cause an overflow
	return max(time.Duration(patience*min(float64(to-from)/p.speed(), longest, day)*1e9), shortestCallFor)
}
