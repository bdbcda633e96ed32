package ledger

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/blame"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file applies package blame to the fleet and the pools: a worker receives a batch unless a worker with a better
// rank is worth waiting for. Missing files (fail_ineligibility.go) and lost workers (fail_lost.go) count against no host.
//
// A wait can end because time has passed or because the better worker has left. That needs no timer, because each
// heartbeat offers work to its worker.
//
// The policy is stated in docs/reference/failures.md, and each of its sentences has a script in testdata whose name
// begins with "policy".

func placeOf(worker *workers.Worker) blame.Location {
	return blame.Location{Worker: worker.ID, Host: worker.Host}
}

// blameFailure takes note of a failed attempt that the worker or its host may have caused.
func (l *Ledger) blameFailure(batch *batch, worker *workers.Worker, e attemptError) {
	stage := batch.stage
	row := verdict.PolicyByClass[e.class]
	if isOfSharedDisk(e.failure) {
		return
	}
	l.blaming[stage.job.ID] = true
	l.addIneligibility(batch, worker, e)
	// The next attempt gets more memory, which usually helps.
	getsMemory := e.class == model.ClassKilledMemory && batch.slots != allSlots
	if row.HostBlameReason == "" || getsMemory {
		return
	}
	if e.class == model.ClassKilledMemory && batch.kind == model.KindProcess {
		batch.exceededMemoryBytes = max(batch.exceededMemoryBytes, l.wholeWorkerMemory(batch, worker))
	}
	l.tellPool(stage.job, worker, row.HostBlameReason)
	if model.IsWorkerSpecificFailure(e.class) {
		return
	}
	// A full disk says nothing about the input, so it neither reproduces another failure nor is reproduced by one.
	diskFull := e.class == model.ClassDiskFull
	if diskFull && batch.lastFailure != nil && !batch.onlyLackedRoom {
		return
	}
	if !diskFull && batch.onlyLackedRoom {
		batch.lastFailure = nil
	}
	batch.onlyLackedRoom = diskFull
	batch.lastFailure = l.blameHost(stage, worker, batch.lastFailure)
}

// blameHost records a failure with blame.HostTracker.Failed. If that excludes the host, it recalls the leases that are
// queued there and now belong elsewhere.
func (l *Ledger) blameHost(stage *stage, worker *workers.Worker, earlier *blame.BatchFailures) *blame.BatchFailures {
	wasExcluded := stage.blame.IsHostExcluded(worker.Host)
	failure := stage.blame.RecordFailure(l.now, placeOf(worker), earlier)
	if wasExcluded || !stage.blame.IsHostExcluded(worker.Host) {
		return failure
	}
	for _, lease := range stage.activeLeases() {
		isQueuedThere := lease.worker.Host == worker.Host && lease.worker.IsAttached && l.mayRecall(lease)
		if isQueuedThere && l.avoids(lease.batch, lease.worker).Kind != placement.OK {
			l.recallLease(lease, "another host is tried first")
		}
	}
	return failure
}

// blameSuccess takes note of a finished batch. The lease is nil if it has ended.
func (l *Ledger) blameSuccess(stage *stage, lease *lease, worker *workers.Worker, o *workpb.Outcome) {
	skipped := o.Counters.GetRecordsSkipped()
	if worker.Host != "" && slices.ContainsFunc(o.Failure.GetBadRecords(), (*pb.BadRecord).GetFailedInvocation) {
		o.Failure = l.onHost(o.Failure, worker)
		// A batch that has skipped all its invocations is no success.
		if skipped >= o.Counters.GetRecordsIn() {
			l.blaming[stage.job.ID] = true
			if lease != nil {
				l.blameHost(stage, worker, lease.batch.lastFailure)
			}
			return
		}
	}
	// A batch whose outputs all exist has started no program.
	if stage.plan.GetInvocations() != nil && stage.calls() != nil && o.Counters.GetRecordsIn() == 0 {
		return
	}
	l.acquitPool(stage, worker)
	if wasFailing := stage.blame.RecordSuccess(placeOf(worker)); wasFailing {
		stage.job.untellPool(worker.Host)
	}
}

