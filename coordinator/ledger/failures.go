package ledger

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/protocol"
)

// scope says which work a worker is barred from after a failure, and for how long.
type scope uint8

const (
	fromNothing scope = iota
	fromBatch         // barred from the batch, for one lease period
	fromInput         // barred from the batch, until the worker restarts
	fromStage         // barred from the stage, until the worker restarts
)

// fallback says what happens to a batch when all workers are barred from running it.
type fallback uint8

const (
	tryAgain fallback = iota // the exclusions are lifted
	waitRoom                 // the exclusions are lifted, and the batch waits for disk space
	failJob                  // the job fails
)

// failures has the policy for each class of failure.
var failures = map[plan.Class]struct {
	ends     bool     // the job fails at once
	spends   bool     // the batch spends an attempt
	certain  bool     // a retry would fail too, so the batch loses all its remaining attempts
	free     bool     // no attempt is spent for the first MaxLost failures in a row
	halves   bool     // the batch may be halved
	outage   bool     // an outage can cause this failure, so the breaker counts it
	excludes scope    // which work the worker is barred from
	fallback fallback // what happens if all workers are excluded
	blames   bool     // the failure counts toward the worker's quarantine
	reason   why.Kind // how Explain describes the exclusion
	// ofHost is the reason shown for a host that is listed as bad. It is empty if this failure never makes a host
	// suspect.
	ofHost string
}{
	plan.ClassUnspecified:  {},
	plan.ClassRetryable:    {spends: true, halves: true, outage: true, excludes: fromBatch, blames: true, reason: why.Failed, ofHost: "a batch failed there"},
	plan.ClassFatal:        {ends: true},
	plan.ClassKilledMemory: {spends: true, halves: true, blames: true, reason: why.Failed, ofHost: "a batch ran out of memory there"},
	plan.ClassKilledTime:   {spends: true, halves: true, excludes: fromBatch, blames: true, reason: why.Failed, ofHost: "a batch ran out of time there"},
	plan.ClassKilledSignal: {spends: true, halves: true, outage: true, excludes: fromBatch, blames: true, reason: why.Failed, ofHost: "a program was killed by a signal there"},
	plan.ClassInputGone:    {excludes: fromInput, fallback: failJob, reason: why.NoInput, ofHost: "a job's file or folder was missing, different or unreadable there"},
	plan.ClassReturned:     {},
	plan.ClassCancelled:    {},
	plan.ClassNoRoom:       {excludes: fromBatch, fallback: waitRoom, reason: why.Full, ofHost: "its disk was full"},
	plan.ClassUnable:       {excludes: fromStage, fallback: failJob, reason: why.Unable, ofHost: "it lacked a job's program, output folder or permission"},
	plan.ClassBadData:      {spends: true, certain: true, halves: true, outage: true},
	plan.ClassExpired:      {spends: true, free: true, excludes: fromBatch, reason: why.Failed, ofHost: "its workers died or stopped responding"},
	plan.ClassCrashed:      {ofHost: "a worker crashed there"}, // crashes are handled by isolate
	plan.ClassUnavailable:  {spends: true, excludes: fromBatch, blames: true, reason: why.Failed, ofHost: "it could not reach a bucket or a server"},
}

