package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file handles the routine messages of an attached worker. A heartbeat shows that the worker is alive, and reports
// the progress of its leases. Credit is flow control: it says how many more leases the worker will accept.

// handleHeartbeat records the state of a worker and of its leases, and then enforces the leases' time limits.
func (l *Ledger) handleHeartbeat(e HeartbeatReceived) {
	worker := l.fleet.GetIfSessionIsCurrent(e.Worker, e.Session)
	if worker == nil {
		return
	}

	l.deadWorkers.remove(worker.ID) // it was only suspended
	wasReady := worker.IsReady()
	l.fleet.RecordHeartbeat(worker, l.now)
	if worker.IsReady() != wasReady {
		l.notifyWorkerChanged(worker)
	}
	worker.UsedCores = e.UsedCores
	worker.UsedMemoryBytes = e.UsedMemoryBytes
	l.fleet.SetRefusesShuffleCopies(worker, e.RefusesShuffleCopies)
	if worker.IsDiskFull != e.DiskFull {
		worker.IsDiskFull = e.DiskFull
		l.notifyWorkerChanged(worker)
	}
	l.emit(AcknowledgeHeartbeat{Worker: e.Worker, Session: e.Session, Sequence: e.Sequence})

	for _, progress := range e.Progress {
		if lease := l.leasesByFence[model.FenceFromProto(progress.Fence)]; lease != nil && lease.worker == worker {
			l.applyProgressReport(lease, progress)
		}
	}

	l.endTimedOutLeases(worker)
	l.preemptLongIsolatedLease(worker)
	l.evictStreamsForIsolation(worker)
	l.markWorkerForLeaseOffer(worker)
}

// applyProgressReport passes a lease's progress to each part of the ledger that depends on it.
func (l *Ledger) applyProgressReport(lease *lease, progress *workpb.Progress) {
	l.updateRunningPrograms(lease, progress.Programs)
	// Ignore an executor's progress, because the driver reports the progress of the whole stream.
	if lease.isStreamExecutor() {
		lease.isStartConfirmed = true
		return
	}

	stage := lease.batch.stage
	l.reclaimReturnedRecords(lease, progress.ReturnedFrom)
	l.recordNetworkWait(lease, progress.NetworkWait, lease.runningTime(l.now))
	l.recordStreamStatus(stage, progress.Stream, progress.StreamBatches)
	l.recordPlanningNotes(stage, progress.Stream)
	l.recordJobWaitReason(stage.job)
	l.recordAvailableParallelism(stage) // workers may come and go during a long batch

	l.updateProgressDisplay(lease, progress) // compares with the previous report, which the next call replaces
	l.recordLeaseProgress(lease, progress)
	l.recordProgressInHistory(lease, progress)
}

// recordLeaseProgress stores a lease's report and its time, if the lease has just started or has advanced.
func (l *Ledger) recordLeaseProgress(lease *lease, p *workpb.Progress) {
	// Update the status only when it changes within a lease. A new lease has no status at first, and must not
	// erase the previous status.
	if stage := lease.batch.stage; stage.role == roleStream && p.Status != lease.lastProgress.GetStatus() {
		stage.streamStatusText = p.Status
		l.notifyJobChanged(stage.job.ID)
	}

	if !lease.isStartConfirmed || !isSameProgress(p, lease.lastProgress) {
		lease.isStartConfirmed = true
		lease.lastProgress = p
		lease.lastProgressAt = l.now
		lease.ageAtLastProgress = lease.ageExcludingNetworkWait(l.now)
		l.seedSpeedFromProgress(lease)
	}
}

func isSameProgress(a, b *workpb.Progress) bool {
	return a.GetRecords() == b.GetRecords() && a.GetBytes() == b.GetBytes() && a.GetStatus() == b.GetStatus()
}

// handleCreditGranted lets a worker receive more leases. A refund is not a message from the worker, so it is no sign of
// life.
func (l *Ledger) handleCreditGranted(e CreditGranted) {
	worker := l.fleet.GetIfSessionIsCurrent(e.Worker, e.Session)
	if worker == nil {
		return
	}
	if e.IsRefund {
		e.MaxPrefetchDuration = worker.MaxPrefetchDuration
	} else {
		l.fleet.RecordMessage(worker, l.now)
	}
	l.fleet.AddLeaseCredit(worker, e.Leases, e.MaxPrefetchDuration)
	l.markWorkerForLeaseOffer(worker)
}
