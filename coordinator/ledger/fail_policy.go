package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// attemptError describes a failed attempt.
type attemptError struct {
	class   model.OutcomeClass
	failure *pb.Failure // the worker's error, or nil
	reason  string      // the message for people
	fence   model.Fence // set if the worker reported the failure
	worker  model.WorkerID
	attempt uint32 // the number of the attempt that reported the worker's error

	// callRetries is the number of calls that the attempt has retried. It is 0 if another fact already logs that
	// number.
	callRetries uint32
}

// reasonOf returns the beginning of a worker's error message, for quoting in the ledger's own messages.
func reasonOf(f *pb.Failure) string {
	const maxBytes = 500
	return protocol.Clip(f.GetMessage(), maxBytes)
}

// fail records a failed attempt and its slot time, and decides what happens to its batch.
func (l *Ledger) fail(lease *lease, e attemptError, took time.Duration) {
	batch := lease.batch
	stage := lease.batch.stage
	row := verdict.PolicyByClass[e.class]
	if l.jobs[stage.job.ID] != stage.job || lease.duplicate {
		return
	}
	if each := took / time.Duration(max(lease.slots, 1)); e.class == model.ClassDiskFull {
		stage.meter.RecordDiskFull(each, reasonOf(e.failure))
	} else {
		stage.meter.RecordFailedAttempt(each)
	}
	e.worker = lease.worker.ID
	e.attempt = batch.tries
	isLoss := e.class == model.ClassExpired
	// A job that the planner refuses, as for a typo in its query, says nothing about the cluster's health.
	isRefusal := batch.kind == model.KindPlan && e.class == model.ClassFatal
	if !isLoss && !isRefusal {
		l.fleet.RecordFailure(lease.worker)
	}
	isInvocation := batch.kind == model.KindProcess && batch.failedAsInvocation(e)
	if isInvocation && !batch.repeatsInvocation(e.class) {
		stage.job.time.Retried += took
		l.lastInvocationFailed(batch, lease.worker, e)
		return
	}
	if !isRefusal {
		l.totals.countFailure(e.class)
	}
	if !model.IsWorkerSpecificFailure(e.class) && !batch.runsOnce() {
		lease.noteCalled()
	}
	l.remember(batch, e)
	if isLoss {
		l.record(&facts.LeaseLost{Job: uint64(stage.job.ID)})
		l.order(BatchLost{stage.job.ID, batch.number, e.attempt, e.worker, e.reason})
	} else {
		l.blameFailure(batch, lease.worker, e)
	}
	counted := row.MayBeOutage && !isInvocation && batch.countsForBreaker()
	kind := batch.kind
	if counted {
		l.updateBreaker(batch, e.failure)
	}
	switch {
	// Don't log a failure from a full disk, because the log may be on that same disk.
	case e.class == model.ClassDiskFull:
		l.carryOut(batch, l.caseOf(batch).DecideAfterFailure(e.class))
	case !counted || stage.breaker.until == 0:
		l.logFailure(batch, &facts.RangeFailed{
			Fence:       e.fence.Proto(),
			Class:       e.class,
			Detail:      e.failure,
			UsesAttempt: row.UsesAttempt,
			CallRetries: e.callRetries,
		})
		l.carryOut(batch, l.caseOf(batch).DecideAfterFailure(e.class))
	// The breaker is open, so retry the batch without spending an attempt. The phase is checked because the
	// breaker may have failed the job.
	case batch.phase == batchUndecided:
		l.makeReady(batch)
	}
	if e.class == model.ClassIneligible {
		l.checkStageEligibility(stage)
	}
	if batch.kind == model.KindBisect && kind != model.KindBisect {
		stage.job.time.Bisected += took
	} else {
		stage.job.time.Retried += took
	}
	l.requeue(stage.job)
}

