package ledger

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/blame"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A batch can fail because of its input or because of its host, and one failure doesn't show which. Package blame
// therefore tracks where each stage has failed and succeeded, and gives each worker a penalty for a batch. This file
// applies those penalties to the fleet and the pools:
//
//  1. recordFailureBlame and updateHostBlameOnSuccess report each outcome to the stage's blame.HostFailureTracker.
//  2. checkForPreferredWorker withholds a batch from a worker if one with a lower penalty is worth waiting for.
//  3. retryOnOtherHost gives an item that has failed on only one host an extra attempt elsewhere.
//
// A timer notices the end of the wait in step 2 (lease_repeated_offers.go). Missing files (fail_ineligibility.go) and
// lost workers (fail_lost_workers.go) never exclude a host from the stage, although a pool avoids a host on which files
// were missing.
//
// The policy is stated in docs/reference/failures.md, and each of its sentences has a script in testdata whose name
// begins with "policy".

func blameLocation(worker *workers.Worker) blame.WorkerLocation {
	return blame.WorkerLocation{Worker: worker.ID, Host: worker.Host}
}

// recordFailureBlame records a failed attempt that the worker or its host may have caused.
func (l *Ledger) recordFailureBlame(batch *batch, worker *workers.Worker, attemptErr state.AttemptError) {
	stage := batch.stage
	policy := verdict.PolicyByClass[attemptErr.Class]
	if isSharedDiskFull(attemptErr.Detail) {
		return
	}
	l.jobsWithFailedAttempts[stage.job.ID] = true
	l.recordIneligibility(batch, worker, attemptErr)

	// Don't blame the host for a lack of memory while the next attempt can get more, which usually helps.
	canGetMoreMemory := attemptErr.Class == model.ClassKilledMemory && !batch.failure().NeedsAllSlots
	if policy.ReasonToAvoidHost == "" || canGetMoreMemory {
		return
	}
	l.markBadHost(stage.job, worker, policy.ReasonToAvoidHost)
	if model.IsWorkerSpecificFailure(attemptErr.Class) {
		return
	}

	// A full disk says nothing about the input, so it neither reproduces another failure nor is reproduced by one.
	diskFull := attemptErr.Class == model.ClassDiskFull
	if diskFull && batch.failuresBlamedOnHosts != nil && !batch.failedOnlyOnFullDisks {
		return
	}
	if !diskFull && batch.failedOnlyOnFullDisks {
		batch.failuresBlamedOnHosts = nil
	}
	batch.failedOnlyOnFullDisks = diskFull
	batch.failuresBlamedOnHosts = l.recordFailureAgainstHost(stage, worker, batch.failuresBlamedOnHosts)
}

// recordFailureAgainstHost records a failure in the stage's blame.HostFailureTracker. If that excludes the host, it
// recalls the leases that are queued there and now belong elsewhere.
func (l *Ledger) recordFailureAgainstHost(stage *stage, worker *workers.Worker, earlier *blame.BatchFailures) *blame.BatchFailures {
	wasExcluded := stage.hostBlame.IsHostExcluded(worker.Host)
	failure := stage.hostBlame.RecordFailure(l.now, blameLocation(worker), earlier)
	if wasExcluded || !stage.hostBlame.IsHostExcluded(worker.Host) {
		return failure
	}
	for _, lease := range stage.activeLeases() {
		isQueuedThere := lease.worker.Host == worker.Host && lease.worker.IsAttached && l.mayRecallLease(lease)
		if isQueuedThere && l.checkForPreferredWorker(lease.batch, lease.worker).Kind != placement.OK {
			l.recallLease(lease, "another host is tried first")
		}
	}
	return failure
}

// updateHostBlameOnSuccess credits a finished batch to its worker and host. The lease is nil if it has ended.
func (l *Ledger) updateHostBlameOnSuccess(stage *stage, lease *lease, worker *workers.Worker, outcome *workpb.Outcome) {
	skipped := outcome.Counters.GetRecordsSkipped()
	if worker.Host != "" && slices.ContainsFunc(outcome.Failure.GetBadRecords(), (*pb.BadRecord).GetFailedInvocation) {
		outcome.Failure = l.annotateWithHost(outcome.Failure, worker)
		// A batch that has skipped all its invocations is no success.
		if skipped >= outcome.Counters.GetRecordsIn() {
			l.jobsWithFailedAttempts[stage.job.ID] = true
			if lease != nil {
				l.recordFailureAgainstHost(stage, worker, lease.batch.failuresBlamedOnHosts)
			}
			return
		}
	}

	// A batch whose outputs all exist has started no program.
	if stage.plan.GetInvocations() != nil && stage.userCallTraits() != nil && outcome.Counters.GetRecordsIn() == 0 {
		return
	}

	l.clearPoolBlame(stage, worker)
	wasFailing := stage.hostBlame.RecordSuccess(blameLocation(worker))
	if wasFailing {
		stage.job.unmarkBadHost(worker.Host)
	}
}

