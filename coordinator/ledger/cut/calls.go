package cut

import (
	"cmp"
	"math"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// OfRecords returns the layout of a stage whose positions are the records of earlier stages. The argument bytes is
// the total size of the records.
func OfRecords(c *workpb.Cut, records plan.Position, bytes int64) *Layout {
	all := &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(max(records, 1)), SizeBytes: bytes}
	return New(&workpb.Plan{Fragments: []*workpb.Fragment{all}}, &workpb.StagePlan{Cut: c})
}

// CallPace sizes the batches of a stage of calls, in which a record may take a microsecond or an hour.
// Batches start with one call, and grow while they finish in time. They start again with one call after
// a surprisingly slow record (as in TCP's slow start: V. Jacobson, SIGCOMM 1988).
type CallPace struct {
	// Calls describes the stage.
	Calls *workpb.Calls
	Haste Haste
	// SparesRuns means that each call runs a program, and that more batches don't make more output files. A slow
	// run then gets a batch of its own, because an interruption loses all finished runs of a batch.
	SparesRuns bool

	window             float64 // the maximum size of the next batch, in positions; at least one call
	positions, seconds float64 // sums over recent batches, without seeking and loading
	seeking            float64 // the recent time to find a batch's first record, in seconds
	quickest           float64 // the duration of the quickest batch, in seconds
	cheapest           float64 // the lowest seconds per call of any batch
	handsBack          bool    // even a batch about as quick as the quickest has run out of time
}

// Haste limits how long a result waits for the later calls of its batch.
type Haste uint8

const (
	// NoHaste gives batches their usual time.
	NoHaste Haste = iota
	// Soon makes batches as short as finding their first record allows.
	Soon
	// EachCall makes each call a batch. It is like Soon in a file that each batch must read from its start.
	EachCall
)

// Timing is the measurement of one batch of calls.
type Timing struct {
	// Positions is the number of finished positions, and Records the number of records in them.
	Positions plan.Position
	Records   int64
	// Calling is the time since the first record was found, and Seeking is the time that it took to find that
	// record.
	Calling, Seeking time.Duration
	// HandedBack means that the batch ended because its time, CallFor, was over.
	HandedBack bool
	CallFor    time.Duration
	// Outdated means that the batch was cut before the latest Restart, so its timing must not make batches grow.
	Outdated bool
}

const (
	// growth is the factor by which the next batch may be larger than a finished batch.
	growth = 4
	// memory is the weight of the earlier measurements when a new measurement is added.
	memory = 0.7
	// A batch should take seekShare times as long as finding its first record, and fixedShare times as
	// long as the work that every batch repeats.
	seekShare, fixedShare = 10, 5
	// patience sets when a batch hands its remaining records back: after this many times its expected duration.
	patience = 2
	// A compressed file stays in one batch if it takes at most wholeTargets times the target time.
	wholeTargets = 30
	// shortestBatch is the minimum duration to which batches shrink toward the end of a stage, in seconds.
	shortestBatch = 0.005
	// shortestCallFor is the minimum of CallFor. It keeps a brief stall of the worker from ending a batch.
	shortestCallFor = 100 * time.Millisecond
	// A run gets a batch of its own if it takes at least shortestOwnRun seconds, which is much more than a lease
	// costs. To protect the coordinator, the stage must also finish at most maxOwnRunRate runs per second, and have
	// at most maxOwnRuns runs left.
	shortestOwnRun, maxOwnRunRate, maxOwnRuns = 0.02, 500, 100_000
)

// Learn takes a measurement.
func (p *CallPace) Learn(t Timing) {
	size, seconds := float64(t.Positions), max(t.Calling.Seconds(), 1e-6)
	if !t.Outdated {
		p.window = max(p.window, growth*min(size, max(p.window, p.call())))
	}
	if t.Records == 0 { // the batch lay inside a long record, or after the end of a compressed file
		p.positions += size
		return
	}
	perCall := seconds / max(min(size/p.call(), float64(t.Records)), 1)
	p.quickest, p.cheapest = min(cmp.Or(p.quickest, seconds), seconds), min(cmp.Or(p.cheapest, perCall), perCall)
	if t.HandedBack {
		p.positions, p.seconds = 0, 0
		p.handsBack = p.handsBack || seconds < patience*p.quickest
		if t.Calling > patience*t.CallFor { // the batch's mean speed hides its last record
			p.window = 0
		}
	}
	p.positions, p.seconds = memory*p.positions+size, memory*p.seconds+seconds
	p.seeking = memory*p.seeking + (1-memory)*t.Seeking.Seconds()
}

