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
	stage    *stage
	gpus     needs.Devices
	sliceEnd plan.Time
}

// keepProcess records that the process of a successful lease is now idle on its worker. The lease may be nil.
func (l *Ledger) keepProcess(x *lease, loading time.Duration) {
	if x == nil || x.batch.stage.needs.Warm == 0 || x.guest() {
		return
	}
	x.batch.stage.flow.loading = max(x.batch.stage.flow.loading, loading)
	if x.sliceEnd == 0 {
		x.sliceEnd = l.now.Add(slicePerLoad * min(max(loading, minSlice/slicePerLoad), maxSlice/slicePerLoad))
	}
	h := l.loads[x.worker]
	h.idle = append(h.idle, idleProcess{x.batch.stage, x.gpus, x.sliceEnd})
	h.idle = slices.Delete(h.idle, 0, max(len(h.idle)-x.worker.Slots, 0))
}

// takeProcess assigns an idle process to a new lease, if the lease's worker has such a process for the same stage.
func (l *Ledger) takeProcess(x *lease) {
	if x.guest() {
		return
	}
	k, h := x.batch.stage, l.loads[x.worker]
	if i := slices.IndexFunc(h.idle, func(p idleProcess) bool { return p.stage == k && p.gpus == x.gpus }); i >= 0 {
		x.sliceEnd = h.idle[i].sliceEnd
		h.idle = slices.Delete(h.idle, i, i+1)
	} else if k.displaces() {
		h.idle = slices.DeleteFunc(h.idle, func(p idleProcess) bool { return p.sliceEnd <= l.now })
	}
}

// endProcesses ends the processes of a stage that has ended.
func (l *Ledger) endProcesses(k *stage) {
	if k.needs.Warm == 0 {
		return
	}
	// If the whole job has ended, no order is needed, because JobEnded stops the processes too.
	if !k.job.Phase.Over() {
		l.order(StageEnded{k.job.ID, k.index})
	}
	for _, w := range k.group.members {
		h := l.loads[w]
		h.idle = slices.DeleteFunc(h.idle, func(p idleProcess) bool { return p.stage == k })
	}
}

// displaces reports whether starting a lease of this stage may end another stage's idle process.
func (k *stage) displaces() bool { return k.needs.Warm > 0 || k.needs.GPUs > 0 }

// chooseWarm is like choose, but first serves a stage whose idle process on the worker is still within its time
// slice.
func (l *Ledger) chooseWarm(k *stage, w *workers.Worker) (t *batch, busy bool) {
	if !k.displaces() || k.role == roleStream {
		return l.choose(k, w)
	}
	h := l.loads[w]
	other := func(x *lease) bool { return x.batch.stage != k && x.batch.stage.needs.Warm > 0 }
	if w.Demand() == workers.Ahead && slices.ContainsFunc(h.leases, other) {
		// Don't queue a lease at the worker, because it would take whichever slot becomes free.
		return nil, true
	}
	for _, p := range h.idle {
		displaced := p.stage.job != k.job || p.stage == k // stages of the same job don't displace each other
		if displaced && l.now < p.sliceEnd && p.stage.job.Settings.Priority >= k.job.Settings.Priority {
			if t, _ := l.choose(p.stage, w); t != nil {
				return t, false
			}
		}
	}
	return l.choose(k, w)
}
