package ledger

import (
	"cmp"
	"math"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
)

// This file computes how many leases a job wants at once. placement.go converts that number into a number of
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
	running   []*lease      // the leases that have a slot
	long      int           // running batches that are older than worthASlot
	costly    int           // running batches older than worthASlot, not counting shared-link time
	waiting   int           // batches that wait at the coordinator, or at a busy worker
	age       time.Duration // total age of the running batches, without the time on a shared link
	positions plan.Position // total positions of the running batches
}

func (l *Ledger) activityOf(k *stage, at plan.Time) (a activity) {
	last := l.readable(k)
	for _, span := range k.batches.List {
		switch t, x := span.Value, span.Value.lease; {
		case t.waitsForOthers(), x != nil && x.guest():
		// Don't count a batch that may not be leased yet.
		case x == nil && t.from > last:
		case x == nil || x.waits():
			a.waiting++
		default:
			a.running = append(a.running, x)
			age := max(x.age(at)-sharedLinkTime(x.link.wait), 0)
			a.age, a.positions = a.age+age, a.positions+t.to-t.from
			if x.age(at) > worthASlot {
				a.long++
			}
			if age > worthASlot {
				a.costly++
			}
		}
	}
	a.running = append(a.running, k.executors.leases...)
	return a
}

// age returns how long a lease has been running.
func (x *lease) age(at plan.Time) time.Duration { return at.Sub(cmp.Or(x.began, x.granted)) }

// want is how many leases a stage should have at once.
type want struct {
	stage   *stage
	leases  int
	running []*lease
}

// wantsOf returns how many leases each of a job's open stages wants. The argument most limits the total, and older
// stages are served first. A stage wants no leases if it waits behind short batches, because it will soon get
// their slots.
func (l *Ledger) wantsOf(j *job, most int, at plan.Time) (wants []want) {
	long, given := 0, 0
	for i, k := range j.openStages {
		a := l.activityOf(k, at)
		if i > 0 && long+len(a.running) == 0 && !k.isFed() {
			continue
		}
		n := a.long
		limit := cmp.Or(k.concurrency(), most)
		// Stages without a program or function share the job's concurrency limit, so subtract what earlier stages
		// got.
		if len(k.steps) == 0 {
			limit -= given
		}
		if room := min(most-given, limit); room > 0 {
			n = l.leasesWanted(k, a, room, at)
		}
		wants, given, long = append(wants, want{k, n, a.running}), given+n, long+a.long
	}
	return wants
}

// leasesWanted returns how many batches of a stage should run at once. The result is limited by the argument most,
// but is never less than the number of long batches that are already running.
func (l *Ledger) leasesWanted(k *stage, a activity, most int, at plan.Time) int {
	j := k.job
	switch {
	case j.Uploading, j.Paused, l.earlierOf(j) != nil, at < j.Submitted.Add(j.Settings.Delay.AsDuration()):
		return len(a.running)
	case k.role == roleStream:
		return min(1+l.executorsWanted(k), most)
	case k.plan == nil || k.breaker.until > 0 || l.awaitsRoom(k).Kind != why.Nothing:
		return max(a.long, 1)
	}
	useful := min(l.leasesForWork(k, a, at), k.leasesForRate(a), float64(most))
	most = min(max(int(math.Ceil(useful)), 1), cmp.Or(k.mostSlots(), most))
	batches := len(a.running) + a.waiting
	return max(min(batches+l.countUncut(k, most-batches), most), a.long)
}

// countUncut returns how many new batches could be cut and leased now. It stops counting at the given maximum.
func (l *Ledger) countUncut(k *stage, most int) (n int) {
	ask, last := l.askFor(k, k.pace.mean), l.readable(k)
	for _, free := range k.free.List {
		for from := free.From; from < free.To; from = l.batchEnd(k, from, free.To, ask) {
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
func (l *Ledger) leasesForWork(k *stage, a activity, at plan.Time) float64 {
	switch {
	case k.runsSteps() && k.durable.Done.Size > 0:
		return k.secondsLeft(a) / l.timePerSlot(k, at).Seconds()
	case a.costly == 0 && k.takesAtLeast <= worthASlot:
		return float64(len(a.running))
	case k.limited():
		return float64(k.plan.GetPrefixLimit())
	}
	return math.Inf(1)
}

// secondsLeft estimates the slot time needed for the rest of a stage and for the later stages. At least one batch
// of the stage must have finished. The estimate uses processing rates that exclude idle time, so the number of
// slots converges in a few steps (V. Kalavri et al., Three steps is all you need, OSDI 2018).
func (k *stage) secondsLeft(a activity) float64 {
	g := k.durable
	perPosition := g.Elapsed.Seconds() / float64(g.Done.Size)
	perPosition *= 1 - float64(k.onSharedLink)/float64(max(k.worked, 1))
	// Also consider the running batches, because the finished batches may have been the quick ones.
	if a.costly > 0 {
		perPosition = max(perPosition, a.age.Seconds()/float64(a.positions))
	}
	left := k.job.ExpectedWidth(k.index) - float64(g.Done.Size)
	if made := g.Sum.GetRecordsOut(); k.limited() && made > 0 {
		return perPosition * min(left, float64(g.Done.Size)*float64(k.plan.GetPrefixLimit()-made)/float64(made))
	}
	for _, later := range k.job.Stages[k.index+1:] {
		// Add the later stages only to the oldest stage's estimate, so that each stage is counted once.
		if k == k.job.oldest() && later.Done.Size == 0 {
			left += float64(g.Width) * float64(later.Weight) / float64(max(g.Weight, 1))
		}
	}
	return perPosition * left
}

// timePerSlot returns how long each slot should work on a job. If the job has a FinishBy deadline, this is the
// duration of as many whole batches as can finish before that deadline.
func (l *Ledger) timePerSlot(k *stage, at plan.Time) time.Duration {
	by, began := plan.Time(k.job.Settings.FinishBy), k.job.Began()
	if by == 0 {
		return worthASlot
	}
	has := by.Sub(began.Add(l.state.Skew))
	left := began.Add(has - has/reserveDivisor).Sub(at)
	return max(left.Truncate(k.meanBatchTime()), worthASlot)
}

// meanBatchTime returns the mean duration of the stage's finished batches, or 0 if no batch has finished.
func (k *stage) meanBatchTime() time.Duration {
	return k.durable.Elapsed / time.Duration(max(k.durable.Batches, 1))
}

// leasesForRate returns how many leases a stage's rate limits can keep busy: the duration of a call, divided by
// the interval between two calls. The measured duration includes waiting for permits, so it is ignored while a
// call is waiting.
func (k *stage) leasesForRate(a activity) float64 {
	most := math.Inf(1)
	for step, r := range k.job.rates {
		switch permits := k.permits[uint32(step)]; {
		case r.interval == 0, !k.hasStep(uint32(step)), k.calls() == nil && permits == 0:
		case len(r.asks) > 0:
			most = min(most, float64(len(a.running)))
		default:
			most = min(most, float64(k.worked+a.age)/float64(max(permits, 1))/float64(r.interval))
		}
	}
	return most
}
