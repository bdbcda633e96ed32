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
	l.cancelRange(k, 0, endOfInput, "the job starts again with wider types")
	for _, g := range j.Stages {
		l.dropOutputs(g.Done.List, 0, endOfInput) // by name: the new run uses the same store folders
	}
	l.dropOutputs(j.Letters.Done.List, 0, endOfInput)
	l.record(&state.JobRestarted{Job: j.ID, Widenings: o.Widenings, Time: l.takeSlotTime(j), Numbered: j.batches})
	j.lettersPacked, j.sent = 0, 0
	l.beginWork(j)
	l.newWork = true
	l.requeue(j)
}
