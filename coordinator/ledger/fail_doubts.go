package ledger

import (
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If an error has occurred on only one host, that host may be at fault. This suspicion is called a doubt. The
// ledger keeps the work off that host until a second host has tried it, and a pool starts a worker for this
// purpose. A doubt never adds an attempt: it only chooses where the remaining attempts run. A doubt applies to one
// of these:
//
//   - a batch, from its first failure;
//   - a stage, if the host can't run it, or has failed Config.Alike of its batches and finished none;
//   - a retried job, if its program runs failed on one host and were not repeated elsewhere.

// doubt is the suspicion that a host is the cause of a failure.
type doubt struct {
	host  string
	pool  *pool // the host's pool, or nil
	state doubtState
	// These are the deadlines for finding another host. A batch's last attempt waits for the deadline named until.
	// Any other attempt waits only for the deadline named briefly.
	briefly, until plan.Time
	listed         *badHost // the host's entry in its pool's list of bad hosts, or nil
}

type doubtState uint8

const (
	doubtOpen    doubtState = iota // the work waits for another host
	doubtDropped                   // no other host is available, or the deadline has passed
	doubtRefuted                   // another host has failed too
)

func (d *doubt) isOpen() bool { return d != nil && d.state == doubtOpen }

// endBy makes a doubt end no later than at. The doubt may be nil.
func (d *doubt) endBy(at plan.Time) {
	if d != nil {
		d.until = min(d.until, at)
	}
}

// refute clears the suspicion against the host, because a second host has failed too.
func (d *doubt) refute() {
	d.state = doubtRefuted
	d.unlist()
}

// stageOnHost identifies the attempts of one stage on one host.
type stageOnHost struct {
	stage int
	host  string
}

// hostRecord holds a host's successes and failures in one stage.
type hostRecord struct {
	pool      *pool
	succeeded bool
	// failed counts the batches whose first failure was on this host, since the stage last raised a doubt about
	// it.
	failed int
	// unrepeated is true if a batch has failed permanently on this host, and has not failed on any other host.
	unrepeated bool
}

// intentOf returns a stage's record of successes and failures on a worker's host. It returns nil if the cluster
// has no other host.
func (l *Ledger) recordOf(stage *stage, worker *workers.Worker) *hostRecord {
	p := l.poolOf(worker)
	key := stageOnHost{stage.index, worker.Host}
	job := stage.job
	if job.hosts[key] == nil && !l.isOneOfSeveral(worker) {
		return nil
	}
	if job.hosts[key] == nil {
		job.hosts[key] = &hostRecord{pool: p}
	}
	return job.hosts[key]
}

// doubtHost handles a failure that the worker's host may have caused. It raises a doubt about this host, or
// refutes an earlier doubt about another host.
func (l *Ledger) doubtHost(batch *batch, worker *workers.Worker, class plan.Class) {
	stage := batch.stage
	row := failures[class]
	record := l.recordOf(batch.stage, worker)
	if row.ofHost == "" {
		return
	}
	for _, d := range []*doubt{stage.doubt, stage.job.doubt} {
		if isNoBetter := !stage.hasGoodHost || row.fallback != tryAgain; isNoBetter && d != nil && d.host != worker.Host {
			d.refute()
			l.newWork = true
		}
	}
	switch d := batch.doubt; {
	case d != nil && d.host != worker.Host:
		d.refute()
		return
	case record == nil:
		return
	case d == nil:
		record.failed++
		batch.doubt = l.newDoubt(batch, worker)
		// Don't wait for another host before the next attempt. That attempt gets more memory or runs alone, which
		// usually helps.
		if row.excludes == fromNothing {
			batch.doubt.briefly = l.now
		}
		l.scheduleJob(stage.job, batch.doubt.briefly, func(*job) { l.newWork = true })
	}
	l.list(batch.doubt, row.ofHost)
	if row.excludes == fromStage || row.excludes != fromNothing && l.failsAll(record) {
		l.doubtStage(stage, worker, row.ofHost)
	}
	// Limit the wait for another host, because the disk may have room again much sooner.
	if row.fallback == waitRoom {
		batch.doubt.endBy(l.now.Add(roomWait))
		stage.doubt.endBy(l.now.Add(roomWait))
	}
}

// failsAll reports whether a host has failed many batches of a stage, and finished none.
func (l *Ledger) failsAll(r *hostRecord) bool { return r.failed >= l.cfg.Alike && !r.succeeded }

// doubtStage keeps all batches of a stage off a worker's host. Until a batch succeeds, a stage avoids at most one
// host in this way.
func (l *Ledger) doubtStage(stage *stage, worker *workers.Worker, reason string) {
	if stage.doubt.isOpen() || stage.doubt != nil && !stage.hasGoodHost {
		return
	}
	l.recordOf(stage, worker).failed, stage.doubt = 0, l.newDoubt(&batch{stage: stage, kind: stage.kind()}, worker)
	if stage.hasGoodHost {
		stage.doubt.until = stage.doubt.briefly
	}
	l.list(stage.doubt, reason)
	if stage.doubt.isOpen() {
		l.recallStage(stage, worker)
	}
}

// skippedRuns updates the doubts after a finished batch in which some of the program's runs have failed. It
// reports whether all of the batch's runs failed.
func (l *Ledger) skippedRuns(stage *stage, worker *workers.Worker, o *workpb.Outcome) (all bool) {
	record := l.recordOf(stage, worker)
	failed := o.Counters.GetRecordsSkipped()
	if record == nil || failed == 0 || !slices.ContainsFunc(o.Failure.GetBadRecords(), (*pb.BadRecord).GetFailedRun) {
		return false
	}
	o.Failure = onHost(o.Failure, worker.Host)
	record.unrepeated = true
	if failed < o.Counters.GetRecordsIn() {
		return false
	}
	record.failed += int(failed)
	if l.failsAll(record) {
		l.doubtStage(stage, worker, failures[plan.ClassRetryable].ofHost)
	}
	return true
}

// newDoubt returns a doubt about a worker's host. The doubt is dropped at once if no other host is available.
func (l *Ledger) newDoubt(batch *batch, worker *workers.Worker) *doubt {
	d := &doubt{host: worker.Host, pool: l.poolOf(worker), briefly: l.now.Add(stallAfter), until: l.now.Add(l.cfg.WaitForWorker)}
	l.excluding[batch.stage.job.ID] = true
	l.checkDoubt(d, batch)
	if d.isOpen() && d.pool == nil {
		l.watchDoubts(batch.stage.job)
	}
	return d
}

// recallStage asks a worker to return its queued leases of a stage.
func (l *Ledger) recallStage(stage *stage, worker *workers.Worker) {
	for _, lease := range l.loads[worker].leases {
		if lease.batch.stage == stage && l.mayRecall(lease) && worker.Attached {
			l.recallLease(lease, "another host is tried first")
		}
	}
}

// trustHost updates the doubts after a batch has succeeded on a worker. The argument lease is the batch's lease, or nil if
// the lease has ended.
func (l *Ledger) trustHost(stage *stage, lease *lease, worker *workers.Worker) {
	stage.hasGoodHost = true
	if record := l.recordOf(stage, worker); record != nil {
		record.succeeded = true
	}
	if lease != nil && lease.batch.doubt != nil && lease.batch.doubt.host == worker.Host {
		lease.batch.doubt.unlist()
	}
	switch d := stage.doubt; {
	case !d.isOpen():
	case d.host == worker.Host:
		d.refute()
		l.newWork = true
	// End the doubt soon. The job is making progress, and the suspected host may only have hit bad records.
	default:
		d.endBy(l.now.Add(stallAfter))
	}
}

// checkDoubt drops a doubt if it is pointless for the batch to wait any longer for another host. The doubt may
// be nil.
func (l *Ledger) checkDoubt(d *doubt, batch *batch) {
	if !d.isOpen() {
		return
	}
	if l.now >= d.until || !l.hasOtherHost(batch, d.host) {
		d.state = doubtDropped
		l.newWork = true
	}
}

// hasOtherHost reports whether a batch could run on a host other than the given one, either on an attached worker
// or on a worker that a pool would start. If a pool already has a worker on another host, only the pool's existing
// workers count, because the pool may be unable to start more.
func (l *Ledger) hasOtherHost(batch *batch, host string) bool {
	staysElsewhere := func(name string) bool {
		worker := l.fleet.Get(plan.WorkerID(name))
		return worker != nil && worker.Attached && !worker.Draining && worker.Host != host
	}
	inPool := func(p *pool) bool {
		mayBringOne := p.offersOther(host) && !slices.ContainsFunc(p.workers, staysElsewhere)
		return mayBringOne && l.canFinish(batch, l.newWorker(p, batch.stage)).Kind == why.Nothing
	}
	return slices.ContainsFunc(l.pools, inPool) || l.fleet.Some(func(worker *workers.Worker) bool {
		takesWork := worker.Attached && !worker.Draining && !worker.Cordoned
		runsItElsewhere := takesWork && worker.Host != host && l.canRun(batch, worker).Kind == why.Nothing
		return runsItElsewhere || l.isNewHost(worker)
	})
}

// awaitedDoubt returns the doubt that currently keeps a batch off a host, or nil. Only one doubt applies at a
// time, because two doubts could exclude every host.
func (l *Ledger) awaitedDoubt(batch *batch) *doubt {
	switch stage := batch.stage; {
	// Setting records aside needs no other host, because any host can do it.
	case batch.kind == plan.KindSetAside && !batch.hasUnfitWorker():
	case stage.doubt.isOpen():
		return stage.doubt
	case stage.job.doubt.isOpen():
		return stage.job.doubt
	case batch.doubt.isOpen() && (l.now < batch.doubt.briefly || l.isLastChance(batch)):
		return batch.doubt
	}
	return nil
}

// isLastChance reports whether one more failure of the batch would be final, so that its job or its program run
// fails.
func (l *Ledger) isLastChance(batch *batch) bool {
	stage := batch.stage
	switch record := stage.job.hosts[stageOnHost{stage.index, batch.doubt.host}]; {
	case batch.hasUnfitWorker():
		return true
	case batch.isolated && stage.job.Crashes+1 >= maxCrashes, batch.lost >= l.allowanceOf(batch).losses:
		return true
	// A failure is harmless here: the job allows bad records, and the host has finished other batches.
	case batch.ofRecords() && stage.job.allowsBad() && record.succeeded:
		return false
	case batch.lastCall, batch.firstRetry > 0 && batch.firstRetry == stage.calls().GetRetries():
		return true
	}
	return batch.spent+1 >= l.allowanceOf(batch).attempts
}

// hasUnfitWorker reports whether some worker has turned out to be unable to run the batch, because that worker
// lacks a file, a program or disk space.
func (batch *batch) hasUnfitWorker() bool {
	isLasting := func(x exclusion) bool { return failures[x.class].fallback != tryAgain }
	return slices.ContainsFunc(batch.excluded, isLasting) || len(batch.stage.excluded) > 0
}

// postponesLast reports whether the worker should leave a record's last retry to a later lease, so that another
// host can make it (Lease.postpones_last). This applies only to programs, because a function's failed record gets
// one more call on another worker anyway.
func (l *Ledger) postponesLast(batch *batch, worker *workers.Worker) bool {
	mayDoubtRun := batch.stage.plan.GetRuns() != nil && (batch.doubt == nil || batch.doubt.isOpen())
	return mayDoubtRun && l.isOneOfSeveral(worker) && l.hasOtherHost(batch, worker.Host)
}

// blameLoneHost is called with a batch's final error, which may be nil. If the error has occurred on only one
// host, blameLoneHost remembers that host, so that a retry of the job can avoid it. It then returns a copy of the
// error that names the host.
func (batch *batch) blameLoneHost(f *pb.Failure) *pb.Failure {
	d := batch.doubt
	if d == nil || d.state == doubtRefuted || batch.lastErr.class == plan.ClassNoRoom {
		return f
	}
	if row := failures[batch.lastErr.class]; row.ofHost == "" && !batch.failedAsRun(batch.lastErr) {
		return f
	}
	// Take the host off the list of bad hosts for now. listLoneHost decides again when all of the job's failures
	// are known.
	d.unlist()
	batch.stage.job.hosts[stageOnHost{batch.stage.index, d.host}].unrepeated = true
	return onHost(f, d.host)
}

// onHost returns a copy of a failure with the host's name added to its texts. The failure may be nil.
func onHost(f *pb.Failure, host string) *pb.Failure {
	suffix := " (on host " + host + ")"
	if f == nil || strings.HasSuffix(f.Message, suffix) {
		return f
	}
	f = plan.Copy(f)
	f.Message += suffix
	for _, bad := range f.BadRecords {
		bad.Reason += suffix
	}
	return f
}

// listLoneHost is called when a job ends. It checks whether all of the job's final failures occurred on one host,
// and whether that host has finished no batch of the affected stages. If both are true, the pool lists the host as
// bad, so that a retry of the job avoids it.
func (l *Ledger) listLoneHost(job *job) {
	for _, stage := range job.openStages {
		for _, x := range stage.batches.List {
			// The job has ended, so no other host will ever confirm this doubt. Stop counting it.
			x.Value.doubt.unlist()
		}
	}
	var lone *doubt
	for key, record := range job.hosts {
		switch {
		case !record.unrepeated || record.succeeded:
		case lone != nil && (lone.host != key.host || lone.pool != record.pool):
			return
		default:
			lone = &doubt{host: key.host, pool: record.pool}
		}
	}
	if lone != nil && lone.pool != nil && lone.pool.offersOther(lone.host) {
		l.list(lone, "a batch failed there, and no other host has tried it")
		lone.listed.jobs = append(lone.listed.jobs[max(len(lone.listed.jobs)+1-maxJobsOfHost, 0):], job.ID)
	}
}

// doubtOfRetry returns a doubt that keeps a retried job off the host where it failed before, or nil.
func (l *Ledger) doubtOfRetry(job *job) (d *doubt) {
	for _, p := range l.pools {
		for _, bad := range p.bad {
			if l.isBad(bad) && slices.Contains(bad.jobs, job.ID) {
				bad.jobs = without(bad.jobs, job.ID)
				d = &doubt{host: bad.host, pool: p, until: min(bad.until, l.now.Add(l.cfg.WaitForWorker))}
				l.excluding[job.ID] = true
			}
		}
	}
	return d
}
