package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// This file explains to a user why a job's batches are not running. It picks the stage that best represents the job,
// and applies the same checks to it as granting a lease does, so that the explanation matches the scheduler's decision.

// IsWaiting reports whether a live job has no lease. A job whose next batch is merely not due yet is not waiting, but
// working at the pace that its user has chosen.
func (l *Ledger) IsWaiting(id model.JobID) bool {
	job := l.liveJobs[id]
	awaitsDelay := func(stage *stage) bool { return l.checkStartTime(stage).Kind == placement.AwaitsDelay }
	return job != nil && job.leaseCount == 0 && (job.IsPaused || !slices.ContainsFunc(job.openStages, awaitsDelay))
}

// WaitReasons returns why a job's batches are waiting, the most immediate reason first. The list is
// empty if the job has ended or no batch waits.
func (l *Ledger) WaitReasons(id model.JobID) (reasons []placement.Reason) {
	job := l.liveJobs[id]
	if job == nil {
		return nil
	}
	if job.pendingFailure != nil {
		return []placement.Reason{{Kind: placement.JobFailing}}
	}
	stage := l.stageToExplain(job)
	if r := l.checkStageAndQuota(stage); r.Kind != placement.OK {
		return []placement.Reason{r}
	}

	// First list the batches that can't be leased yet.
	counts := l.countBatchesByWait(stage)
	if n := len(l.workersAwaitedAfterFailover); n > 0 && stage.heldBackAfterFailoverUpTo > 0 {
		reasons = append(reasons, placement.Reason{Kind: placement.AwaitsReconnects, Count: n, TimeLeft: l.failoverGraceEndsAt.Sub(l.now)})
	}
	if counts.inBackoff > 0 {
		reasons = append(reasons, placement.Reason{
			Kind:     placement.InRetryBackoff,
			Detail:   counts.nextRetryError,
			Count:    counts.inBackoff,
			TimeLeft: counts.nextRetryAt.Sub(l.now),
		})
	}
	if counts.suspect > 0 {
		reasons = append(reasons, placement.Reason{Kind: placement.AwaitsDiagnosis, Count: counts.suspect})
	}

	// Then explain why no worker takes the next batch, or why there is no such batch.
	switch next := l.peekNextBatch(stage); {
	case next != nil:
		reasons = slices.Concat(reasons, l.explainWorkers(next), l.explainPools(next))
	case stage.awaitsInputSpill:
		reasons = append(reasons, placement.Reason{Kind: placement.SpillingInput})
	case stage.hasUnleasedWork() && stage.heldBackAfterFailoverUpTo == 0 && l.mayBeBlockedByResultReader(stage):
		reasons = append(reasons, placement.Reason{Kind: placement.AwaitsResultReader})
	case counts.leased > 0 && stage.role != roleStream: // a stream with a lease counts as running, not as waiting
		inOtherStages := job.leaseCount - stage.leaseCount
		reasons = append(reasons, placement.Reason{Kind: placement.AllBatchesLeased, Count: counts.leased + inOtherStages})
	case len(reasons) == 0 && stage.readsPipelineQueue() && job.leaseCount > 0: // a producer's batch is still running
		reasons = append(reasons, placement.Reason{Kind: placement.AllBatchesLeased, Count: job.leaseCount})
	}

	if stage.index > 0 && job.stageAwaitsInputs(stage.index+1) {
		reasons = append(reasons, placement.Reason{
			Kind:   placement.AwaitsUpstreamStage,
			Detail: model.StageLabel(stage.job.Plan, stage.index+1),
			Count:  int(stage.durable.DoneRanges.PositionCount),
			Total:  int(stage.durable.PositionCount),
		})
	}
	return reasons
}

// batchWaitCounts groups a stage's batches by what they wait for.
type batchWaitCounts struct {
	leased, suspect, inBackoff int
	nextRetryAt                model.Time // when the first backoff ends
	nextRetryError             string     // the error that caused that backoff
}

