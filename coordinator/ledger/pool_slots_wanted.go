package ledger

import (
	"cmp"
	"math"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
)

// This file computes how many leases a job wants at once. pool_placement.go converts that number into a number of
// workers.

const (
	// worthASlot is the minimum amount of work that justifies asking for another slot.
	worthASlot = 5 * time.Second
	// reserveDivisor keeps a tenth of the time until a job's FinishBy deadline in reserve, for failures and for
	// the last batches.
	reserveDivisor = 10
)

// activity summarizes a stage's unfinished batches. A batch counts once, even if it also has a speculative
// attempt.
type activity struct {
	running   []*lease       // the leases that have a slot
	long      int            // running batches that are older than worthASlot
	costly    int            // running batches older than worthASlot, not counting shared-link time
	waiting   int            // batches that wait at the coordinator, or at a busy worker
	age       time.Duration  // total age of the running batches, without the time on a shared link
	positions model.Position // total positions of the running batches
}

func (l *Ledger) activityOf(stage *stage, at model.Time) (a activity) {
	last := l.readable(stage)
	for _, span := range stage.batches.List {
		switch batch, lease := span.Value, span.Value.lease; {
		case batch.waitsForOthers(), lease != nil && lease.isSlotSharer():
		// Don't count a batch that may not be leased yet.
		case lease == nil && batch.from > last:
		case lease == nil || lease.waits():
			a.waiting++
		default:
			a.running = append(a.running, lease)
			age := max(lease.age(at)-sharedLinkTime(lease.link.wait), 0)
			a.age += age
			a.positions = a.positions + batch.to - batch.from
			if lease.age(at) > worthASlot {
				a.long++
			}
			if age > worthASlot {
				a.costly++
			}
		}
	}
	a.running = append(a.running, stage.executors.leases...)
	return a
}

// age returns how long a lease has been running.
func (ls *lease) age(at model.Time) time.Duration {
	return at.Sub(cmp.Or(ls.began, ls.granted))
}

// want is how many leases a stage should have at once.
type want struct {
	stage   *stage
	leases  int
	running []*lease
}

// wantsOf returns how many leases each of a job's open stages wants. The argument most limits the total, and older
// stages are served first. A stage wants no leases if it waits behind short batches, because it will soon get
// their slots.
func (l *Ledger) wantsOf(job *job, most int, at model.Time) (wants []want) {
	long := 0
	given := 0
	for i, stage := range job.openStages {
		a := l.activityOf(stage, at)
		if i > 0 && long+len(a.running) == 0 && !stage.isFed() {
			continue
		}
		n := a.long
		limit := cmp.Or(stage.concurrency(), most)
		// Stages without a program or function share the job's concurrency limit, so subtract what earlier stages
		// got.
		if len(stage.steps) == 0 {
			limit -= given
		}
		if room := min(most-given, limit); room > 0 {
			n = l.leasesWanted(stage, a, room, at)
		}
		wants = append(wants, want{stage, n, a.running})
		given += n
		long += a.long
	}
	return wants
}

// leasesWanted returns how many batches of a stage should run at once. The result is limited by the argument most,
// but is never less than the number of long batches that are already running.
func (l *Ledger) leasesWanted(stage *stage, a activity, most int, at model.Time) int {
	job := stage.job
	switch {
	case job.AwaitsUploads, job.IsPaused, l.earlierOf(job) != nil, at < job.SubmittedAt.Add(job.Settings.Delay.AsDuration()):
		return len(a.running)
	case stage.role == roleStream:
		return min(1+l.executorsWanted(stage), most)
	case stage.plan == nil || stage.breaker.until > 0 || l.awaitsRoom(stage).Kind != placement.OK:
		return max(a.long, 1)
	}
	useful := min(l.leasesForWork(stage, a, at), stage.leasesForRate(a), float64(most))
	most = min(max(int(math.Ceil(useful)), 1), cmp.Or(stage.mostSlots(), most))
	batches := len(a.running) + a.waiting
	return max(min(batches+l.countUncut(stage, most-batches), most), a.long)
}