// JobsExcludingHost returns the running jobs that have excluded a host from one of their stages, in the order of their
// IDs. It omits a stage that no other host can run, because the exclusion has no effect there.
func (l *Ledger) JobsExcludingHost(host string) (jobs []model.JobID) {
	excludes := func(stage *stage) bool {
		return stage.hostBlame.IsHostExcluded(host) && l.hasAlternativeHost(&batch{stage: stage, kind: stage.batchKind()}, host)
	}
	for id := range l.jobsWithFailedAttempts {
		if slices.ContainsFunc(l.liveJobs[id].openStages, excludes) {
			jobs = append(jobs, id)
		}
	}
	slices.Sort(jobs)
	return jobs
}

// placementPenalty returns the reasons for a batch to avoid a worker.
func (l *Ledger) placementPenalty(batch *batch, worker *workers.Worker) (penalty blame.PlacementPenalty) {
	if worker.IsDiskFull {
		penalty = blame.DiskFull
	}
	// The search for a bad record is new work until it fails itself. If it counted as a retry, saving a dead letter
	// could wait for hours behind the items of another host.
	failure := batch.failuresBlamedOnHosts
	if model.IsBisectOrDeadLetterLease(batch.kind) && batch.attemptsUsed() == 0 {
		failure = nil
	}
	return penalty | batch.stage.hostBlame.PlacementPenalty(l.now, blameLocation(worker), failure)
}

// checkForPreferredWorker returns why a batch waits for a worker with more memory or a lower penalty than this one, or
// placement.OK.
func (l *Ledger) checkForPreferredWorker(batch *batch, worker *workers.Worker) placement.Reason {
	needsLarger := l.awaitsLargerWorker(batch)
	if needsLarger && !l.hasClearlyMoreMemory(batch, worker) {
		return placement.Reason{Kind: placement.AwaitsLargerWorker}
	}

	penalty := l.placementPenalty(batch, worker)
	if penalty == 0 {
		return placement.Reason{}
	}

	isBetter := func(other *workers.Worker) bool {
		// Memory comes before the penalty. Otherwise a small and a large worker could each leave the batch to the
		// other.
		if needsLarger && !l.hasClearlyMoreMemory(batch, other) {
			return false
		}
		// A full disk is avoided however busy the other workers are.
		if worker.IsDiskFull && !other.IsDiskFull {
			return true
		}
		return l.placementPenalty(batch, other) < penalty && l.isWorkerWorthWaitingFor(batch, other)
	}
	isHostPenalized := penalty&(blame.FailedOnSameHost|blame.ExcludedHost) != 0
	shouldWait := l.hasEligibleWorker(batch, isBetter) || (isHostPenalized && l.awaitsOtherHostFromPool(batch, worker.Host))
	if !shouldWait {
		return placement.Reason{}
	}

	// Report the most severe part of the penalty.
	switch {
	case penalty >= blame.DiskFull:
		return placement.Reason{Kind: placement.WorkerDiskFull}
	case penalty >= blame.ExcludedHost:
		return placement.Reason{Kind: placement.HostExcluded, Detail: worker.Host}
	case penalty&blame.FailedOnSameWorker != 0 || worker.Host == "":
		return placement.Reason{Kind: placement.AlreadyFailedBatch}
	}
	return placement.Reason{Kind: placement.HostAvoided, Detail: worker.Host}
}

// isWorkerWorthWaitingFor reports whether a worker has capacity for a batch, or can be expected to have it later.
func (l *Ledger) isWorkerWorthWaitingFor(batch *batch, worker *workers.Worker) bool {
	if l.checkWorkerTimeLeft(batch, worker).Kind != placement.OK {
		return false
	}

	leases := l.loadsByWorker[worker].leases
	runsStage := func(lease *lease) bool { return lease.batch.stage == batch.stage && !lease.isQueued() }
	isWorking := slices.ContainsFunc(leases, runsStage)

	// A host with a stale mount is always idle. If it received the last attempt too, it would fail every job on a busy
	// cluster. That attempt therefore also waits behind other jobs, though not behind streams, which never end.
	if batch.failure().LastError.Class == model.ClassUnavailable && batch.attemptsUsed()+1 >= l.attemptLimitFor(batch).maxAttempts {
		isWorking = slices.ContainsFunc(leases, func(lease *lease) bool { return !lease.batch.stage.isUnbounded() })
	}

	if batch.stage.hostBlame.ShouldWaitForBusyHost(l.now, worker.Host, isWorking, batch.failuresBlamedOnHosts) {
		return true
	}
	return worker.FreeSlots() > 0 && l.checkWorkerLoad(batch, worker).Kind == placement.OK
}