// remember adds a failed attempt to the batch's history.
func (l *Ledger) remember(batch *batch, e attemptError) {
	row := verdict.PolicyByClass[e.class]
	// The only allowed attempt is not used up if the worker couldn't even start the program.
	batch.ran = batch.ran || batch.runsOnce() && !model.IsWorkerSpecificFailure(e.class)
	if e.class == model.ClassExpired {
		batch.lost++
		batch.isolated = batch.isolated || batch.lost >= isolateAfter
	} else if e.class != model.ClassDiskFull { // the worker survived, so reset the count of losses
		batch.lost = 0
		batch.isolated = false
	}
	switch {
	case row.FailsJob:
		batch.lastErr = e
	// A full disk says nothing about the batch, so keep the batch's earlier error.
	case e.class == model.ClassDiskFull:
		batch.diskFull = l.withWorker(e)
		if note.StoreFull.Caused(e.failure) {
			l.storeFilled()
		}
	// Prefer the processing error that started the search for the bad record, unless the job is about to fail because
	// the search cannot read its input.
	case model.IsBadRecordSearch(batch.kind):
		failsJob := batch.spent+1 >= l.allowanceOf(batch).attempts && !batch.unneeded()
		if model.ShouldReplaceFailure(batch.lastErr.class, row.UsesAttempt) || failsJob && e.class == model.ClassUnavailable {
			batch.lastErr = e
		}
	// Keep the details of the earlier error, because they name the bad record.
	case batch.indivisible && e.class != model.ClassUnavailable:
		e.failure = batch.lastErr.failure
		e.attempt = batch.lastErr.attempt
		batch.lastErr = e
	default:
		batch.lastErr = e
	}
	if e.class != model.ClassDiskFull {
		batch.firstFailure = cmp.Or(batch.firstFailure, l.now)
	}
	if e.class != model.ClassDiskFull && !model.IsWorkerSpecificFailure(e.class) {
		batch.diskFull = attemptError{}
	}
}

// logFailure counts a failure and records it in the log. A failed merge is not logged, because its inputs still
// exist and nothing is lost.
func (l *Ledger) logFailure(batch *batch, f *facts.RangeFailed) {
	if f.UsesAttempt {
		batch.spent++
	}
	if batch.stage.role != roleMerge && (f.UsesAttempt || f.Detail != nil) {
		f.Range = batch.rangeOf().Proto()
		l.record(f)
	}
}

// ancestor returns the number of the original batch: the batch itself, or the batch that it was split from.
func (b *batch) ancestor() uint32 {
	if b.partOf > 0 {
		return b.partOf
	}
	return b.number
}

// FailedPermanently is the reason given for a job that has failed with a permanent error. It is short because the
// worker's error has the full explanation.
const FailedPermanently = "a batch failed permanently"

const overBudget = ", and the job has used up its retry budget"

func spentReason(batch *batch) string {
	times := ""
	if batch.spent > 1 {
		times = fmt.Sprintf(" %d times", batch.spent)
	}
	if batch.lastErr.class == model.ClassExpired && batch.lost > 0 {
		return lostReason(batch)
	}
	// No worker has reported this timeout: the ledger itself stopped the attempt.
	if batch.lastErr.class == model.ClassKilledTime && batch.lastErr.failure == nil && batch.lastErr.reason != "" {
		times += ": " + batch.lastErr.reason
	}
	return "a batch failed" + times
}

// failJobAs is like failJobBy, but takes the reason as a note.
func (l *Ledger) failJobAs(batch *batch, cause *pb.Note) { l.failJobBy(batch, cause.Text, cause) }

// failJobBy fails a job because of a failed batch. If the job may reach its LIMIT without that batch, the batch is
// parked instead, and the job continues.
func (l *Ledger) failJobBy(batch *batch, reason string, causes ...*pb.Note) {
	if batch.unneeded() {
		l.park(batch, batchParked)
		return
	}
	stage := batch.stage
	last := &batch.lastErr
	fault := &facts.Fault{
		Class:  last.class,
		Reason: reason,
		Causes: causes,
		Detail: last.failure,
		Spent:  batch.spent >= stage.attempts() || stage.job.overBudget(),
	}
	// The job has no retries, so don't report that its retries are used up. The extra call was not a retry.
	if batch.lastCall && stage.calls().GetRetries() == 0 {
		fault.Spent = false
	}
	batch.describeIn(fault)
	if first := l.firstCause(batch); first != nil {
		fault.Class = first.Class
		fault.Detail = first.Detail
		fault.Attempt = 1
	}
	fault.Detail = l.withHosts(batch, fault.Detail)
	l.failAt(batch, fault)
}

// withHosts takes a batch's final error, which may be nil. If only one of several hosts has seen the batch fail,
// it returns a copy that names that host. An error that cannot be the data's fault names every host that was tried.
func (l *Ledger) withHosts(batch *batch, failure *pb.Failure) *pb.Failure {
	if hosts := batch.lastFailure.FailedHosts(); failure != nil && len(hosts) > 1 && batch.lastErr.class == model.ClassUnavailable {
		failure = model.ShallowCopy(failure)
		failure.Message += " (tried on hosts " + strings.Join(hosts, ", ") + ")"
		return failure
	}

	at, isOnly := batch.lastFailure.SoleFailureLocation()
	if !isOnly || batch.lastErr.class == model.ClassDiskFull {
		return failure
	}
	isOfHost := verdict.PolicyByClass[batch.lastErr.class].HostBlameReason != "" || batch.failedAsInvocation(batch.lastErr)
	if worker := l.fleet.Get(at.Worker); worker != nil && isOfHost {
		return l.onHost(failure, worker)
	}
	return failure
}