// countUncut returns how many new batches could be cut and leased now. It stops counting at the given maximum.
func (l *Ledger) countUncut(stage *stage, most int) (n int) {
	ask := l.askFor(stage, stage.pace.mean)
	last := l.readable(stage)
	for _, free := range stage.free.List {
		for from := free.From; from < free.To; from = l.batchEnd(stage, from, free.To, ask) {
			if n >= most || from > last {
				return n
			}
			n++
		}
	}
	return n
}

// leasesForWork returns how many slots a job's remaining work justifies: that work divided by the time that each
// slot should work. There is no estimate of the work until a batch of the stage has finished. Until then, one
// long-running batch is taken as evidence that every batch is worth a slot.
func (l *Ledger) leasesForWork(stage *stage, a activity, at model.Time) float64 {
	switch {
	case stage.runsSteps() && stage.durable.DoneRanges.PositionCount > 0:
		return stage.secondsLeft(a) / l.timePerSlot(stage, at).Seconds()
	case a.costly == 0 && stage.takesAtLeast <= worthASlot:
		return float64(len(a.running))
	case stage.limited():
		return float64(stage.plan.GetPrefixLimit())
	}
	return math.Inf(1)
}

// secondsLeft estimates the slot time needed for the rest of a stage and for the later stages. At least one batch
// of the stage must have finished. The estimate uses processing rates that exclude idle time, so the number of
// slots converges in a few steps (V. Kalavri et al., Three steps is all you need, OSDI 2018).
func (s *stage) secondsLeft(a activity) float64 {
	durable := s.durable
	perPosition := durable.TotalBatchTime.Seconds() / float64(durable.DoneRanges.PositionCount)
	perPosition *= 1 - float64(s.onSharedLink)/float64(max(s.worked, 1))
	// Also consider the running batches, because the finished batches may have been the quick ones.
	if a.costly > 0 {
		perPosition = max(perPosition, a.age.Seconds()/float64(a.positions))
	}
	left := s.job.ExpectedPositionCount(s.index) - float64(durable.DoneRanges.PositionCount)
	if made := durable.Counters.GetRecordsOut(); s.limited() && made > 0 {
		return perPosition * min(left, float64(durable.DoneRanges.PositionCount)*float64(s.plan.GetPrefixLimit()-made)/float64(made))
	}
	for _, later := range s.job.Stages[s.index+1:] {
		// Add the later stages only to the oldest stage's estimate, so that each stage is counted once.
		if s == s.job.oldest() && later.DoneRanges.PositionCount == 0 {
			left += float64(durable.PositionCount) * float64(later.ProgressWeight) / float64(max(durable.ProgressWeight, 1))
		}
	}
	return perPosition * left
}

// timePerSlot returns how long each slot should work on a job. If the job has a FinishBy deadline, this is the
// duration of as many whole batches as can finish before that deadline.
func (l *Ledger) timePerSlot(stage *stage, at model.Time) time.Duration {
	by := model.Time(stage.job.Settings.FinishBy)
	began := stage.job.RunStartedAt()
	if by == 0 {
		return worthASlot
	}
	has := by.Sub(began.Add(l.state.ClockSkew))
	left := began.Add(has - has/reserveDivisor).Sub(at)
	return max(left.Truncate(stage.meanBatchTime()), worthASlot)
}

// meanBatchTime returns the mean duration of the stage's finished batches, or 0 if no batch has finished.
func (s *stage) meanBatchTime() time.Duration {
	return s.durable.TotalBatchTime / time.Duration(max(s.durable.BatchCount, 1))
}

// leasesForRate returns how many leases a stage's rate limits can keep busy: the duration of a call, divided by
// the interval between two calls. The measured duration includes waiting for permits, so it is ignored while a
// call is waiting.
func (s *stage) leasesForRate(a activity) float64 {
	most := math.Inf(1)
	for step, r := range s.job.rates {
		switch permits := s.permits[uint32(step)]; {
		case r.interval == 0, !s.hasStep(uint32(step)), s.calls() == nil && permits == 0:
		case len(r.asks) > 0:
			most = min(most, float64(len(a.running)))
		default:
			most = min(most, float64(s.worked+a.age)/float64(max(permits, 1))/float64(r.interval))
		}
	}
	return most
}