// hasEligibleWorker reports whether a worker that satisfies accept could run the batch once it has a free slot. A host
// of `run --ssh` that is still starting counts too.
func (l *Ledger) hasEligibleWorker(batch *batch, accept func(*workers.Worker) bool) bool {
	stage := batch.stage
	qualifies := func(worker *workers.Worker) bool {
		if l.isSSHWorkerStillStarting(worker) {
			return !stage.group.isForPlanningWorker
		}
		isEligible := worker.IsReady() && accept(worker) && l.checkEligibility(batch, worker).Kind == placement.OK
		if isEligible {
			stage.lastEligibleWorker = worker
		}
		return isEligible
	}

	// Checking the worker that qualified last time usually saves a search of the fleet.
	if stage.lastEligibleWorker != nil && qualifies(stage.lastEligibleWorker) {
		return true
	}
	return l.fleet.AnyWorker(qualifies)
}

// isSSHWorkerStillStarting reports whether a worker belongs to a host of `run --ssh`, and has never attached.
func (l *Ledger) isSSHWorkerStillStarting(worker *workers.Worker) bool {
	return l.cfg.PlanningWorkerName != "" && worker.State() == pb.WorkerState_WORKER_STATE_UNATTACHED
}

// awaitsOtherHostFromPool reports whether a batch waits for a pool to bring another host than this one.
func (l *Ledger) awaitsOtherHostFromPool(batch *batch, host string) bool {
	if !batch.stage.hostBlame.MayWaitForPoolToAddHost(l.now, batch.failuresBlamedOnHosts) {
		return false
	}
	return slices.ContainsFunc(l.pools, func(p *pool) bool {
		return l.canStartOnOtherHost(p, host) &&
			l.checkSuitabilityAndTime(batch, l.hypotheticalPoolWorker(p, batch.stage)).Kind == placement.OK
	})
}

// hasAlternativeHost reports whether a batch can go to another host than this one. An excluded host qualifies only if
// this host is excluded too. Otherwise four bad items on the only healthy host would leave a broken host free to fail
// the rest of the queue.
func (l *Ledger) hasAlternativeHost(batch *batch, host string) bool {
	if host == "" {
		return false
	}
	isElsewhere := func(worker *workers.Worker) bool {
		isWorse := batch.stage.hostBlame.IsHostExcluded(worker.Host) && !batch.stage.hostBlame.IsHostExcluded(host)
		return worker.Host != host && !worker.IsDiskFull && !isWorse
	}
	return l.hasEligibleWorker(batch, isElsewhere) || l.awaitsOtherHostFromPool(batch, host)
}

// awaitsSecondHost reports whether only one host has seen a batch fail, and another one can try it.
func (l *Ledger) awaitsSecondHost(batch *batch) bool {
	at, isOnly := batch.failuresBlamedOnHosts.SoleFailureLocation()
	return isOnly && l.hasAlternativeHost(batch, at.Host)
}

// mayGetExtraAttempt reports whether the batch may still get the one attempt beyond its retries.
func (b *batch) mayGetExtraAttempt() bool {
	usedExtraAttempt := b.failure().HostToAvoid != "" || b.failure().RetriesExhausted()
	return b.kind == model.KindProcess && !b.stage.isUnbounded() && !b.isAtMostOnce() && !usedExtraAttempt
}

// canRetryOnOtherHost reports whether an item of the batch that fails on this worker gets an extra attempt on another
// host.
func (l *Ledger) canRetryOnOtherHost(batch *batch, worker *workers.Worker) bool {
	at, isOnly := batch.failuresBlamedOnHosts.SoleFailureLocation()
	failedOnlyHere := batch.failuresBlamedOnHosts == nil || batch.failedOnlyOnFullDisks || (isOnly && at.Host == worker.Host)
	return batch.mayGetExtraAttempt() && failedOnlyHere && l.hasAlternativeHost(batch, worker.Host)
}

// retryOnOtherHost gives a failed invocation or call its extra attempt, which counts against no limit. If isItem is
// true, the batch consists of that one item.
func (l *Ledger) retryOnOtherHost(batch *batch, worker *workers.Worker, attemptErr attemptError, isItem bool) {
	l.logFailedAttempt(batch, attemptErr.asRetryable(), &facts.RangeFailed{ItemRetriesExhausted: isItem, HostToAvoid: worker.Host})
	l.makeBatchReady(batch)
}