// onHost returns a copy of a failure that names the worker's host, if the cluster may have others. The failure may be
// nil.
func (l *Ledger) onHost(f *pb.Failure, worker *workers.Worker) *pb.Failure {
	suffix := " (on host " + worker.Host + ")"
	if f == nil || worker.Host == "" || strings.HasSuffix(f.Message, suffix) {
		return f
	}
	isElsewhere := func(other *workers.Worker) bool {
		return other.IsAttached && other.Host != "" && other.Host != worker.Host
	}
	if l.poolOf(worker) == nil && !l.fleet.AnyWorker(isElsewhere) && !l.fleet.AnyWorker(l.isStartingHost) {
		return f
	}
	f = model.ShallowCopy(f)
	f.Message += suffix
	for _, bad := range f.BadRecords {
		bad.Reason += suffix
	}
	return f
}

// firstCause returns the first logged error of a batch, which is usually the cause of the later
// ones. It returns nil if there is none, or if the last error says more.
func (l *Ledger) firstCause(batch *batch) *state.RangeFailure {
	x := batch.stage.durable.FailedRanges.FindExact(batch.from, batch.to)
	// Errors of these classes are already quoted in the job's reason, by failWithoutWorker.
	inReason := func(c model.OutcomeClass) bool { return model.IsWorkerSpecificFailure(c) && !l.cfg.InProcessWorker }
	switch last := batch.lastErr.class; {
	case x == nil || x.Value.Detail == nil:
		return nil
	case verdict.PolicyByClass[last].FailsJob || last == model.ClassCrashed || batch.indivisible: // the last error is final, or names the bad record
		return nil
	// The last error is the real cause: without the outage or the full disk, the job might have continued.
	case last == model.ClassUnavailable, last == model.ClassDiskFull:
		return nil
	case inReason(last) || inReason(x.Value.Class):
		return nil
	}
	return &x.Value
}

// unneeded reports whether the job may be able to finish without this batch, because earlier batches may satisfy
// its LIMIT.
func (b *batch) unneeded() bool {
	return b.stage.limited() && b.from > b.stage.durable.DonePrefixEnd
}

// unpark retries a failed batch that was parked, once it turns out that the job's LIMIT needs the batch.
func (l *Ledger) unpark(stage *stage) {
	if i := stage.batches.FirstEndingAfter(stage.durable.DonePrefixEnd); i < len(stage.batches.List) {
		if batch := stage.batches.List[i].Value; batch.phase == batchParked && batch.from == stage.durable.DonePrefixEnd {
			l.makeReady(batch)
			l.checkEligibility(batch)
		}
	}
}

// describeIn fills in the fields of a fault that identify the batch.
func (b *batch) describeIn(f *facts.Fault) {
	const maxInputs = 100 // the most input splits that are kept for replaying the batch
	splits := b.splits()
	f.Kind = b.purpose()
	f.Range = b.rangeOf().Proto()
	f.Batch = b.number
	f.Attempt = max(b.lastErr.attempt, 1)
	f.Inputs = slices.Clone(splits[:min(len(splits), maxInputs)])
}

// purpose returns the batch's original kind, even while the batch is being bisected or dead-lettered.
func (b *batch) purpose() model.LeaseKind {
	if model.IsBadRecordSearch(b.kind) {
		return model.KindProcess
	}
	return b.kind
}

// backOff delays a batch's next attempt, with exponential backoff. If the batch was split from a batch that had no
// attempts left, it gets the shortest delay.
func (l *Ledger) backOff(batch *batch) {
	wait := l.cfg.BackoffMax
	if n := max(batch.spent, 1) - 1; batch.inherited >= batch.stage.attempts() {
		wait = l.cfg.BackoffMin
	} else if batch.stage.endless() { // keep the delay short, because the whole stream waits
		wait = min(l.cfg.BackoffMin<<min(n, 5), wait)
	} else if n < 16 {
		wait = min(l.cfg.BackoffMin<<n, wait)
	}
	l.delay(batch, l.jitter(wait))
}

// jitter returns a random duration up to d. It uses the step's seed and the SplitMix64 finalizer.
func (l *Ledger) jitter(d time.Duration) time.Duration {
	l.seed += 0x9e3779b97f4a7c15
	z := l.seed
	z = (z ^ z>>30) * 0xbf58476d1ce4e5b9
	z = (z ^ z>>27) * 0x94d049bb133111eb
	return time.Duration((z^z>>31)%uint64(d)) + 1
}
