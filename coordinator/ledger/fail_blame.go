package ledger

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/blame"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/verdict"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A failure belongs to the item, the host or the job, and only a second host can tell which:
//
//   - If the batch succeeds on another host, the failure was the first host's. After four such failures in a row, that
//     host is barred from the job.
//   - If it fails there too, the failure is the item's. If all items fail, it is the job's: see fail_breaker.go.
//   - If a worker lacks a file, a program or room, that stays the worker's own, and costs no attempt: see fail_lacks.go.
//   - A lost machine counts against neither its batches nor its host: see fail_lost.go.
//
// So each worker has a standing for each batch, and a batch goes only to the workers with the best standing.
//
// Invariants:
//
//   - Blame never stops a job, because some worker always has the best standing. So the last host is never barred. Only
//     the wait for a pool's next host can leave all workers idle, for at most otherHostWait. blame.txt, blame-pool.txt.
//   - All blame belongs to one job, and ends with it. Only a worker's own check affects all jobs. blame.txt.
//   - A failed run gets at most one try beyond its retries from each leader, and none with --retries 0. blame-runs.txt.
//   - Blame is in the leader's memory, and decides only where a batch runs. No result depends on it.
//
// A standing can improve with time, or because a better worker has left. That needs no timer, because each heartbeat
// offers work to its worker.

// moment returns what package blame must know of a stage.
func (l *Ledger) moment(stage *stage) blame.Moment {
	return blame.Moment{Now: l.now, Running: stage.leases > 0}
}

func placeOf(worker *workers.Worker) blame.Place {
	return blame.Place{Worker: worker.Worker, Host: worker.Host}
}

// blameFailure takes note of a failed attempt that the worker or its host may have caused.
func (l *Ledger) blameFailure(batch *batch, worker *workers.Worker, e attemptError) {
	stage := batch.stage
	row := verdict.Policies[e.class]
	if isOfSharedDisk(e.failure) {
		return
	}
	l.blaming[stage.job.ID] = true
	l.addLack(batch, worker, e)
	// The next attempt gets more memory, which usually helps.
	getsMemory := e.class == plan.ClassKilledMemory && batch.slots != allSlots
	if row.OfHost == "" || getsMemory {
		return
	}
	l.tellPool(stage.job, worker, row.OfHost)
	if plan.OfWorker(e.class) {
		return
	}
	wasFull := e.diskFull || e.class == plan.ClassNoRoom
	last, rests := stage.blame.Failed(l.moment(stage), placeOf(worker), batch.lastFailure, batch.to-batch.from, wasFull)
	batch.lastFailure = last
	if rests {
		l.recallFrom(stage.job, worker.Host)
	}
}

// recallFrom asks a resting host for the queued leases back that now belong elsewhere.
func (l *Ledger) recallFrom(job *job, host string) {
	for _, lease := range l.leasesOf(job) {
		isQueuedThere := lease.worker.Host == host && lease.worker.Attached && l.mayRecall(lease)
		if isQueuedThere && l.avoids(lease.batch, lease.worker).Kind != why.Nothing {
			l.recallLease(lease, "another host is tried first")
		}
	}
}

// blameSuccess takes note of a finished batch. The lease is nil if it has ended.
func (l *Ledger) blameSuccess(stage *stage, lease *lease, worker *workers.Worker, o *workpb.Outcome) {
	skipped := o.Counters.GetRecordsSkipped()
	if worker.Host != "" && slices.ContainsFunc(o.Failure.GetBadRecords(), (*pb.BadRecord).GetFailedRun) {
		o.Failure = l.onHost(o.Failure, worker)
		// A batch that has skipped all its runs is no success.
		if skipped >= o.Counters.GetRecordsIn() {
			l.blaming[stage.job.ID] = true
			if stage.blame.Suspect(l.moment(stage), worker.Host) {
				l.recallFrom(stage.job, worker.Host)
			}
			return
		}
	}
	// A batch whose outputs all exist has started no program.
	if stage.plan.GetRuns() != nil && stage.calls() != nil && o.Counters.GetRecordsIn() == 0 {
		return
	}
	l.acquitPool(stage, worker)
	var last *blame.Failure
	if lease != nil {
		last = lease.batch.lastFailure
	}
	hadFailed, rests := stage.blame.Succeeded(l.now, placeOf(worker), last, plan.Position(o.Range.To-o.Range.From))
	if hadFailed {
		stage.job.untellPool(worker.Host)
	}
	if rests != "" {
		l.recallFrom(stage.job, rests)
	}
}

// BarredFrom returns the running jobs from which a host is barred, in the order of their IDs.
func (l *Ledger) BarredFrom(host string) (jobs []plan.JobID) {
	for id := range l.blaming {
		if l.jobs[id].blame.Bars(host) {
			jobs = append(jobs, id)
		}
	}
	slices.Sort(jobs)
	return jobs
}