// attemptError describes a failed attempt.
type attemptError struct {
	class   plan.Class
	failure *pb.Failure // the worker's error, or nil
	reason  string      // the message for people
	fence   plan.Fence  // set if the worker reported the failure
	worker  plan.WorkerID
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
func (l *Ledger) fail(x *lease, e attemptError, took time.Duration) {
	t, k, row := x.batch, x.batch.stage, failures[e.class]
	if l.jobs[k.job.ID] != k.job || x.duplicate {
		return
	}
	if each := took / time.Duration(max(x.slots, 1)); e.class == plan.ClassNoRoom {
		k.meter.FoundNoRoom(each, reasonOf(e.failure))
	} else {
		k.meter.Failed(each)
	}
	e.worker, e.attempt = x.worker.Worker, t.tries
	isRun := t.kind == plan.KindProcess && t.failedAsRun(e)
	if isRun && !t.repeatsRun(e.class) {
		k.job.time.Retried += took
		l.lastRunFailed(t, x.worker, e)
		return
	}
	l.totals.countFailure(e.class)
	if !plan.OfWorker(e.class) && !t.runsOnce() {
		x.noteCalled()
	}
	if row.blames {
		l.blameWorker(x.worker, t)
	}
	l.remember(t, e)
	spends := row.spends && (!row.free || t.lost > l.cfg.MaxLost)
	if !isOfSharedDisk(e.failure) {
		l.exclude(t, x.worker, e)
		// Don't suspect the host after a single lost worker, which is normal.
		if spends || !row.free || t.lost >= isolateAfter {
			l.doubtHost(t, x.worker, e.class)
		}
	}
	counted, kind := row.outage && !isRun && t.countsForBreaker(), t.kind
	if counted {
		l.updateBreaker(t, e.failure)
	}
	switch {
	// Don't log a failure from a full disk, because the log may be on that same disk.
	case e.class == plan.ClassNoRoom:
		l.decide(t, e.class, false)
	case !counted || k.breaker.until == 0:
		l.logFailure(t, &facts.RangeFailed{Fence: e.fence.Proto(), Class: e.class, Detail: e.failure, Spends: spends, CallRetries: e.callRetries})
		l.decide(t, e.class, spends)
	// The breaker is open, so retry the batch without spending an attempt. The phase is checked because the
	// breaker may have failed the job.
	case t.phase == batchUndecided:
		l.makeReady(t)
	}
	if row.excludes == fromStage {
		l.checkStageExcluded(k)
	}
	if t.kind == plan.KindHalve && kind != plan.KindHalve {
		k.job.time.Bisected += took
	} else {
		k.job.time.Retried += took
	}
	l.requeue(k.job)
}

// blameWorker counts a failure against a worker, unless the batch failed on another worker before.
func (l *Ledger) blameWorker(w *workers.Worker, t *batch) {
	original := batchOf{t.stage.job.ID, t.ancestor()}
	if before := t.lastErr.worker; before != "" && before != w.Worker {
		l.fleet.Excuse(w, original)
		return
	}
	if quarantined := l.fleet.Fail(w, original, t.stage.othersSucceed(w), l.now); quarantined {
		l.recallWaiting(w, "the worker is in quarantine")
		l.scheduleCheck(w)
		l.notifyWorker(w)
	}
}

// remember adds a failed attempt to the batch's history.
func (l *Ledger) remember(t *batch, e attemptError) {
	row := failures[e.class]
	// The only allowed attempt is not used up if the worker couldn't even start the program.
	t.ran = t.ran || t.runsOnce() && !plan.OfWorker(e.class)
	if row.free {
		t.lost++
		t.isolated = t.isolated || t.lost >= isolateAfter
	} else if e.class != plan.ClassNoRoom { // the worker survived, so reset the count of losses
		t.lost, t.isolated = 0, false
	}
	switch {
	case row.ends:
		t.lastErr = e
	// A full disk says nothing about the batch, so keep the batch's earlier error.
	case e.class == plan.ClassNoRoom:
		t.noRoom = l.withWorker(e)
	// Prefer the processing error that started the search for the bad record.
	case plan.SearchesBadRecord(t.kind):
		if plan.Replaces(t.lastErr.class, row.spends) {
			t.lastErr = e
		}
	// Keep the details of the earlier error, because they name the bad record.
	case t.indivisible && e.class != plan.ClassUnavailable:
		e.failure, e.attempt = t.lastErr.failure, t.lastErr.attempt
		t.lastErr = e
	default:
		t.lastErr = e
	}
	if e.class != plan.ClassNoRoom {
		t.firstFailure = cmp.Or(t.firstFailure, l.now)
	}
	if e.class != plan.ClassNoRoom && !plan.OfWorker(e.class) {
		t.noRoom = attemptError{}
	}
}

// decide chooses whether a failed batch ends its job, is halved, or is retried.
func (l *Ledger) decide(t *batch, class plan.Class, spends bool) {
	switch row := failures[class]; {
	case row.ends:
		l.failJobBy(t, FailedForGood)
	case class == plan.ClassNoRoom && t.usedUp():
		l.failForRoom(t, noSecondAttempt)
	case class == plan.ClassNoRoom && isOfSharedDisk(t.noRoom.failure):
		l.awaitRoom(t)
	case spends && t.stage.job.overBudget():
		l.failJobAs(t, note.BatchFailed.New("reason", spentReason(t)+overBudget))
	// An outage is not caused by a bad record, so fail the job instead of setting records aside.
	case class == plan.ClassUnavailable && (t.usedUp() || l.exhausted(t)):
		l.failJobAs(t, note.BatchFailed.New("reason", spentReason(t)))
	case t.usedUp():
		l.abandon(t)
	case class == plan.ClassExpired && spends && l.exhausted(t): // no record is known to be bad, so none is set aside
		l.failJobAs(t, note.BatchFailed.New("reason", spentReason(t)))
	case class == plan.ClassKilledMemory && t.hasHalves():
		l.split(t, []int64{int64(t.from+t.to) / 2})
	case row.halves && !t.failedAsRun(t.lastErr) && l.shouldHalve(t):
		l.changeKind(t, plan.KindHalve)
	default:
		l.retry(t, spends)
	}
}

// retry schedules another attempt at the same batch, without splitting it, if the batch has an attempt left.
func (l *Ledger) retry(t *batch, spends bool) {
	switch {
	case t.lastErr.class == plan.ClassKilledMemory && t.slots != allSlots:
		// Give the batch all slots, so that it has all of a worker's memory.
		t.slots = allSlots
		l.makeReady(t)
	case !spends:
		l.makeReady(t)
	case l.exhausted(t):
		l.giveUp(t)
	default:
		l.backOff(t)
	}
	l.checkExcluded(t)
}

// logFailure counts a failure and records it in the log. A failed merge is not logged, because its inputs still
// exist and nothing is lost.
func (l *Ledger) logFailure(t *batch, f *facts.RangeFailed) {
	if f.Spends {
		t.spent++
	}
	if t.stage.role != roleMerge && (f.Spends || f.Detail != nil) {
		f.Range = t.rangeOf().Proto()
		l.record(f)
	}
}

// batchOf identifies a batch as it was first cut. If the batch is split, all of its parts keep this identity.
type batchOf struct {
	job    plan.JobID
	number uint32
}

// ancestor returns the number of the original batch: the batch itself, or the batch that it was split from.
func (t *batch) ancestor() uint32 {
	if t.partOf > 0 {
		return t.partOf
	}
	return t.number
}

// othersSucceed reports whether another worker has finished a batch of the stage since w began to
// fail.
func (k *stage) othersSucceed(w *workers.Worker) bool {
	for _, s := range k.recent {
		if s.worker != nil && s.worker != w && s.at >= w.FailingSince() {
			return true
		}
	}
	return false
}

// recallWaiting asks a worker to return all leases that it has not started.
func (l *Ledger) recallWaiting(w *workers.Worker, reason string) {
	for _, x := range l.loads[w].leases {
		if l.mayRecall(x) && w.Attached {
			l.recallLease(x, reason)
		}
	}
}

// exclude bars a worker from the batch that has just failed on it, or from the batch's whole stage.
func (l *Ledger) exclude(t *batch, w *workers.Worker, e attemptError) {
	row := failures[e.class]
	x := exclusion{worker: w.Worker, pool: l.poolOf(w), incarnation: w.Incarnation, until: plan.Never, class: e.class, reason: e.reason,
		causes: e.failure.GetNotes()}
	switch row.excludes {
	case fromBatch:
		x.until = l.now.Add(l.cfg.Fleet.Lease)
		l.excludeFromBatch(t, x)
	case fromInput:
		l.excludeFromBatch(t, x)
	case fromStage:
		t.stage.excluded.add(x)
		l.excluding[t.stage.job.ID] = true
	}
}

// excludeFromBatch adds an exclusion to a batch, and sets a timer for its end.
func (l *Ledger) excludeFromBatch(t *batch, x exclusion) {
	t.excluded.add(x)
	l.excluding[t.stage.job.ID] = true
	if x.until != plan.Never {
		l.schedule(x.until, func() { l.batchDue(t) })
	}
}

// FailedForGood is the reason given for a job that has failed with a permanent error. It is short because the
// worker's error has the full explanation.
const FailedForGood = "a batch failed for good"

const overBudget = ", and the job has used up its retry budget"

func spentReason(t *batch) string {
	times := ""
	if t.spent > 1 {
		times = fmt.Sprintf(" %d times", t.spent)
	}
	if t.lastErr.class == plan.ClassExpired && t.lost > 0 {
		return fmt.Sprintf("a batch was lost with its worker %s in a row (the last was %s, which died or stopped responding); the batch may be taking workers down",
			why.Count(int(t.lost), "time", "times"), t.lastErr.worker)
	}
	// No worker has reported this timeout: the ledger itself stopped the attempt.
	if t.lastErr.class == plan.ClassKilledTime && t.lastErr.failure == nil && t.lastErr.reason != "" {
		times += ": " + t.lastErr.reason
	}
	return "a batch failed" + times
}

// failJobAs is like failJobBy, but takes the reason as a note.
func (l *Ledger) failJobAs(t *batch, cause *pb.Note) { l.failJobBy(t, cause.Text, cause) }

// failJobBy fails a job because of a failed batch. If the job may reach its LIMIT without that batch, the batch is
// parked instead, and the job continues.
func (l *Ledger) failJobBy(t *batch, reason string, causes ...*pb.Note) {
	if t.unneeded() {
		l.park(t, batchParked)
		return
	}
	k, last := t.stage, &t.lastErr
	fault := &facts.Fault{Class: last.class, Reason: reason, Causes: causes, Detail: last.failure, Spent: t.spent >= k.attempts() || k.job.overBudget()}
	// The job has no retries, so don't report that its retries are used up. The extra call was not a retry.
	if t.lastCall && k.calls().GetRetries() == 0 {
		fault.Spent = false
	}
	t.describeIn(fault)
	if first := l.firstCause(t); first != nil {
		fault.Class, fault.Detail, fault.Attempt = first.Class, first.Detail, 1
	}
	fault.Detail = t.blameLoneHost(fault.Detail)
	l.failAt(t, fault)
}

// firstCause returns the first logged error of a batch, which is usually the cause of the later
// ones. It returns nil if there is none, or if the last error says more.
func (l *Ledger) firstCause(t *batch) *state.Failure {
	x := t.stage.durable.Failed.Get(t.from, t.to)
	// Errors of these classes are already quoted in the job's reason, by failWithoutWorker.
	inReason := func(c plan.Class) bool { return plan.OfWorker(c) && !l.cfg.LoneWorker }
	switch last := t.lastErr.class; {
	case x == nil || x.Value.Detail == nil:
		return nil
	case failures[last].ends || last == plan.ClassCrashed || t.indivisible: // the last error is final, or names the bad record
		return nil
	// The last error is the real cause: without the outage or the full disk, the job might have continued.
	case last == plan.ClassUnavailable, last == plan.ClassNoRoom:
		return nil
	case inReason(last) || inReason(x.Value.Class):
		return nil
	}
	return &x.Value
}

// unneeded reports whether the job may be able to finish without this batch, because earlier batches may satisfy
// its LIMIT.
func (t *batch) unneeded() bool { return t.stage.limited() && t.from > t.stage.durable.Front }

// unpark retries a failed batch that was parked, once it turns out that the job's LIMIT needs the batch.
func (l *Ledger) unpark(k *stage) {
	if i := k.batches.After(k.durable.Front); i < len(k.batches.List) {
		if t := k.batches.List[i].Value; t.phase == batchParked && t.from == k.durable.Front {
			l.makeReady(t)
			l.checkExcluded(t)
		}
	}
}

// describeIn fills in the fields of a fault that identify the batch.
func (t *batch) describeIn(f *facts.Fault) {
	const maxInputs = 100 // the most input splits that are kept for replaying the batch
	splits := t.splits()
	f.Kind, f.Range, f.Batch, f.Attempt = t.purpose(), t.rangeOf().Proto(), t.number, max(t.lastErr.attempt, 1)
	f.Inputs = slices.Clone(splits[:min(len(splits), maxInputs)])
}

// purpose returns the batch's original kind, even while the batch is being halved or set aside.
func (t *batch) purpose() plan.Kind {
	if plan.SearchesBadRecord(t.kind) {
		return plan.KindProcess
	}
	return t.kind
}

// backOff delays a batch's next attempt, with exponential backoff. If the batch was split from a batch that had no
// attempts left, it gets the shortest delay.
func (l *Ledger) backOff(t *batch) {
	wait := l.cfg.BackoffMax
	if n := max(t.spent, 1) - 1; t.inherited >= t.stage.attempts() {
		wait = l.cfg.BackoffMin
	} else if t.stage.endless() { // keep the delay short, because the whole stream waits
		wait = min(l.cfg.BackoffMin<<min(n, 5), wait)
	} else if n < 16 {
		wait = min(l.cfg.BackoffMin<<n, wait)
	}
	l.delay(t, l.jitter(wait))
}

// jitter returns a random duration up to d. It uses the step's seed and the SplitMix64 finalizer.
func (l *Ledger) jitter(d time.Duration) time.Duration {
	l.seed += 0x9e3779b97f4a7c15
	z := l.seed
	z = (z ^ z>>30) * 0xbf58476d1ce4e5b9
	z = (z ^ z>>27) * 0x94d049bb133111eb
	return time.Duration((z^z>>31)%uint64(d)) + 1
}

// checkAllExcluded applies checkExcluded to all jobs that have excluded a worker. Call it when a
// worker is no longer available.
func (l *Ledger) checkAllExcluded() {
	for _, id := range slices.Sorted(maps.Keys(l.excluding)) {
		for _, k := range l.jobs[id].openStages {
			l.checkStageExcluded(k)
		}
	}
}

func (l *Ledger) checkStageExcluded(k *stage) {
	uncut := &batch{stage: k, kind: k.kind()}
	l.checkDoubt(k.doubt, uncut)
	l.checkDoubt(k.job.doubt, uncut)
	// Don't use range, because the list is emptied if the job ends.
	for i := 0; i < len(k.batches.List); i++ {
		l.checkExcluded(k.batches.List[i].Value)
	}
}

// checkExcluded checks whether all possible workers are barred from a waiting batch. If so, it applies the
// fallback of the least severe exclusion.
func (l *Ledger) checkExcluded(t *batch) {
	k := t.stage
	if !t.pending() {
		return
	}
	if l.checkDoubt(t.doubt, t); len(t.excluded)+len(k.excluded) == 0 {
		return
	}
	left, class := failJob, plan.ClassUnable
	for _, x := range slices.Concat(t.excluded, k.excluded) {
		if row := failures[x.class]; row.fallback < left || row.fallback == left && x.class == plan.ClassInputGone {
			left, class = row.fallback, x.class
		}
	}
	if l.hasCandidate(t, left != tryAgain) || left != tryAgain && l.awaitedDoubt(t) != nil {
		return
	}
	if left == failJob {
		if l.fitPool(t) != nil {
			return
		}
		t.lastErr = attemptError{class: class}
		l.failWithoutWorker(t)
		return
	}
	t.excluded = slices.DeleteFunc(t.excluded, func(x exclusion) bool { return failures[x.class].fallback == left })
	l.newWork = true
	if left == waitRoom && t.noRoom.class == plan.ClassNoRoom {
		l.awaitRoom(t)
	}
	l.checkExcluded(t) // check again: the lifted exclusions may belong to workers that have left
}

// hasCandidate reports whether any worker could run the batch. Detached workers count only if the argument away is
// true. Workers with a full disk never count.
func (l *Ledger) hasCandidate(t *batch, away bool) bool {
	return l.fleet.Some(func(w *workers.Worker) bool {
		startingHost := l.cfg.Planner != "" && !t.stage.group.plans && w.State() == pb.WorkerState_WORKER_STATE_UNATTACHED
		reachable := w.Attached || away && (w.Expected || startingHost)
		takesWork := reachable && !w.Draining && !w.Cordoned
		if !takesWork || t.foundFull(w) {
			return false
		}
		// Assume that a worker that has never attached can run the batch, because its processors are still
		// unknown.
		return w.Session == 0 || l.canRun(t, w).Kind == why.Nothing
	})
}

// failWithoutWorker fails a job because no worker can run one of its batches.
func (l *Ledger) failWithoutWorker(t *batch) {
	if l.cfg.LoneWorker {
		l.failJobBy(t, FailedForGood)
		return
	}
	cause := note.NoEligibleWorker.New("reasons", describeUnfit(l.unfit(t)))
	first := slices.Concat(t.excluded, t.stage.excluded)[0]
	l.failJobBy(t, cause.Text, append([]*pb.Note{cause}, first.causes...)...)
}