// Restart makes the next batches one call each.
func (p *CallPace) Restart() { p.window = 0 }

// call returns the positions of one call.
func (p *CallPace) call() float64 { return float64(max(p.Calls.GetPositions(), 1)) }

// speed is in positions per second; 0 while it is unknown.
func (p *CallPace) speed() float64 {
	if p.seconds == 0 {
		return 0
	}
	return p.positions / p.seconds
}

// fixed estimates the fixed overhead of a batch in seconds, apart from seeking.
func (p *CallPace) fixed() float64 { return p.quickest - p.cheapest }

// target returns how many seconds of calls a batch should have.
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
	if !p.handsBack { // the quickest batch's time may be pure overhead
		seconds = max(seconds, fixedShare*p.quickest)
	}
	if p.Haste != NoHaste {
		seconds = max(shortestBatch, p.seeking)
	}
	size := math.Ceil(float64(a.Left) / float64(2*max(a.Slots, 1)))
	if speed := p.speed(); speed > 0 {
		size = min(max(size, speed*max(shortestBatch, p.seeking+p.fixed())), speed*seconds)
	}
	if a.Most > 0 {
		most = min(most, float64(a.Most))
	}
	if a.Enough > 0 { // a smaller batch would spend its time on finding its first record
		most = min(most, max(float64(a.Enough), p.speed()*p.seeking))
	}
	return plan.Position(max(math.Floor(min(size, p.window, most)/p.call()), 1) * p.call())
}

// Usual returns the size to which batches grow while plenty of positions are left. The argument enough is like
// Ask.Enough.
func (p *CallPace) Usual(s *Sizes, enough plan.Position) plan.Position {
	grown := *p
	if p.speed() > 0 {
		grown.window = 1 << 40
	}
	return grown.wanted(s, Ask{Left: math.MaxInt64, Enough: enough}, math.Inf(1))
}

// End returns the end of a batch at the start of the free range [from, end).
func (p *CallPace) End(y *Layout, from, end plan.Position, s *Sizes, a Ask) plan.Position {
	want, f := p.wanted(s, a, y.bounds(s).most), y.at(from)
	readsFromStart := y.whole[f] && y.starts[f+1]-y.starts[f] > 1
	if p.Haste == EachCall && !y.whole[f] || p.runDeservesBatch(a) && !readsFromStart {
		want = plan.Position(p.call())
	}
	last := min(y.starts[f+1], end)
	switch {
	case last-from <= want, y.whole[f] && !p.Calls.GetMayStop():
		return y.late(from, end, want, s.MaxFiles)
	case y.whole[f] && a.Most == 0 && p.takesWhole(last-from, s, a):
		return last
	case y.whole[f], p.call() > 1 && y.unit == workpb.Unit_UNIT_ROWS: // cutting at a row group's end would leave a call short of rows
		return from + want
	}
	return y.cutNear(f, from, last, from+want)
}

// runDeservesBatch reports whether the next run of a program should be a batch of its own. See SparesRuns.
func (p *CallPace) runDeservesBatch(a Ask) bool {
	if !p.SparesRuns || p.speed() == 0 || float64(a.Left) > maxOwnRuns*p.call() {
		return false
	}
	return p.call()/p.speed() >= max(shortestOwnRun, seekShare*p.seeking, float64(a.Slots)/maxOwnRunRate)
}

// takesWhole reports whether the rest of a compressed file should be one batch. If the file were split, each part
// would have to decompress all earlier parts again.
func (p *CallPace) takesWhole(size plan.Position, s *Sizes, a Ask) bool {
	othersHaveWork := size <= a.Left/plan.Position(max(a.Slots, 1))
	return othersHaveWork && p.Haste == NoHaste && float64(size) <= wholeTargets*min(p.window, p.speed()*p.target(s))
}

// CallFor returns the time after which the batch [from, to) starts no further call.
func (p *CallPace) CallFor(y *Layout, from, to plan.Position, s *Sizes) time.Duration {
	if p.speed() == 0 {
		return shortestCallFor
	}
	longest := p.target(s)
	if f := y.at(from); y.whole[f] && to == y.starts[f+1] {
		longest *= wholeTargets
	}
	const day = 24 * 3600 // a faulty worker's measurement must not overflow
	return max(time.Duration(patience*min(float64(to-from)/p.speed(), longest, day)*1e9), shortestCallFor)
}
