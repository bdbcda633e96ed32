package ledger

import (
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// An error that only one host has seen may be that host's fault. The ledger then has a doubt about the host. It
// keeps the work off that host until a second host has tried it, and a pool starts a worker for this purpose. A
// doubt never adds an attempt: it only chooses where the remaining attempts run. A doubt belongs to
//
//   - a batch, from its first failure;
//   - a stage, if the host can't run it, or has failed Config.Alike of its batches and finished none;
//   - the retry of a job whose runs have failed on one host, and were not repeated.

// doubt is the suspicion that a host is the cause of a failure.
type doubt struct {
	host  string
	pool  *pool // may be nil
	state doubtState
	// The deadlines for finding another host. The field until applies to a batch's last attempt, and briefly to
	// any other attempt.
	briefly, until plan.Time
	listed         *badHost // the pool's entry that counts this doubt; may be nil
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

// refute records that a second host has failed.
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
	pool       *pool
	succeeded  bool
	failed     int  // batches that failed here first, since the stage's last doubt about the host
	unrepeated bool // a failure here was final, and no other host has seen it
}

// recordOf returns the record of a worker's host in a stage. It returns nil if there is no other host.
func (l *Ledger) recordOf(k *work, w *workers.Worker) *hostRecord {
	p, key, j := l.poolOf(w), stageOnHost{k.stage, w.Host}, k.job
	if j.hosts[key] == nil && !l.isOneOfSeveral(w) {
		return nil
	}
	if j.hosts[key] == nil {
		j.hosts[key] = &hostRecord{pool: p}
	}
	return j.hosts[key]
}

// doubtHost opens or refutes doubts after a failure that the worker's host may have caused.
func (l *Ledger) doubtHost(t *task, w *workers.Worker, class plan.Class) {
	k, row, record := t.work, failures[class], l.recordOf(t.work, w)
	if row.ofHost == "" {
		return
	}
	for _, d := range []*doubt{k.doubt, k.job.doubt} {
		if isNoBetter := !k.hasGoodHost || row.fallback != tryAgain; isNoBetter && d != nil && d.host != w.Host {
			d.refute()
			l.newWork = true
		}
	}
	switch d := t.doubt; {
	case d != nil && d.host != w.Host:
		d.refute()
		return
	case record == nil:
		return
	case d == nil:
		record.failed++
		t.doubt = l.newDoubt(t, w)
		if row.excludes == fromNothing { // the retry gets more memory, or runs alone, and that usually helps
			t.doubt.briefly = l.now
		}
		l.scheduleJob(k.job, t.doubt.briefly, func(*job) { l.newWork = true })
	}
	l.list(t.doubt, row.ofHost)
	if row.excludes == fromStage || row.excludes != fromNothing && l.failsAll(record) {
		l.doubtStage(k, w, row.ofHost)
	}
	if row.fallback == waitRoom { // the disk may have room again long before another host comes
		t.doubt.endBy(l.now.Add(roomWait))
		k.doubt.endBy(l.now.Add(roomWait))
	}
}

// failsAll reports whether a host has failed many batches of a stage, and finished none.
func (l *Ledger) failsAll(r *hostRecord) bool { return r.failed >= l.cfg.Alike && !r.succeeded }

// doubtStage keeps a stage off a worker's host. Until a batch succeeds, a stage has at most one such doubt.
func (l *Ledger) doubtStage(k *work, w *workers.Worker, reason string) {
	if k.doubt.isOpen() || k.doubt != nil && !k.hasGoodHost {
		return
	}
	l.recordOf(k, w).failed, k.doubt = 0, l.newDoubt(&task{work: k, kind: k.kind()}, w)
	if k.hasGoodHost {
		k.doubt.until = k.doubt.briefly
	}
	if l.list(k.doubt, reason); k.doubt.isOpen() {
		l.recallStage(k, w)
	}
}

// skippedRuns handles a finished batch in which some runs have failed. It reports whether all of its runs failed.
func (l *Ledger) skippedRuns(k *work, w *workers.Worker, o *workpb.Outcome) (all bool) {
	record, failed := l.recordOf(k, w), o.Counters.GetRecordsSkipped()
	if record == nil || failed == 0 || !slices.ContainsFunc(o.Failure.GetBadRecords(), (*pb.BadRecord).GetFailedRun) {
		return false
	}
	o.Failure, record.unrepeated = onHost(o.Failure, w.Host), true
	if failed < o.Counters.GetRecordsIn() {
		return false
	}
	if record.failed += int(failed); l.failsAll(record) {
		l.doubtStage(k, w, failures[plan.ClassRetryable].ofHost)
	}
	return true
}

// newDoubt returns a doubt about a worker's host. The doubt is dropped at once if no other host is available.
func (l *Ledger) newDoubt(t *task, w *workers.Worker) *doubt {
	d := &doubt{host: w.Host, pool: l.poolOf(w), briefly: l.now.Add(stallAfter), until: l.now.Add(l.cfg.WaitForWorker)}
	l.excluding[t.work.job.ID] = true
	if l.checkDoubt(d, t); d.isOpen() && d.pool == nil {
		l.watchDoubts(t.work.job)
	}
	return d
}

// recallStage asks a worker to return the leases of a stage that it has not started.
func (l *Ledger) recallStage(k *work, w *workers.Worker) {
	for _, x := range l.loads[w].leases {
		if x.task.work == k && l.mayRecall(x) && w.Attached {
			l.recallLease(x, "another host is tried first")
		}
	}
}

// trustHost updates the doubts after a batch has succeeded on w. The argument x is the batch's lease, or nil if
// the lease has ended.
func (l *Ledger) trustHost(k *work, x *lease, w *workers.Worker) {
	k.hasGoodHost = true
	if record := l.recordOf(k, w); record != nil {
		record.succeeded = true
	}
	if x != nil && x.task.doubt != nil && x.task.doubt.host == w.Host {
		x.task.doubt.unlist()
	}
	switch d := k.doubt; {
	case !d.isOpen():
	case d.host == w.Host:
		d.refute()
		l.newWork = true
	default: // the job makes progress, and the doubted host may only have hit bad records
		d.endBy(l.now.Add(stallAfter))
	}
}

// checkDoubt drops a doubt if there is no point in making a batch like t wait any longer. The doubt may be nil.
func (l *Ledger) checkDoubt(d *doubt, t *task) {
	if !d.isOpen() {
		return
	}
	if l.now >= d.until || !l.hasOtherHost(t, d.host) {
		d.state, l.newWork = doubtDropped, true
	}
}

// hasOtherHost reports whether a pool or an attached worker could run a batch on another host. If a pool already
// has a worker on another host, only its existing workers count, because the pool may be unable to start more.
func (l *Ledger) hasOtherHost(t *task, host string) bool {
	staysElsewhere := func(name string) bool {
		w := l.fleet.Get(plan.WorkerID(name))
		return w != nil && w.Attached && !w.Draining && w.Host != host
	}
	inPool := func(p *pool) bool {
		mayBringOne := p.offersOther(host) && !slices.ContainsFunc(p.workers, staysElsewhere)
		return mayBringOne && l.canFinish(t, l.newWorker(p, t.work)).Kind == why.Nothing
	}
	return slices.ContainsFunc(l.pools, inPool) || l.fleet.Some(func(w *workers.Worker) bool {
		takesWork := w.Attached && !w.Draining && !w.Cordoned
		runsItElsewhere := takesWork && w.Host != host && l.canRun(t, w).Kind == why.Nothing
		return runsItElsewhere || l.isNewHost(w)
	})
}

// awaitedDoubt returns the doubt that currently keeps a batch off a host, or nil. Only one doubt applies at a
// time, because two doubts could exclude every host.
func (l *Ledger) awaitedDoubt(t *task) *doubt {
	switch k := t.work; {
	case t.kind == plan.KindSetAside && !t.hasUnfitWorker(): // any host can record a failure
	case k.doubt.isOpen():
		return k.doubt
	case k.job.doubt.isOpen():
		return k.job.doubt
	case t.doubt.isOpen() && (l.now < t.doubt.briefly || l.isLastChance(t)):
		return t.doubt
	}
	return nil
}

// isLastChance reports whether one more failure of a doubted batch could fail its job or its run.
func (l *Ledger) isLastChance(t *task) bool {
	k := t.work
	switch record := k.job.hosts[stageOnHost{k.stage, t.doubt.host}]; {
	case t.hasUnfitWorker():
		return true
	case t.isolated && k.job.Crashes+1 >= maxCrashes, t.lost >= l.allowanceOf(t).losses:
		return true
	case t.ofRecords() && k.job.allowsBad() && record.succeeded: // the job expects bad records, and the host works
		return false
	case t.lastCall, t.firstRetry > 0 && t.firstRetry == k.calls().GetRetries():
		return true
	}
	return t.spent+1 >= l.allowanceOf(t).attempts
}

// hasUnfitWorker reports whether a worker can't run the batch at all, because it lacks a file, a program or room.
func (t *task) hasUnfitWorker() bool {
	isLasting := func(x exclusion) bool { return failures[x.class].fallback != tryAgain }
	return slices.ContainsFunc(t.excluded, isLasting) || len(t.work.excluded) > 0
}

// postponesLast returns the value for Lease.postpones_last. It is true only for programs' runs, because a
// function's failed record gets a last call on another worker anyway.
func (l *Ledger) postponesLast(t *task, w *workers.Worker) bool {
	mayDoubtRun := t.work.plan.GetRuns() != nil && (t.doubt == nil || t.doubt.isOpen())
	return mayDoubtRun && l.isOneOfSeveral(w) && l.hasOtherHost(t, w.Host)
}

// blameLoneHost is called with a batch's final error, which may be nil. If only one host has seen the error,
// blameLoneHost remembers that host for the job's retry, and returns a copy of the error that names the host.
func (t *task) blameLoneHost(f *pb.Failure) *pb.Failure {
	d := t.doubt
	if d == nil || d.state == doubtRefuted || t.lastErr.class == plan.ClassNoRoom {
		return f
	}
	if row := failures[t.lastErr.class]; row.ofHost == "" && !t.failedAsRun(t.lastErr) {
		return f
	}
	d.unlist() // listLoneHost decides, when all of the job's failures are known
	t.work.job.hosts[stageOnHost{t.work.stage, d.host}].unrepeated = true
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

// listLoneHost is called when a job ends. It checks whether all of the job's final failures were on one host, and
// that host finished no batch of the affected stages. If so, the pool remembers the host for the job's retry.
func (l *Ledger) listLoneHost(j *job) {
	for _, k := range j.works {
		for _, x := range k.tasks.List {
			x.Value.doubt.unlist() // no other host will try the batch
		}
	}
	var lone *doubt
	for key, record := range j.hosts {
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
		lone.listed.jobs = append(lone.listed.jobs[max(len(lone.listed.jobs)+1-maxJobsOfHost, 0):], j.ID)
	}
}

// doubtOfRetry returns the doubt about the host on which a job has failed before, or nil.
func (l *Ledger) doubtOfRetry(j *job) (d *doubt) {
	for _, p := range l.pools {
		for _, bad := range p.bad {
			if l.isBad(bad) && slices.Contains(bad.jobs, j.ID) {
				bad.jobs = without(bad.jobs, j.ID)
				d = &doubt{host: bad.host, pool: p, until: min(bad.until, l.now.Add(l.cfg.WaitForWorker))}
				l.excluding[j.ID] = true
			}
		}
	}
	return d
}
