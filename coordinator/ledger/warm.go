package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/needs"
)

// A worker ends an idle process when another job's process needs its slot or GPU. If two jobs took turns after
// each batch, they would reload their models for every batch. So a new process gets a time slice. During that
// slice, the process's stage takes precedence over any stage that would displace the process.

// A process's time slice is slicePerLoad times its loading time, within these bounds.
const (
	slicePerLoad = 10
	minSlice     = 5 * time.Second
	maxSlice     = 5 * time.Minute
)

// idleProcess is a process that the ledger believes a worker has kept running after a lease finished. If that
// belief is wrong, the only cost is loading the function again.
type idleProcess struct {
	work     *work
	gpus     needs.Devices
	sliceEnd plan.Time
}

// keepProcess records that the process of a successful lease is now idle on its worker. The lease may be nil.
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

// takeProcess assigns an idle process to a new lease, if the lease's worker has such a process for the same stage.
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
	// If the whole job has ended, no order is needed, because JobEnded stops the processes too.
	if !k.job.Phase.Over() {
		l.order(StageEnded{k.job.ID, k.stage})
	}
	for _, w := range k.group.members {
		h := l.loads[w]
		h.idle = slices.DeleteFunc(h.idle, func(p idleProcess) bool { return p.work == k })
	}
}

// displaces reports whether starting a lease of this stage may end another stage's idle process.
func (k *work) displaces() bool { return k.needs.Warm > 0 || k.needs.GPUs > 0 }

// chooseWarm is like choose, but first serves a stage whose idle process on the worker is still within its time
// slice.
func (l *Ledger) chooseWarm(k *work, w *workers.Worker) (t *task, busy bool) {
	if !k.displaces() || k.role == roleStream {
		return l.choose(k, w)
	}
	h := l.loads[w]
	other := func(x *lease) bool { return x.task.work != k && x.task.work.needs.Warm > 0 }
	if w.Demand() == workers.Ahead && slices.ContainsFunc(h.leases, other) {
		// Don't queue a lease at the worker, because it would take whichever slot becomes free.
		return nil, true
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