// ExcludedFrom returns the running jobs that have excluded a host from one of their stages, in the order of their IDs.
// It omits a stage that no other host can run, because the exclusion has no effect there.
func (l *Ledger) ExcludedFrom(host string) (jobs []model.JobID) {
	excludes := func(stage *stage) bool {
		return stage.blame.IsHostExcluded(host) && l.hasOtherHost(&batch{stage: stage, kind: stage.kind()}, host)
	}
	for id := range l.blaming {
		if slices.ContainsFunc(l.jobs[id].openStages, excludes) {
			jobs = append(jobs, id)
		}
	}
	slices.Sort(jobs)
	return jobs
}

// rankOf returns the reasons for a batch to avoid a worker.
func (l *Ledger) rankOf(batch *batch, worker *workers.Worker) (rank blame.Penalty) {
	if worker.IsDiskFull {
		rank = blame.DiskFull
	}
	// The search for a bad record is new work until it fails itself. If it counted as a retry, saving a dead letter could
	// wait for hours behind the items of another host.
	failure := batch.lastFailure
	if model.IsBadRecordSearch(batch.kind) && batch.spent == 0 {
		failure = nil
	}
	return rank | batch.stage.blame.Penalty(l.now, placeOf(worker), failure)
}

// avoids returns why a batch waits for a worker with more memory or a better rank than this one, or placement.OK.
func (l *Ledger) avoids(batch *batch, worker *workers.Worker) placement.Reason {
	needsLarger := l.awaitsLargerWorker(batch)
	if needsLarger && !l.isClearlyLarger(batch, worker) {
		return placement.Reason{Kind: placement.AwaitsLargerWorker}
	}
	own := l.rankOf(batch, worker)
	if own == 0 {
		return placement.Reason{}
	}
	isBetter := func(other *workers.Worker) bool {
		// Memory comes before rank. Otherwise a small and a large worker could each leave the batch to the other.
		if needsLarger && !l.isClearlyLarger(batch, other) {
			return false
		}
		// A full disk is avoided however busy the other workers are.
		if worker.IsDiskFull && !other.IsDiskFull {
			return true
		}
		return l.rankOf(batch, other) < own && l.isWorthWaitingFor(batch, other)
	}
	isOfHost := own&(blame.FailedOnSameHost|blame.ExcludedHost) != 0
	waits := l.hasWorker(batch, isBetter) || isOfHost && l.awaitsPool(batch, worker.Host)
	switch {
	case !waits:
		return placement.Reason{}
	case own >= blame.DiskFull:
		return placement.Reason{Kind: placement.WorkerDiskFull}
	case own >= blame.ExcludedHost:
		return placement.Reason{Kind: placement.HostExcluded, Detail: worker.Host}
	case own&blame.FailedOnSameWorker != 0 || worker.Host == "":
		return placement.Reason{Kind: placement.AlreadyFailedBatch}
	}
	return placement.Reason{Kind: placement.HostAvoided, Detail: worker.Host}
}

// isWorthWaitingFor reports whether a worker has room for a batch, or can be expected to have room later.
func (l *Ledger) isWorthWaitingFor(batch *batch, worker *workers.Worker) bool {
	if l.lacksTime(batch, worker).Kind != placement.OK {
		return false
	}
	runsStage := func(lease *lease) bool { return lease.batch.stage == batch.stage && !lease.waits() }
	isWorking := slices.ContainsFunc(l.loads[worker].leases, runsStage)
	// A host with a stale mount is always idle. If it received the last attempt too, it would fail every job on a busy
	// cluster. That attempt therefore also waits behind other jobs, though not behind streams, which never end.
	if batch.lastErr.class == model.ClassUnavailable && batch.spent+1 >= l.allowanceOf(batch).attempts {
		isWorking = slices.ContainsFunc(l.loads[worker].leases, func(lease *lease) bool { return !lease.batch.stage.endless() })
	}
	if batch.stage.blame.ShouldWaitForBusyHost(l.now, worker.Host, isWorking, batch.lastFailure) {
		return true
	}
	return worker.FreeSlots() > 0 && l.whyNotNow(batch, worker).Kind == placement.OK
}

