package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/needs"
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
	sliceEnd model.Time
}

// keepProcess records that the process of a successful lease is now idle on its worker. The lease may be nil.
func (l *Ledger) keepProcess(lease *lease, loading time.Duration) {
	if lease == nil || lease.batch.stage.needs.Warm == 0 || lease.isSlotSharer() {
		return
	}
	lease.batch.stage.flow.loading = max(lease.batch.stage.flow.loading, loading)
	if lease.sliceEnd == 0 {
		lease.sliceEnd = l.now.Add(slicePerLoad * min(max(loading, minSlice/slicePerLoad), maxSlice/slicePerLoad))
	}
	load := l.loads[lease.worker]
	load.idle = append(load.idle, idleProcess{lease.batch.stage, lease.gpus, lease.sliceEnd})
	load.idle = slices.Delete(load.idle, 0, max(len(load.idle)-lease.worker.Slots, 0))
}

// takeProcess assigns an idle process to a new lease, if the lease's worker has such a process for the same stage.
func (l *Ledger) takeProcess(lease *lease) {
	if lease.isSlotSharer() {
		return
	}
	stage := lease.batch.stage
	load := l.loads[lease.worker]
	if i := slices.IndexFunc(load.idle, func(p idleProcess) bool { return p.stage == stage && p.gpus == lease.gpus }); i >= 0 {
		lease.sliceEnd = load.idle[i].sliceEnd
		load.idle = slices.Delete(load.idle, i, i+1)
	} else if stage.displaces() {
		load.idle = slices.DeleteFunc(load.idle, func(p idleProcess) bool { return p.sliceEnd <= l.now })
	}
}

// endProcesses ends the processes of a stage that has ended.
func (l *Ledger) endProcesses(stage *stage) {
	if stage.needs.Warm == 0 {
		return
	}
	// If the whole job has ended, no order is needed, because JobEnded stops the processes too.
	if !stage.job.Phase.HasEnded() {
		l.order(StageEnded{stage.job.ID, stage.index})
	}
	for _, worker := range stage.group.members {
		load := l.loads[worker]
		load.idle = slices.DeleteFunc(load.idle, func(p idleProcess) bool { return p.stage == stage })
	}
}

// displaces reports whether starting a lease of this stage may end another stage's idle process.
func (s *stage) displaces() bool {
	return s.needs.Warm > 0 || s.needs.GPUs > 0 || s.needs.MemoryBytes > 0
}

// chooseWarm is like choose, but first serves a stage whose idle process on the worker is still within its time
// slice.
func (l *Ledger) chooseWarm(stage *stage, worker *workers.Worker) (batch *batch, busy bool) {
	if !stage.displaces() || stage.role == roleStream {
		return l.choose(stage, worker)
	}
	load := l.loads[worker]
	other := func(lease *lease) bool { return lease.batch.stage != stage && lease.batch.stage.needs.Warm > 0 }
	if worker.Availability() == workers.QueueOnly && slices.ContainsFunc(load.leases, other) {
		// Don't queue a lease at the worker, because it would take whichever slot becomes free.
		return nil, true
	}
	for _, p := range load.idle {
		displaced := p.stage.job != stage.job || p.stage == stage // stages of the same job don't displace each other
		if displaced && l.now < p.sliceEnd && p.stage.job.Settings.Priority >= stage.job.Settings.Priority {
			if next, _ := l.choose(p.stage, worker); next != nil {
				return next, false
			}
		}
	}
	return l.choose(stage, worker)
}