func (l *Ledger) countBatchesByWait(stage *stage) batchWaitCounts {
	counts := batchWaitCounts{nextRetryAt: model.Never}
	for _, span := range stage.batches.List {
		switch batch := span.Value; {
		case batch.phase == batchLeased:
			counts.leased++
		case batch.phase == batchOutageSuspect:
			counts.suspect++
		case batch.isRerunForbidden() && stage.job.leaseCount > 0:
			// Don't count this batch as waiting, because it will not be retried.
		case batch.retryAt > l.now:
			counts.inBackoff++
			if batch.retryAt < counts.nextRetryAt {
				counts.nextRetryAt = batch.retryAt
				counts.nextRetryError = attemptErrorMessage(batch.failure().LastError)
			}
		}
	}
	return counts
}

// mayBeBlockedByResultReader reports whether a slow reader of the result is the only possible reason why the stage's
// free positions are not leased.
func (l *Ledger) mayBeBlockedByResultReader(stage *stage) bool {
	if stage.inPipeline() {
		return stage.consumerStage() == nil && l.lastAllowedBatchStart(stage) < 0
	}
	return stage.role != roleStream
}

// stageToExplain returns the open stage that best explains why a job is waiting. Its first choice is a stage that waits
// for a worker. Its second choice is a stage that waits for anything except its own running leases.
func (l *Ledger) stageToExplain(job *job) *stage {
	if job.oldestOpenStage().inPipeline() {
		isHeldBack := func(stage *stage) bool { return stage.heldBackAfterFailoverUpTo > 0 }
		return cmp.Or(job.firstSchedulableStage(), job.findStage(isHeldBack), l.bottleneckStage(job))
	}

	waits := func(stage *stage) bool {
		return stage.hasUnleasedWork() || len(stage.batches.List) > stage.leasedBatchCount()
	}
	return cmp.Or(job.firstSchedulableStage(), job.findStage(waits), job.oldestOpenStage())
}

// leasedBatchCount returns the number of the stage's leases, not counting its speculatedLeases.
func (s *stage) leasedBatchCount() int { return s.leaseCount - len(s.speculatedLeases) }

// stageAwaitsInputs reports whether the given stage exists, reads the outputs of other stages, and has not begun.
func (j *job) stageAwaitsInputs(index int) bool {
	if index >= len(j.Stages) || model.IsScanStage(j.StagePlan(index)) {
		return false
	}
	return j.openStageAt(index) == nil && !j.Stages[index].IsComplete()
}

// explainWorkers returns the reasons why no worker takes a batch, each with the number of workers that it applies to.
func (l *Ledger) explainWorkers(batch *batch) []placement.Reason {
	var reasons []placement.Reason
	attached := 0
	for _, worker := range l.fleet.All() {
		if !worker.IsAttached || batch.stage.group.mismatchesPlanningRole(worker) {
			continue
		}
		attached++
		reason := l.explainPlacement(batch, worker)
		if reason.Kind == placement.OK {
			continue
		}

		i := slices.IndexFunc(reasons, func(r placement.Reason) bool { return r.Kind == reason.Kind && r.Detail == reason.Detail })
		if i < 0 {
			i = len(reasons)
			reasons = append(reasons, placement.Reason{Kind: reason.Kind, Detail: reason.Detail})
		}
		reasons[i].Count++
	}

	if attached == 0 && l.cfg.PlanningWorkerName != "" {
		return []placement.Reason{{Kind: placement.NoSSHHosts}}
	}
	if attached == 0 {
		return []placement.Reason{{Kind: placement.NoWorkers}}
	}
	for i := range reasons {
		reasons[i].Total = attached
	}
	return reasons
}

// explainPlacement returns the result of checkPlacement, or a more helpful reason if there is one.
func (l *Ledger) explainPlacement(batch *batch, worker *workers.Worker) placement.Reason {
	reason := l.checkPlacement(batch, worker)
	if reason.Kind == placement.OK && worker.Availability() == workers.QueueOnly {
		// The batch would fit, but the worker has no free slot, and another batch comes first.
		reason.Kind = placement.NoFreeSlot
	}
	if reason.Kind == placement.OK {
		return reason
	}

	// Nothing is preempted to plan a job that could not run afterwards, so say why it couldn't.
	isPlanning := batch.stage.plan == nil
	if unmet := batch.stage.job.firstStepWorkerGroup().checkRequirements(worker); isPlanning && unmet.Kind == placement.LacksMemory {
		return unmet
	}
	if reason.Kind == placement.NoFreeSlot && l.isStarvedByStreamDrivers(batch, worker) {
		reason.Kind = placement.SlotsHeldByStreams
	}
	return reason
}
