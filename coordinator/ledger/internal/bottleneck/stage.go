package bottleneck

import (
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Wait is the reason why a stage doesn't run more batches.
type Wait uint8

// The reasons why a stage may wait.
const (
	Nothing Wait = iota // it has its share of the slots, or it is paused
	Slot                // it has no slot at all
	Limit               // it is at its concurrency limit, and slots are free
	Rate                // it has all the slots that its rate needs
	Reader              // too much of its result is unread
	Backoff             // failed batches wait for their retry
	Room                // a disk is full
	Tail                // all remaining batches are running
	waits
)

// Stage measures one stage of a job. Each measurement takes constant time.
type Stage struct {
	Plan   *workpb.Plan
	Number int              // the stage's number in Plan, from 1; 0 unless it processes records
	Layout *batching.Layout // nil unless the stage reads the source or a table
	Limits *pb.StepLimits
	Slots  int // the number of batches that could run at once

	wait    Wait
	running int
	since   model.Time           // when the fields wait and running last changed
	lost    [waits]time.Duration // the time lost for each kind of Wait
	active  time.Duration        // how long at least one batch was running

	done    total
	workers map[model.WorkerID]*workerTotal
	longest Batch

	// busy is the total time of all attempts. It includes rateWait, the time spent waiting for a rate limit, and
	// retrying, the time spent on failures and retries.
	busy, rateWait, retrying time.Duration
	onLinks                  LinkTimes // the part of busy that was spent waiting for network links

	fetching time.Duration            // how long successful batches have waited for the outputs of other workers
	byHost   map[string]time.Duration // the part of fetching in which each host was the reader or the shuffle server

	withoutRoom time.Duration // the part of busy spent in attempts that hit a full disk
	fullDisk    string        // the error of the last attempt that hit a full disk
}

// Batch is a running or a successful attempt.
type Batch struct {
	Number   uint32
	Worker   model.WorkerID
	From, To model.Position
	Slots    int
	Records  int64
	Took     time.Duration // excludes the time spent waiting for a network link
	OnLink   time.Duration
	Running  bool
	// Input is the name of the batch's input, if the worker has reported it.
	Input string
	// SlowRecord names the record that a slow call is processing. It is empty if no call is slow.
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

// speed returns how many positions one slot processes per second.
func (t total) speed() float64 { return float64(t.positions) / max(t.took, 1).Seconds() }

func (t total) meanTime() time.Duration { return t.took / time.Duration(max(t.batches, 1)) }

// workerTotal is the sum over one worker's batches. It keeps the longest batch separate, so that one slow record
// doesn't make the worker look slow.
type workerTotal struct {
	longest, usual total
	onLink         total // all batches, counting only their time on network links
}

// Enter records a change in the stage's state. From now on, the stage waits for the given reason, and has the
// given number of running batches.
func (s *Stage) Enter(now model.Time, wait Wait, running int) {
	passed := now.Sub(s.since)
	if s.running > 0 {
		s.active += passed
	}
	// During these waits, other batches may keep running. Count only the share of the slots that were idle.
	if s.wait == Tail || s.wait == Backoff || s.wait == Room {
		passed = scale(passed, 1-float64(s.running)/float64(max(s.Slots, s.running, 1)))
	}
	s.lost[s.wait] += passed
	s.since = now
	s.wait = wait
	s.running = running
}

// Reported adds the times from an attempt's outcome. It is for attempts that did not fail as a whole, although
// some of their calls may have failed.
func (s *Stage) Reported(o *workpb.Outcome) {
	s.busy += o.Elapsed.AsDuration()
	s.rateWait += o.RateWait.AsDuration()
	s.onLinks.Add(o.LinkWait)
	s.retrying += o.RetryTime.AsDuration()
}

// Fetched adds the time that a successful batch has waited for the outputs of other workers. The arguments are
// the hosts of the batch, and of the shuffle server that it has waited for longest.
func (s *Stage) Fetched(reader, shuffleServer string, wait *workpb.LinkWait) {
	if s.byHost == nil {
		s.byHost = map[string]time.Duration{}
	}
	s.fetching += wait.GetTime().AsDuration()
	s.byHost[reader] += wait.GetTime().AsDuration()
	if shuffleServer != reader {
		s.byHost[shuffleServer] += wait.GetShuffleServerTime().AsDuration()
	}
}

// Failed adds the time of a failed attempt.
func (s *Stage) Failed(took time.Duration) {
	s.busy += took
	s.retrying += took
}

// FoundDiskFull adds the time and the error of an attempt that failed because a disk was full.
func (s *Stage) FoundDiskFull(took time.Duration, reason string) {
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
			s.workers = map[model.WorkerID]*workerTotal{}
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
