package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/needs"
)

// A worker ends an idle process when another job's process needs its slot or GPU. If two jobs alternated after
// each batch, they would reload their models for every batch. So a new process gets a time slice, during which its
// stage takes precedence over the stages that would displace it.

// A time slice is slicePerLoad times the process's loading time, within these bounds.
const (
	slicePerLoad = 10
	minSlice     = 5 * time.Second
	maxSlice     = 5 * time.Minute
)

// idleProcess is a process that a worker has probably kept from a finished lease. If the guess is wrong, the only
// cost is loading the function again.
type idleProcess struct {
	work     *work
	gpus     needs.Devices
	sliceEnd plan.Time
}

// keepProcess notes the process of a lease that has succeeded. The lease may be nil.
func (l *Ledger) keepProcess(x *lease, loading time.Duration) {
	if x == nil || x.task.work.needs.Warm == 0 || x.guest() {
		return
	}
	x.task.work.flow.loading = max(x.task.work.flow.loading, loading)
	if x.sliceEnd == 0 {
		x.sliceEnd = l.now.Add(slicePerLoad * min(max(loading, minSlice/slicePerLoad), maxSlice/slicePerLoad))
	}
	h := l.loads[x.worker]
	h.idle = append(h.idle, idleProcess{x.task.work, x.gpus, x.sliceEnd})
	h.idle = slices.Delete(h.idle, 0, max(len(h.idle)-x.worker.Slots, 0))
}

// takeProcess gives a new lease an idle process of its stage, if there is one.
func (l *Ledger) takeProcess(x *lease) {
	if x.guest() {
		return
	}
	k, h := x.task.work, l.loads[x.worker]
	if i := slices.IndexFunc(h.idle, func(p idleProcess) bool { return p.work == k && p.gpus == x.gpus }); i >= 0 {
		x.sliceEnd = h.idle[i].sliceEnd
		h.idle = slices.Delete(h.idle, i, i+1)
	} else if k.displaces() {
		h.idle = slices.DeleteFunc(h.idle, func(p idleProcess) bool { return p.sliceEnd <= l.now })
	}
}

// endProcesses ends the processes of a stage that has ended.
func (l *Ledger) endProcesses(k *work) {
	if k.needs.Warm == 0 {
		return
	}
	if !k.job.Phase.Over() { // at the job's end, JobEnded has the same effect
		l.order(StageEnded{k.job.ID, k.stage})
	}
	for _, w := range k.group.members {
		h := l.loads[w]
		h.idle = slices.DeleteFunc(h.idle, func(p idleProcess) bool { return p.work == k })
	}
}

// displaces reports whether a lease of the stage may end the idle process of another.
func (k *work) displaces() bool { return k.needs.Warm > 0 || k.needs.GPUs > 0 }

// chooseWarm is choose, except that a stage within its time slice goes first.
func (l *Ledger) chooseWarm(k *work, w *workers.Worker) (t *task, busy bool) {
	if !k.displaces() || k.role == roleStream {
		return l.choose(k, w)
	}
	h := l.loads[w]
	other := func(x *lease) bool { return x.task.work != k && x.task.work.needs.Warm > 0 }
	if w.Demand() == workers.Ahead && slices.ContainsFunc(h.leases, other) {
		return nil, true // don't queue a lease: it would take whichever slot becomes free
	}
	for _, p := range h.idle {
		displaced := p.work.job != k.job || p.work == k // stages of the same job don't displace each other
		if displaced && l.now < p.sliceEnd && p.work.job.Settings.Priority >= k.job.Settings.Priority {
			if t, _ := l.choose(p.work, w); t != nil {
				return t, false
			}
		}
	}
	return l.choose(k, w)
}