// hasWorker reports whether a worker that passes a test could run the batch once it has a free slot. A host of
// `run --ssh` that is still starting counts too.
func (l *Ledger) hasWorker(batch *batch, test func(*workers.Worker) bool) bool {
	stage := batch.stage
	fits := func(worker *workers.Worker) bool {
		if l.isStartingHost(worker) {
			return !stage.group.plans
		}
		isFit := worker.IsReady() && test(worker) && l.whyIneligible(batch, worker).Kind == placement.OK
		if isFit {
			stage.lastFit = worker
		}
		return isFit
	}
	return stage.lastFit != nil && fits(stage.lastFit) || l.fleet.AnyWorker(fits)
}

// isStartingHost reports whether a worker belongs to a host of `run --ssh`, and has never attached.
func (l *Ledger) isStartingHost(worker *workers.Worker) bool {
	return l.cfg.Planner != "" && worker.State() == pb.WorkerState_WORKER_STATE_UNATTACHED
}

// awaitsPool reports whether a batch waits for a pool to bring another host than this one.
func (l *Ledger) awaitsPool(batch *batch, host string) bool {
	return batch.stage.blame.MayWaitForPool(l.now, batch.lastFailure) && slices.ContainsFunc(l.pools, func(p *pool) bool {
		return l.mayBringOther(p, host) && l.canFinish(batch, l.newWorker(p, batch.stage)).Kind == placement.OK
	})
}

// hasOtherHost reports whether a batch can go to another host than this one. An excluded host qualifies only if
// this host is excluded too. Otherwise four bad items on the only healthy host would leave a broken host free to fail
// the rest of the queue.
func (l *Ledger) hasOtherHost(batch *batch, host string) bool {
	if host == "" {
		return false
	}
	isElsewhere := func(worker *workers.Worker) bool {
		isWorse := batch.stage.blame.IsHostExcluded(worker.Host) && !batch.stage.blame.IsHostExcluded(host)
		return worker.Host != host && !worker.IsDiskFull && !isWorse
	}
	return l.hasWorker(batch, isElsewhere) || l.awaitsPool(batch, host)
}

// awaitsOtherHost reports whether only one host has seen a batch fail, and another one can try it.
func (l *Ledger) awaitsOtherHost(batch *batch) bool {
	at, isOnly := batch.lastFailure.SoleFailureLocation()
	return isOnly && l.hasOtherHost(batch, at.Host)
}

// mayGetExtraAttempt reports whether the batch may still get the one attempt beyond its retries.
func (b *batch) mayGetExtraAttempt() bool {
	return b.kind == model.KindProcess && !b.stage.endless() && !b.runsOnce() && !b.triedElsewhere
}

// mayTryElsewhere reports whether an item of the batch that fails on this worker gets an extra attempt on another host.
func (l *Ledger) mayTryElsewhere(batch *batch, worker *workers.Worker) bool {
	at, isOnly := batch.lastFailure.SoleFailureLocation()
	failedOnlyHere := batch.lastFailure == nil || batch.onlyLackedRoom || isOnly && at.Host == worker.Host
	return batch.mayGetExtraAttempt() && failedOnlyHere && l.hasOtherHost(batch, worker.Host)
}

// tryElsewhere gives a failed invocation or call its extra attempt, which counts against no limit.
func (l *Ledger) tryElsewhere(batch *batch, worker *workers.Worker, e attemptError) {
	batch.triedElsewhere = true
	l.logFailure(batch, &facts.RangeFailed{
		Fence: e.fence.Proto(), Class: model.ClassRetryable, Detail: e.failure,
		Call: batch.lastCall, Host: worker.Host, CallRetries: e.callRetries,
	})
	l.makeReady(batch)
}
