package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// phases is how many phases a job can be in.
const phases = state.PhaseCancelled + 1

// Figures are about all jobs together, for those who watch over a fleet.
type Figures struct {
	Totals
	// Jobs that are known, by phase.
	Jobs [phases]int
	// Ready batches were cut and wait for a worker; Leased ones have one.
	Ready, Leased int
	// Hungry is the longest time that a job which has something to lease got no lease.
	Hungry plan.Duration
}

// Totals are sums since this leader began. They never go down, whatever is forgotten.
type Totals struct {
	// Ended jobs, by phase.
	Ended [phases]int64
	// Done batches; planning, merges and commits are not counted.
	Done int64
	// Failed attempts, by class.
	Failed [plan.Classes]int64
	// Records and Bytes that were read of sources, by attempts that count.
	Records, Bytes int64
	// Time is what slots have spent. That of a job comes in when it is written down.
	Time plan.SlotTime
}

// Figures returns how all is at a time.
func (l *Ledger) Figures(at plan.Time) Figures {
	f := Figures{Totals: l.totals}
	f.Time.Idle = l.idle + max(at.Sub(l.now), 0)*time.Duration(l.fleet.Free) // not that of jobs, which share slots
	for _, j := range l.state.Jobs {
		f.Jobs[j.Phase]++
	}
	for _, j := range l.jobs {
		f.Leased += j.leases
		f.Ready += len(j.work.ready)
		if j.queue != nil && !j.user.full() {
			f.Hungry = max(f.Hungry, at.Sub(j.hungry))
		}
	}
	return f
}

// count adds a fact to the totals.
func (l *Ledger) count(f state.Fact) {
	t := &l.totals
	switch f := f.(type) {
	case *state.JobEnded:
		t.Time.Add(&f.Time)
	case *state.JobRestarted:
		t.Time.Add(&f.Time)
	case *state.RangeDone:
		t.Time.Add(&f.Time)
		if f.Kind == plan.KindMerge || f.Range.Stage == 0 {
			return
		}
		if !l.state.Job(f.Range.Job).StagePlan(f.Range.Stage).Commits {
			t.Done++
		}
		if f.Range.Stage == 1 {
			t.Records += f.Counters.RecordsIn
			t.Bytes += f.Counters.BytesIn
		}
	}
}
