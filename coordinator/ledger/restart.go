package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// mayRestart reports whether an attempt at the task can make its job start again.
func (t *task) mayRestart() bool { return t.ofSource() && t.work.job.MayRestart() }

// restart starts a job again with the wider column types that an attempt asks for.
func (l *Ledger) restart(x *lease, o *plan.Outcome) {
	k, j := x.task.work, x.task.work.job
	l.end(x, reported, "")
	j.time.Refused += l.cost(x, o)
	l.dissolve(k, 0, everything, "the job starts again with wider types")
	l.giveUp(k.durable, everything) // by name: the new run writes to the same folder of the store
	l.giveUp(&j.Letters, everything)
	l.fact(&state.JobRestarted{Job: j.ID, Widenings: o.Widenings, Time: l.timeOf(j), Numbered: j.batches})
	j.filed, j.sent = 0, 0
	l.beginWork(j)
	l.look = true
	l.touch(j)
}
