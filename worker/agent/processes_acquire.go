package agent

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides which process runs a batch, and which idle processes end to make room for it. The pool has two
// kinds of capacity, slots and GPU shares, and a process can occupy a fraction of either. A new process starts only
// after the processes that it displaces, its victims, have exited, so that they don't hold memory at the same time.

// acquireProcess returns a process for an attempt. It prefers one of the step's own, then one that another step
// keeps warm, and otherwise makes room for a new process.
//
// If a GPU is full, acquireProcess waits. That can happen because the coordinator leases a GPU again as soon as it has
// revoked a lease, while the revoked lease's process is still exiting. The attempt's timeouts pause meanwhile.
func (s *pooledStep) acquireProcess(ctx context.Context, a *processor.Attempt) (*pooledProcess, error) {
	p := s.pool
	key := s.reuseKey(a)
	p.mu.Lock()
	defer p.mu.Unlock()

	var victims []*pooledProcess // the processes that this call has ended
	for ctx.Err() == nil {
		for _, process := range slices.Backward(p.processes) {
			if s.canRunIn(process, a.LeasedGPUs) {
				process.runningBatchCount++
				return process, nil
			}
		}
		if process := s.tryReuseIdleProcess(key, a); process != nil {
			return process, nil
		}

		victim, gpuFull := s.findEvictionVictim(a.LeasedGPUs)
		switch {
		case victim != nil:
			victims = append(victims, p.endIdleProcessesIf(func(process *pooledProcess) bool { return process == victim })...)
		case gpuFull || p.containsAnyProcess(victims):
			// Wait until the processes in the way have exited.
			p.evictBlockingWarmProcesses(s.job, func(process *pooledProcess) bool {
				holdsFullGPU := gpuFull && process.leasedGPUs&a.LeasedGPUs != 0
				return holdsFullGPU || slices.Contains(victims, process)
			})
			release := activeclock.SuspendTimeouts(ctx)
			p.awaitProcessChange(ctx)
			release()
		default:
			evicted := make(chan struct{})
			process := &pooledProcess{
				Step: s.newProcess(a.GPUs), owningStep: s, leasedGPUs: a.LeasedGPUs, runningBatchCount: 1,
				reuseKey: key, evicted: evicted, evict: sync.OnceFunc(func() { close(evicted) }),
			}
			p.processes = append(p.processes, process)
			return process, nil
		}
	}
	return nil, context.Cause(ctx)
}

// canRunIn reports whether a process is one of the step's own, and can take a batch on the given GPUs now.
func (s *pooledStep) canRunIn(process *pooledProcess, gpus resources.GPUSet) bool {
	if process.owningStep != s || process.leasedGPUs != gpus {
		return false
	}
	return process.isIdle() || s.batchesShareProcess && !process.isExiting
}

// findEvictionVictim returns an idle process that must end before the step can start a new process. It returns nil if
// there is none. It also reports whether one of the lease's GPUs is full, counting exiting processes too.
func (s *pooledStep) findEvictionVictim(gpus resources.GPUSet) (victim *pooledProcess, gpuFull bool) {
	var used, staying resources.GPUUsage // the GPU usage of all processes, and of those that aren't exiting
	slots := s.slotsPerProcess
	for _, process := range s.pool.processes {
		used.Add(process.leasedGPUs, process.owningStep.gpuShare)
		if !process.isExiting {
			slots += process.owningStep.slotsPerProcess
			staying.Add(process.leasedGPUs, process.owningStep.gpuShare)
		}
	}
	const epsilon = 1e-6 // tolerates the rounding of fractional slots
	fullGPUs := staying.DevicesWithoutCapacity(gpus, s.gpuShare)
	lacksSlots := s.slotsPerProcess > 0 && slots > float64(s.pool.slotCount)+epsilon

	// A full GPU is dealt with first. Among equal candidates, the least recently used one is chosen.
	for _, process := range s.pool.processes {
		var freesCapacity bool
		switch {
		case fullGPUs != 0:
			freesCapacity = process.owningStep.gpuShare > 0 && process.leasedGPUs&fullGPUs != 0
		case lacksSlots:
			holdsSlot := process.owningStep.slotsPerProcess > 0 && !process.owningStep.isStream()
			freesCapacity = holdsSlot && (process.isKeptWarm() || !s.needsProcessConcurrently(process, gpus))
		}
		if !process.isIdle() || !freesCapacity {
			continue
		}
		if victim == nil || s.shouldAvoidEvicting(victim) && !s.shouldAvoidEvicting(process) {
			victim = process
		}
	}
	return victim, used.DevicesWithoutCapacity(gpus, s.gpuShare) != 0
}

// needsProcessConcurrently reports whether a process is needed at the same time as the step. This is true if it serves
// the same leases, or belongs to another stage of the same pipeline.
func (s *pooledStep) needsProcessConcurrently(process *pooledProcess, gpus resources.GPUSet) bool {
	if process.owningStep.job == s.job {
		return process.leasedGPUs == gpus
	}
	inPipeline := process.owningStep.job.GetStage().GetFeeds() || s.job.GetStage().GetFeeds()
	return inPipeline && process.owningStep.job.GetJob() == s.job.GetJob()
}

// shouldAvoidEvicting reports whether the pool should prefer to keep an idle process, because it probably belongs to a
// running lease.
func (s *pooledStep) shouldAvoidEvicting(process *pooledProcess) bool {
	return process.owningStep.job == s.job || process.owningStep.isStream()
}

// releaseProcess ends a batch's use of a process, and marks the process as the most recently used.
func (p *processPool) releaseProcess(process *pooledProcess) {
	p.mu.Lock()
	defer p.mu.Unlock()
	process.runningBatchCount--
	process.lastUsedAt = time.Now()
	p.processes = slices.DeleteFunc(p.processes, func(other *pooledProcess) bool { return other == process })
	p.processes = append(p.processes, process)
	p.processChanged.Broadcast()
}

// staleProcessIdleTime is how long a process must be idle before it is ended to free memory for another job.
const staleProcessIdleTime = 30 * time.Second

// EndOtherJobsIdleProcesses is called before a batch of the given job starts. It ends the processes of other jobs that
// have been idle for staleProcessIdleTime, such as the processes of a paused job. It spares those that the job might
// reuse.
func (p *processPool) EndOtherJobsIdleProcesses(ctx context.Context, job *workpb.JobContext, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()

	ended := p.endIdleProcessesIf(func(process *pooledProcess) bool {
		stale := !process.owningStep.isStream() && now.Sub(process.lastUsedAt) > staleProcessIdleTime
		return process.owningStep.job.GetJob() != job.GetJob() && stale && !process.mayBeReusedBy(job)
	})

	p.evictBlockingWarmProcesses(job, func(process *pooledProcess) bool { return slices.Contains(ended, process) })
	for p.containsAnyProcess(ended) && ctx.Err() == nil {
		p.awaitProcessChange(ctx)
	}
}

// awaitProcessChange waits until a process becomes idle or ends, or until ctx ends. The caller holds the mutex.
func (p *processPool) awaitProcessChange(ctx context.Context) {
	stop := context.AfterFunc(ctx, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.processChanged.Broadcast()
	})
	defer stop()
	p.processChanged.Wait()
}
