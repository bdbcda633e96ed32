package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/resources"
)

// A worker ends an idle process when another job's process needs its slot or GPU. If two jobs took turns after
// each batch, they would reload their models for every batch. So a new process gets a time slice. During that
// slice, the process's stage takes precedence over any stage that would displace the process.

// A process's time slice is timeSliceLoadFactor times its loading time, within these bounds.
const (
	timeSliceLoadFactor = 10
	minProcessTimeSlice = 5 * time.Second
	maxProcessTimeSlice = 5 * time.Minute
)

// idleProcess is a process that the ledger believes a worker has kept running after a lease finished. If that
// belief is wrong, the only cost is loading the function again.
type idleProcess struct {
	stage           *stage
	gpus            resources.GPUSet
	timeSliceEndsAt model.Time
}

// recordIdleProcess records that the process of a successful lease is now idle on its worker. The lease may be nil.
func (l *Ledger) recordIdleProcess(lease *lease, loading time.Duration) {
	if lease == nil || lease.batch.stage.needs.WarmProcessCount == 0 || lease.sharesSlot() {
		return
	}

	stage := lease.batch.stage
	stage.maxLoadingTime = max(stage.maxLoadingTime, loading)
	if lease.timeSliceEndsAt == 0 {
		boundedLoading := min(max(loading, minProcessTimeSlice/timeSliceLoadFactor), maxProcessTimeSlice/timeSliceLoadFactor)
		lease.timeSliceEndsAt = l.now.Add(timeSliceLoadFactor * boundedLoading)
	}

	// If the worker has more processes than slots, forget the oldest of another job. A job's stages don't evict each other.
	load := l.loadsByWorker[lease.worker]
	load.idleProcesses = append(load.idleProcesses, idleProcess{stage: stage, gpus: lease.gpus, timeSliceEndsAt: lease.timeSliceEndsAt})
	stage.idleProcessCount++
	oldest := slices.IndexFunc(load.idleProcesses, func(p idleProcess) bool { return p.stage.job != stage.job })
	if oldest >= 0 && len(load.idleProcesses) > lease.worker.Slots {
		load.forgetIdleProcess(oldest)
	}
}

func (load *workerLoad) forgetIdleProcess(i int) {
	load.idleProcesses[i].stage.idleProcessCount--
	load.idleProcesses = slices.Delete(load.idleProcesses, i, i+1)
}

func (load *workerLoad) forgetIdleProcesses(matches func(idleProcess) bool) {
	for i := len(load.idleProcesses) - 1; i >= 0; i-- {
		if matches(load.idleProcesses[i]) {
			load.forgetIdleProcess(i)
		}
	}
}

// reuseIdleProcess assigns an idle process to a new lease, if the lease's worker has such a process for the same stage.
// Otherwise the lease's new process may evict those of other jobs whose time slices have ended.
func (l *Ledger) reuseIdleProcess(lease *lease) {
	if lease.sharesSlot() {
		return
	}

	stage := lease.batch.stage
	load := l.loadsByWorker[lease.worker]
	isReusable := func(p idleProcess) bool { return p.stage == stage && p.gpus == lease.gpus }
	if i := slices.IndexFunc(load.idleProcesses, isReusable); i >= 0 {
		lease.timeSliceEndsAt = load.idleProcesses[i].timeSliceEndsAt
		load.forgetIdleProcess(i)
	} else if stage.mayEvictIdleProcesses() {
		load.forgetIdleProcesses(func(p idleProcess) bool { return p.timeSliceEndsAt <= l.now && p.stage.job != stage.job })
	}
}

// endStageProcesses ends the processes of a stage that has ended.
func (l *Ledger) endStageProcesses(stage *stage) {
	if stage.needs.WarmProcessCount == 0 {
		return
	}
	// If the whole job has ended, no order is needed, because AnnounceJobEnded stops the processes too.
	if !stage.job.Phase.HasEnded() {
		l.emit(AnnounceStageEnded{Job: stage.job.ID, Stage: stage.index})
	}
	for _, worker := range stage.group.members {
		l.loadsByWorker[worker].forgetIdleProcesses(func(p idleProcess) bool { return p.stage == stage })
	}
}

// mayEvictIdleProcesses reports whether starting a lease of this stage may end another stage's idle process.
func (s *stage) mayEvictIdleProcesses() bool {
	return s.needs.WarmProcessCount > 0 || s.needs.GPUs > 0 || s.needs.MemoryBytes > 0
}

// isProtectedFrom reports whether the process's stage takes precedence over a stage that may evict the process. Stages
// of the same job don't displace each other.
func (p idleProcess) isProtectedFrom(rival *stage, now model.Time) bool {
	isSiblingStage := p.stage.job == rival.job && p.stage != rival
	return now < p.timeSliceEndsAt && p.stage.job.Settings.Priority >= rival.job.Settings.Priority && !isSiblingStage
}

// hasTimeSliceAgainst reports whether a stage has an idle process on a worker that a rival must not evict yet.
func (l *Ledger) hasTimeSliceAgainst(stage, rival *stage, worker *workers.Worker) bool {
	isProtected := func(p idleProcess) bool { return p.stage == stage && p.isProtectedFrom(rival, l.now) }
	return rival.mayEvictIdleProcesses() && slices.ContainsFunc(l.loadsByWorker[worker].idleProcesses, isProtected)
}

// offerToWarmStageFirst is like offerWorkerToStage, but first serves a stage whose idle process on the worker is still
// within its time slice.
func (l *Ledger) offerToWarmStageFirst(stage *stage, worker *workers.Worker) (*batch, workerOfferResult) {
	if !stage.mayEvictIdleProcesses() || stage.role == roleStream {
		return l.offerWorkerToStage(stage, worker)
	}

	load := l.loadsByWorker[worker]
	isOfOtherWarmStage := func(lease *lease) bool {
		return lease.batch.stage != stage && lease.batch.stage.needs.WarmProcessCount > 0
	}
	if worker.Availability() == workers.QueueOnly && slices.ContainsFunc(load.leases, isOfOtherWarmStage) {
		// Don't queue a lease at the worker, because it would take whichever slot becomes free.
		return nil, offerNeedsFreeSlot
	}

	for _, p := range load.idleProcesses {
		if p.isProtectedFrom(stage, l.now) {
			if next, _ := l.offerWorkerToStage(p.stage, worker); next != nil {
				return next, offerAccepted
			}
		}
	}
	return l.offerWorkerToStage(stage, worker)
}
