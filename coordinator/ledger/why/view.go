package why

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// Job is how a job is. It belongs to the ledger: it is read, and not kept beyond
// the next step.
type Job struct {
	*state.Job
	Stats Stats
	// Unable are the workers that can run nothing of the stage that the job is at.
	Unable []Unfit
	// Expires is when an ended job is forgotten; 0 before it has ended.
	Expires plan.Time
}

// Lease is a lease that is out.
type Lease struct {
	Worker         plan.WorkerID
	Kind           plan.Kind
	Range          plan.Range
	Splits         []plan.Split // that it reads of the source
	Batch, Attempt uint32
	// Age since it was granted; how long such a batch usually takes there, 0 while nobody
	// knows; and about how long it will go on.
	Age, Usual, Left plan.Duration
	// Waits for a slot of its worker.
	Waits bool
	Read  plan.Progress
}

// Unfit is a worker that can't run a stage, and why.
type Unfit struct {
	Worker plan.WorkerID
	Reason string
}

// Stats is a job's progress in numbers.
type Stats struct {
	// Batches done in all stages, and leases Running now; planning, merges and
	// commits are not counted as done.
	Batches, Running int64
	// Done and Total positions of the source stage.
	Done, Total plan.Position
	// Counters of winners: input of the source stage, output of the last stage,
	// the processors' own of all stages.
	Counters plan.Counters
	// Wasted are finished attempts whose work was thrown away, as far as this
	// leader knows.
	Merges, Wasted int64
	// Time is what slots have spent on it.
	Time plan.SlotTime
	// BatchRecords and BatchTime are means over the source stage's batches.
	BatchRecords float64
	BatchTime    plan.Duration
	// Elapsed since submission, until the end; but for the time before it was reopened.
	Elapsed plan.Duration
	// Remaining by the speed so far; negative while unknown.
	Remaining plan.Duration
	// Status is what the lease of a serial stage says of itself.
	Status string
}

// StatsOf counts what a job has done up to a moment.
func StatsOf(j *state.Job, at plan.Time) Stats {
	if j.Phase.Over() {
		at = j.Ended
	}
	s := Stats{Elapsed: at.Sub(j.Submitted) - j.Rested, Remaining: -1, Time: j.Time}
	if j.Plan == nil {
		return s
	}
	stages := j.Stages[1:]
	for i, g := range stages {
		if !j.Plan.Stages[i].Commits {
			s.Batches += g.Batches
		}
		s.Merges += g.Merges
		s.Counters.RecordsSkipped += g.Sum.RecordsSkipped
		s.Counters.Custom = plan.AddCounts(s.Counters.Custom, g.Sum.Custom)
	}
	source, last := stages[0], written(j, stages)
	c := &s.Counters
	c.RecordsIn, c.BytesIn = source.Sum.RecordsIn, source.Sum.BytesIn
	c.RecordsOut, c.BytesOut = last.Sum.RecordsOut, last.Sum.BytesOut
	if !j.Plan.Stages[0].Cut.Serial { // nobody knows how much is to come
		s.Done, s.Total = source.Done.Size, source.Width
		s.Remaining = remaining(j, source, s.Elapsed)
	}
	if source.Batches > 0 {
		s.BatchRecords = float64(c.RecordsIn) / float64(source.Batches)
		s.BatchTime = source.Elapsed / plan.Duration(source.Batches)
	}
	return s
}

// written is the last stage that does not only move what others wrote.
func written(j *state.Job, stages []*state.Stage) *state.Stage {
	n := len(stages) - 1
	for n > 0 && j.Plan.Stages[n].Commits {
		n--
	}
	return stages[n]
}

// remaining is how long the source will take by the speed so far.
func remaining(j *state.Job, source *state.Stage, elapsed plan.Duration) plan.Duration {
	switch {
	case j.Phase.Over():
		return 0
	case source.Done.Size == 0:
		return -1
	}
	left := float64(source.Width-source.Done.Size) / float64(source.Done.Size)
	if limit := j.Plan.Stages[0].PrefixLimit; limit != nil && source.Records > 0 && source.Records < *limit {
		left = min(left, float64(*limit-source.Records)/float64(source.Records))
	}
	return plan.Duration(float64(elapsed) * left)
}

// Worker is how a worker is.
type Worker struct {
	*workers.Worker
	State workers.State
	// Reason says more of the state; empty where there is no more.
	Reason  string
	Session workers.SessionOpinion
	// Running leases have a slot; Waiting ones wait for one.
	Running, Waiting int
}

// WorkerOf tells how a worker is at a moment.
func WorkerOf(w *workers.Worker, at plan.Time) Worker {
	v := Worker{Worker: w, State: w.State(), Session: w.SessionOpinion(at), Running: w.Leases}
	if w.Taken > w.Slots {
		v.Waiting = min(w.Taken-w.Slots, w.Leases)
		v.Running = w.Leases - v.Waiting
	}
	switch v.State {
	case workers.StateDraining:
		v.Reason = "it is shutting down"
		if w.DrainBy > 0 {
			v.Reason = "an operator is draining it: it leaves within " + Shown(max(w.DrainBy.Sub(at), 0)).String()
		}
	case workers.StateCordoned:
		v.Reason = "an operator cordoned it: it gets no new batches"
	case workers.StateSuspected, workers.StateAway:
		v.Reason = w.Doubt(at)
	case workers.StateQuarantined:
		v.Reason = w.Distrust(at)
	}
	return v
}
