package ledger

import (
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A job that no worker can run, for example because it needs a GPU that none has, would wait forever. The ledger
// therefore checks each live job periodically, and fails it if it has been unschedulable for too long.

// runnableChecksPerTimeout is how many times within Config.UnschedulableTimeout the ledger checks whether any worker
// can run a job.
const runnableChecksPerTimeout = 4

// runnableChecksPerMillisecond is the rate at which a new leader checks the jobs that it has inherited.
const runnableChecksPerMillisecond = 64

// scheduleRunnableCheck schedules the next check of whether any worker can run the job (failJobIfLongUnschedulable).
func (l *Ledger) scheduleRunnableCheck(job *job) {
	// A new leader starts all jobs at the same instant, so spread their checks over several steps.
	stagger := time.Duration(len(l.liveJobs)/runnableChecksPerMillisecond) * time.Millisecond
	l.setJobTimer(job, l.now.Add(l.cfg.UnschedulableTimeout/runnableChecksPerTimeout+stagger), l.failJobIfLongUnschedulable)
}

// failJobIfLongUnschedulable fails a job if no worker has been able to run it for the duration
// Config.UnschedulableTimeout.
func (l *Ledger) failJobIfLongUnschedulable(job *job) {
	l.visitCount++
	reasons := l.UnschedulableReasons(job.ID)
	// In a cluster without workers or pools, the job keeps waiting, because workers may still be started.
	isClusterEmpty := l.fleet.AttachedCount() == 0 && len(l.pools) == 0
	if reasons == nil || isClusterEmpty || l.firstEligiblePool(l.peekNextBatch(l.stageToExplain(job))) != nil {
		job.lastRunnableAt = l.now
	}
	if l.now.Sub(job.lastRunnableAt) < l.cfg.UnschedulableTimeout {
		l.scheduleRunnableCheck(job)
		return
	}
	reason := fmt.Sprintf("no worker could run it for %v (the coordinator's --wait-for-worker): %s",
		l.cfg.UnschedulableTimeout, placement.FormatReasons(reasons))
	l.endJob(job, state.PhaseFailed, &facts.JobFailure{Class: model.ClassIneligible, Reason: reason})
}

// scheduleLocalBuildCheck makes a local run check at once that its binary can continue a job. Unlike a cluster, a local
// run never gets a worker of another build.
func (l *Ledger) scheduleLocalBuildCheck(job *job) {
	if l.cfg.InProcessWorker {
		l.setJobTimer(job, l.now, l.failJobIfGoFunctionChanged)
	}
}

// failJobIfGoFunctionChanged fails a job if an unfinished stage needs a build of a Go function that no worker has.
func (l *Ledger) failJobIfGoFunctionChanged(job *job) {
	isPlanning := job.findStage(func(s *stage) bool { return s.plan == nil }) != nil
	if isPlanning || l.fleet.AttachedCount() == 0 {
		return
	}

	for i, stage := range job.Stages {
		for _, required := range job.StagePlan(i).GetRequires() {
			name, isFunction := protocol.ParseFunctionRequirement(required)
			hasBuild := func(worker *workers.Worker) bool { return hasProcessor(worker, required) }
			if isFunction && !stage.IsComplete() && !l.fleet.AnyWorker(hasBuild) {
				reason := fmt.Sprintf("this program has no Go function %s with the key, value and result types that the job was "+
					"planned with: retry with the build that started the job, or start a new job", name)
				l.endJob(job, state.PhaseFailed, &facts.JobFailure{Class: model.ClassIneligible, Reason: reason})
				return
			}
		}
	}
}

// UnschedulableReasons returns the reasons why no known worker could run a job's next batch, even with a free slot. It
// returns nil if some worker could run the batch, if a pool is about to start such a worker, or if the job waits for
// another reason.
func (l *Ledger) UnschedulableReasons(id model.JobID) []placement.Reason {
	job := l.liveJobs[id]
	if job == nil || job.leaseCount > 0 || l.checkStageAndQuota(l.stageToExplain(job)).Kind != placement.OK {
		return nil
	}
	batch := l.peekNextBatch(l.stageToExplain(job))
	if batch == nil {
		return nil
	}

	// A worker that has never attached gets the benefit of the doubt, because its capabilities are still unknown.
	mayRunBatch := func(worker *workers.Worker) bool {
		return worker.Session == 0 || l.checkSuitabilityAndTime(batch, worker).Kind == placement.OK
	}
	if l.fleet.AnyWorker(mayRunBatch) {
		return nil
	}
	if p := l.firstEligiblePool(batch); p != nil && p.Reason == "" {
		return nil
	}
	return slices.Concat(l.explainWorkers(batch), l.explainPools(batch))
}
