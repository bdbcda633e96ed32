package ledger

import (
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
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

const (
	// barAfter is the number of failures in a row that bar a host, if they have succeeded elsewhere. Before its first
	// success, as many failures of any kind put a host on hold.
	barAfter = 4
	// A host that is on hold or barred rests, and then gets new batches as a probe, because the cause may have been an
	// outage. Each failed probe doubles the rest, within these bounds. A success ends the hold or the bar.
	shortestRest, longestRest = 5 * time.Second, time.Hour
	// otherHostWait is how long a stage waits for a pool's next host, or for any other host while it isn't hopeful.
	otherHostWait = 5 * time.Minute
)

// standing is a set of reasons to prefer other workers. Each outweighs all earlier ones together, and 0 is best.
type standing uint8

const (
	onlyFailed standing = 1 << iota // the batch has failed before, and the host has only had failures
	onHold                          // the host or worker has only had failures, which await other hosts
	sameWorker                      // the batch has just failed on this worker
	sameHost                        // the batch has just failed on this host
	barred                          // the host is barred from the job
	diskFull                        // the worker's own check fails
)

// blame holds a stage's successes and failures by host. Each stage has its own, because a host that can run one stage
// may lack the program of the next.
type blame struct {
	hosts       map[string]*hostRecord
	firstFailed *hostRecord // the host of the stage's first failure, or nil
	hasGoodHost bool        // a batch has succeeded
	lostAt      plan.Time   // when a batch last lost its worker
	// missing counts the batches whose input a worker has lacked since its last success.
	missing map[plan.WorkerID]int
	// lastFit is the worker that hasWorker has found last. Asking it first usually saves a search of the fleet.
	lastFit *workers.Worker
}

// hostRecord has a host's successes and failures in one stage.
type hostRecord struct {
	name     string
	proven   bool // a batch has succeeded here, since the host was last barred or full
	failed   bool
	failures int // the failures since the last success that no other host has shown
	strikes  int // those of them that have succeeded elsewhere
	// waitsSince is the start of otherHostWait.
	waitsSince plan.Time
	// rest is the length of the host's latest rest, which ends at restsUntil.
	rest       time.Duration
	restsUntil plan.Time
}

// lastFailure says where a batch has failed last. The parts of a split batch share it.
type lastFailure struct {
	worker     plan.WorkerID
	host       *hostRecord // nil if the worker names no host
	at         plan.Time
	wasProven  bool          // the host's state at that time
	waitsSince plan.Time     // likewise
	onOneHost  bool          // no other host has seen the batch fail
	left       plan.Position // the positions that have not yet succeeded elsewhere
}

// isHopeful reports whether a batch of the stage has succeeded or is running. Otherwise the job itself may be at fault.
func (stage *stage) isHopeful() bool { return stage.hasGoodHost || stage.leases > 0 }

// waitEnds returns the end of a wait for another host that has begun at the given time. A lost worker renews the wait,
// because it may have been that host.
func (stage *stage) waitEnds(since plan.Time) plan.Time {
	return max(since, stage.lostAt).Add(otherHostWait)
}

// hostOf returns the stage's record of a worker's host. It returns nil if the worker names no host.
func (stage *stage) hostOf(worker *workers.Worker) *hostRecord {
	if worker.Host == "" {
		return nil
	}
	if stage.hosts == nil {
		stage.hosts = map[string]*hostRecord{}
	}
	if stage.hosts[worker.Host] == nil {
		stage.hosts[worker.Host] = &hostRecord{name: worker.Host}
	}
	return stage.hosts[worker.Host]
}

// blameFailure takes note of a failed attempt that the worker or its host may have caused.
func (l *Ledger) blameFailure(batch *batch, worker *workers.Worker, e attemptError) {
	stage := batch.stage
	row := failures[e.class]
	if isOfSharedDisk(e.failure) {
		return
	}
	l.blaming[stage.job.ID] = true
	l.addLack(batch, worker, e)
	// The next attempt gets more memory, which usually helps.
	getsMemory := e.class == plan.ClassKilledMemory && batch.slots != allSlots
	if row.ofHost == "" || getsMemory {
		return
	}
	l.tellPool(stage.job, worker, row.ofHost)
	if plan.OfWorker(e.class) {
		return
	}
	host := stage.hostOf(worker)
	before := batch.lastFailure
	if before != nil && before.host == host {
		before.worker = worker.Worker
		before.at = l.now
	} else {
		before.acquit()
		batch.lastFailure = &lastFailure{
			worker: worker.Worker, host: host, at: l.now, onOneHost: before == nil, left: batch.to - batch.from,
		}
	}
	if host == nil {
		return
	}
	if e.diskFull || e.class == plan.ClassNoRoom {
		host.proven = false
	}
	if before == nil {
		l.suspectHost(stage, host)
	}
	batch.lastFailure.wasProven = host.proven
	batch.lastFailure.waitsSince = host.waitsSince
}

// acquit takes a failure back from its host, because another host has seen the batch fail too. The receiver may be nil.
func (f *lastFailure) acquit() {
	if f != nil && f.onOneHost && f.host != nil {
		f.host.failures = max(f.host.failures-1, 0)
		f.onOneHost = false
	}
}

// suspectHost counts a failure that only this host has seen.
func (l *Ledger) suspectHost(stage *stage, host *hostRecord) {
	if !host.failed || stage.isHopeful() {
		host.waitsSince = l.now
	}
	if stage.firstFailed == nil {
		stage.firstFailed = host
	}
	host.failed = true
	host.failures++
	if host.failures >= stage.holdAfter() && !host.proven {
		l.rest(stage.job, host)
	}
}

// holdAfter returns the number of failures that put a host on hold.
func (stage *stage) holdAfter() int {
	if stage.runsOnce() {
		return 1
	}
	return barAfter
}

// strike counts a failure that was the host's fault.
func (l *Ledger) strike(job *job, host *hostRecord) {
	host.strikes++
	if host.strikes == barAfter {
		host.proven = false
		job.barred[host.name] = host
		l.rest(job, host)
	}
}

// rest starts a host's next rest, unless it is resting. It asks for the queued leases back that now belong elsewhere.
func (l *Ledger) rest(job *job, host *hostRecord) {
	if l.now < host.restsUntil {
		return
	}
	host.rest = min(max(2*host.rest, shortestRest), longestRest)
	host.restsUntil = l.now.Add(host.rest)
	for _, lease := range l.leasesOf(job) {
		isQueuedThere := lease.worker.Host == host.name && lease.worker.Attached && l.mayRecall(lease)
		if isQueuedThere && l.avoids(lease.batch, lease.worker).Kind != why.Nothing {
			l.recallLease(lease, "another host is tried first")
		}
	}
}

// blameSuccess takes note of a finished batch. The lease is nil if it has ended.
func (l *Ledger) blameSuccess(stage *stage, lease *lease, worker *workers.Worker, o *workpb.Outcome) {
	host := stage.hostOf(worker)
	skipped := o.Counters.GetRecordsSkipped()
	if host != nil && slices.ContainsFunc(o.Failure.GetBadRecords(), (*pb.BadRecord).GetFailedRun) {
		o.Failure = l.onHost(o.Failure, worker)
		// A batch that has skipped all its runs is no success.
		if skipped >= o.Counters.GetRecordsIn() {
			l.blaming[stage.job.ID] = true
			l.suspectHost(stage, host)
			return
		}
	}
	// A batch whose outputs all exist has started no program.
	if stage.plan.GetRuns() != nil && stage.calls() != nil && o.Counters.GetRecordsIn() == 0 {
		return
	}
	stage.hasGoodHost = true
	delete(stage.missing, worker.Worker)
	l.acquitPool(stage, worker)
	if host == nil {
		return
	}
	if host.failed {
		stage.job.untellPool(host.name)
	}
	delete(stage.job.barred, host.name)
	*host = hostRecord{name: host.name, proven: true}
	if lease == nil {
		return
	}
	// Half of a split batch proves nothing, because the other half may have the bad record.
	if f := lease.batch.lastFailure; f != nil && f.host != nil && f.host != host {
		f.left -= plan.Position(o.Range.To - o.Range.From)
		if f.left == 0 {
			l.strike(stage.job, f.host)
		}
	}
}

// BarredFrom returns the running jobs from which a host is barred, in the order of their IDs.
func (l *Ledger) BarredFrom(host string) (jobs []plan.JobID) {
	for id := range l.blaming {
		if l.jobs[id].barred[host] != nil {
			jobs = append(jobs, id)
		}
	}
	slices.Sort(jobs)
	return jobs
}

// standingOf returns the reasons to prefer other workers for a batch.
func (l *Ledger) standingOf(batch *batch, worker *workers.Worker) (s standing) {
	stage := batch.stage
	if worker.DiskFull {
		s |= diskFull
	}
	// The search for a bad record runs none of the user's code.
	if !l.blaming[stage.job.ID] || plan.SearchesBadRecord(batch.kind) {
		return s
	}
	if bar := stage.job.barred[worker.Host]; bar != nil && l.now < bar.restsUntil {
		s |= barred
	}
	if stage.missing[worker.Worker] >= barAfter {
		s |= onHold
	}
	host := stage.hosts[worker.Host]
	hasOnlyFailed := host != nil && host.failed && !host.proven
	if hasOnlyFailed && l.isOnHold(stage, host) {
		s |= onHold
	}
	f := batch.lastFailure
	if f == nil {
		return s
	}
	if f.worker == worker.Worker && l.now < f.at.Add(l.cfg.Fleet.Lease) {
		s |= sameWorker
	}
	if f.host == nil || l.now >= l.awaitsHostUntil(batch) {
		return s
	}
	if f.host == host {
		s |= sameHost
	}
	// If nothing succeeds or runs, any second host will do, so that a bad job fails soon.
	if isChoosy := stage.isHopeful() || l.now < f.at.Add(shortestRest); isChoosy && hasOnlyFailed {
		s |= onlyFailed
	}
	return s
}

// isOnHold reports whether a host without a success gets no new batches for now.
func (l *Ledger) isOnHold(stage *stage, host *hostRecord) bool {
	// A probe could cost an item its only start.
	if stage.runsOnce() {
		return stage.hasGoodHost || l.now < stage.waitEnds(host.waitsSince)
	}
	return host.failures >= barAfter && l.now < host.restsUntil
}

// awaitsHostUntil returns until when a failed batch waits for a slot on another host.
func (l *Ledger) awaitsHostUntil(batch *batch) plan.Time {
	f := batch.lastFailure
	isLastTry := batch.lastCall || batch.triedElsewhere || batch.spent+1 >= l.allowanceOf(batch).attempts
	switch {
	case f.wasProven:
		return f.at.Add(l.cfg.Fleet.Lease)
	case !f.onOneHost, !isLastTry && !batch.isolated:
		return f.at.Add(stallAfter)
	case batch.stage.isHopeful():
		return f.at.Add(l.cfg.WaitForWorker)
	}
	return max(batch.stage.waitEnds(f.waitsSince), f.at.Add(shortestRest))
}

// avoids returns why a batch waits for a worker with a better standing than this one, or why.Nothing.
func (l *Ledger) avoids(batch *batch, worker *workers.Worker) why.Reason {
	own := l.standingOf(batch, worker)
	if own == 0 {
		return why.Reason{}
	}
	isBetter := func(other *workers.Worker) bool { return l.standingOf(batch, other) < own }
	isOfHost := own&(onHold|sameHost|barred) != 0
	waits := l.hasWorker(batch, isBetter) || isOfHost && l.awaitsPool(batch, batch.stage.hosts[worker.Host])
	switch {
	case !waits:
		return why.Reason{}
	case own >= diskFull:
		return why.Reason{Kind: why.Full}
	case own >= barred:
		return why.Reason{Kind: why.Barred, Name: worker.Host}
	case own&sameWorker != 0 || worker.Host == "":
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

// awaitsPool reports whether a batch waits for a pool to bring another host than this one, which may be nil. Until a
// batch has succeeded, only the first failing host is replaced, so that a bad job doesn't start machine after machine.
func (l *Ledger) awaitsPool(batch *batch, host *hostRecord) bool {
	stage := batch.stage
	if host == nil || host.proven {
		return false
	}
	hasWaitedEnough := host.failed && l.now >= stage.waitEnds(host.waitsSince)
	isFirst := stage.firstFailed == nil || stage.firstFailed == host
	if hasWaitedEnough || !isFirst && !stage.hasGoodHost {
		return false
	}
	return slices.ContainsFunc(l.pools, func(p *pool) bool {
		return l.mayBringOther(p, host.name) && l.canFinish(batch, l.newWorker(p, stage)).Kind == why.Nothing
	})
}

// hasOtherHost reports whether a batch can go to another host than this one, which may be nil.
func (l *Ledger) hasOtherHost(batch *batch, host *hostRecord) bool {
	if host == nil {
		return false
	}
	isElsewhere := func(worker *workers.Worker) bool {
		return worker.Host != host.name && l.standingOf(batch, worker) < barred
	}
	return l.hasWorker(batch, isElsewhere) || l.awaitsPool(batch, host)
}

// awaitsOtherHost reports whether only one host has seen a batch fail, and another one can try it.
func (l *Ledger) awaitsOtherHost(batch *batch) bool {
	f := batch.lastFailure
	return f != nil && f.onOneHost && l.hasOtherHost(batch, f.host)
}

// hasExtraTry reports whether the batch is made of runs, and may still get a try beyond its retries.
func (batch *batch) hasExtraTry() bool {
	isRun := batch.kind == plan.KindProcess && batch.stage.plan.GetRuns() != nil && !batch.stage.endless()
	return isRun && !batch.runsOnce() && !batch.triedElsewhere
}

// mayTryElsewhere reports whether a run of the batch that fails on this worker gets one more try on another host.
func (l *Ledger) mayTryElsewhere(batch *batch, worker *workers.Worker) bool {
	if !batch.hasExtraTry() {
		return false
	}
	host := batch.stage.hostOf(worker)
	f := batch.lastFailure
	failedElsewhere := f != nil && (!f.onOneHost || f.host != host)
	if host == nil || host.proven || failedElsewhere {
		return false
	}
	return l.hasOtherHost(batch, host)
}
