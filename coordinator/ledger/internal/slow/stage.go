package slow

import (
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Wait is the reason why a stage doesn't run more batches.
type Wait uint8

// The waits.
const (
	Nothing Wait = iota // it has its share of the slots, or it is paused
	Slot                // it has no slot at all
	Limit               // it is at its concurrency limit, and slots are free
	Reader              // too much of its result is unread
	Backoff             // failed batches wait for their retry
	Room                // a disk is full
	Tail                // all remaining batches are running
	waits
)

// Stage measures one stage of a job. Each measurement takes constant time.
type Stage struct {
	Plan   *workpb.Plan
	Number int         // in Plan, from 1; 0 unless the stage processes records
	Layout *cut.Layout // nil unless the stage reads the source or a table
	Limits *pb.StepLimits
	Slots  int // the number of batches that could run at once

	wait    Wait
	running int
	since   plan.Time            // when wait and running last changed
	lost    [waits]time.Duration // the time that each wait has cost
	active  time.Duration        // the time with a running batch

	done    total
	workers map[plan.WorkerID]*workerTotal
	longest Batch

	busy, rateWait, retrying time.Duration // sums over attempts; busy includes the others
	onLinks                  LinkTimes     // a part of busy too

	withoutRoom time.Duration // time of the attempts that hit a full disk; a part of busy too
	fullDisk    string        // the error of the last such attempt
}

// Batch is a running or a successful attempt.
type Batch struct {
	Number   uint32
	Worker   plan.WorkerID
	From, To plan.Position
	Slots    int
	Records  int64
	Took     time.Duration // without the time on a link
	OnLink   time.Duration
	Running  bool
	// Input is the name that its worker has reported, if any.
	Input string
	// SlowRecord is the record of a call that takes long, if any.
	SlowRecord string
}

// total is a sum over successful batches.
type total struct {
	batches, positions, records int64
	took                        time.Duration
}

func (b Batch) total() total { return total{1, int64(b.To - b.From), b.Records, b.Took} }

func (b Batch) linkTotal() total { return total{1, int64(b.To - b.From), b.Records, b.OnLink} }

func (t total) plus(u total) total {
	return total{t.batches + u.batches, t.positions + u.positions, t.records + u.records, t.took + u.took}
}

func (t total) minus(u total) total {
	return t.plus(total{-u.batches, -u.positions, -u.records, -u.took})
}

// speed is in positions per second of one slot.
func (t total) speed() float64 { return float64(t.positions) / max(t.took, 1).Seconds() }

func (t total) meanTime() time.Duration { return t.took / time.Duration(max(t.batches, 1)) }

// workerTotal is the sum over one worker's batches. It keeps the longest batch separate, so that one slow record
// doesn't make the worker look slow.
type workerTotal struct {
	longest, usual total
	onLink         total // all batches, with only their time on a link
}

// Enter notes the stage's wait and its number of running batches from now on.
func (s *Stage) Enter(now plan.Time, wait Wait, running int) {
	passed := now.Sub(s.since)
	if s.running > 0 {
		s.active += passed
	}
	if s.wait == Tail || s.wait == Backoff || s.wait == Room { // only the idle slots lose time
		passed = scale(passed, 1-float64(s.running)/float64(max(s.Slots, s.running, 1)))
	}
	s.lost[s.wait] += passed
	s.since, s.wait, s.running = now, wait, running
}

// Reported adds an attempt that did not fail as a whole. Some of its calls may have failed.
func (s *Stage) Reported(o *workpb.Outcome) {
	s.busy += o.Elapsed.AsDuration()
	s.rateWait += o.RateWait.AsDuration()
	s.onLinks.Add(o.LinkWait)
	s.retrying += o.RetryTime.AsDuration()
}

// Failed adds the time of a failed attempt.
func (s *Stage) Failed(took time.Duration) {
	s.busy += took
	s.retrying += took
}

// FoundNoRoom adds the time and the error of an attempt that has found a disk full.
func (s *Stage) FoundNoRoom(took time.Duration, reason string) {
	s.busy += took
	s.withoutRoom += took
	s.fullDisk = reason
}

// Done adds a successful batch.
func (s *Stage) Done(b Batch) {
	t := b.total()
	s.done = s.done.plus(t)
	if b.Took > s.longest.Took {
		s.longest = b
	}
	w := s.workers[b.Worker]
	if w == nil {
		if s.workers == nil {
			s.workers = map[plan.WorkerID]*workerTotal{}
		}
		w = &workerTotal{}
		s.workers[b.Worker] = w
	}
	w.onLink = w.onLink.plus(b.linkTotal())
	if t.took > w.longest.took {
		t, w.longest = w.longest, t
	}
	w.usual = w.usual.plus(t)
}

func scale(d time.Duration, by float64) time.Duration { return time.Duration(float64(d) * by) }

func share(part, whole time.Duration) float64 { return min(float64(part)/float64(max(whole, 1)), 1) }