// standingOf returns the reasons to prefer other workers for a batch.
func (l *Ledger) standingOf(batch *batch, worker *workers.Worker) (s blame.Standing) {
	stage := batch.stage
	if worker.DiskFull {
		s |= blame.DiskFull
	}
	// The search for a bad record runs none of the user's code.
	if !l.blaming[stage.job.ID] || plan.SearchesBadRecord(batch.kind) {
		return s
	}
	isLastTry := batch.lastCall || batch.triedElsewhere || batch.lastFailure != nil && batch.spent+1 >= l.allowanceOf(batch).attempts
	return s | stage.blame.Standing(l.moment(stage), placeOf(worker), batch.lastFailure, isLastTry || batch.isolated)
}

// avoids returns why a batch waits for a worker with a better standing than this one, or why.Nothing.
func (l *Ledger) avoids(batch *batch, worker *workers.Worker) why.Reason {
	own := l.standingOf(batch, worker)
	if own == 0 {
		return why.Reason{}
	}
	isBetter := func(other *workers.Worker) bool { return l.standingOf(batch, other) < own }
	isOfHost := own&(blame.OnHold|blame.SameHost|blame.Barred) != 0
	waits := l.hasWorker(batch, isBetter) || isOfHost && l.awaitsPool(batch, worker.Host)
	switch {
	case !waits:
		return why.Reason{}
	case own >= blame.DiskFull:
		return why.Reason{Kind: why.Full}
	case own >= blame.Barred:
		return why.Reason{Kind: why.Barred, Name: worker.Host}
	case own&blame.SameWorker != 0 || worker.Host == "":
		return why.Reason{Kind: why.Failed}
	}
	return why.Reason{Kind: why.Avoided, Name: worker.Host}
}

// hasWorker reports whether a worker that passes a test could run the batch once it has a free slot. A host of
// `run --ssh` that is still starting counts too.
func (l *Ledger) hasWorker(batch *batch, test func(*workers.Worker) bool) bool {
	stage := batch.stage
	fits := func(worker *workers.Worker) bool {
		if l.isStartingHost(worker) {
			return !stage.group.plans
		}
		isFit := worker.Ready() && test(worker) && l.whyUnable(batch, worker).Kind == why.Nothing
		if isFit {
			stage.lastFit = worker
		}
		return isFit
	}
	return stage.lastFit != nil && fits(stage.lastFit) || l.fleet.Some(fits)
}

// isStartingHost reports whether a worker belongs to a host of `run --ssh`, and has never attached.
func (l *Ledger) isStartingHost(worker *workers.Worker) bool {
	return l.cfg.Planner != "" && worker.State() == pb.WorkerState_WORKER_STATE_UNATTACHED
}

// awaitsPool reports whether a batch waits for a pool to bring another host than this one.
func (l *Ledger) awaitsPool(batch *batch, host string) bool {
	return batch.stage.blame.IsWorthReplacing(host, l.now) && slices.ContainsFunc(l.pools, func(p *pool) bool {
		return l.mayBringOther(p, host) && l.canFinish(batch, l.newWorker(p, batch.stage)).Kind == why.Nothing
	})
}

// hasOtherHost reports whether a batch can go to another host than this one, which may be nil.
func (l *Ledger) hasOtherHost(batch *batch, host string) bool {
	if host == "" {
		return false
	}
	isElsewhere := func(worker *workers.Worker) bool {
		return worker.Host != host && l.standingOf(batch, worker) < blame.Barred
	}
	return l.hasWorker(batch, isElsewhere) || l.awaitsPool(batch, host)
}

// awaitsOtherHost reports whether only one host has seen a batch fail, and another one can try it.
func (l *Ledger) awaitsOtherHost(batch *batch) bool {
	at, isOnly := batch.lastFailure.Only()
	return isOnly && l.hasOtherHost(batch, at.Host)
}

// hasExtraTry reports whether the batch is made of runs, and may still get a try beyond its retries.
func (batch *batch) hasExtraTry() bool {
	isRun := batch.kind == plan.KindProcess && batch.stage.plan.GetRuns() != nil && !batch.stage.endless()
	return isRun && !batch.runsOnce() && !batch.triedElsewhere
}

// mayTryElsewhere reports whether a run of the batch that fails on this worker gets one more try on another host.
func (l *Ledger) mayTryElsewhere(batch *batch, worker *workers.Worker) bool {
	return batch.hasExtraTry() && batch.stage.blame.IsInDoubt(worker.Host, batch.lastFailure) && l.hasOtherHost(batch, worker.Host)
}
