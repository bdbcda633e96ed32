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
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

func (l *Ledger) outcomesReported(e OutcomesReported) {
	w := l.fleet.Of(e.Worker, e.Session)
	if w == nil {
		// Ignore outcomes from an old session. The worker sends them again when it attaches.
		return
	}
	l.fleet.Hear(w, l.now)
	for _, o := range e.Outcomes {
		l.outcome(w, o)
	}
	l.wake(w)
}

// outcome handles the end of an attempt. A success counts if its range is still needed, even if it
// is late or another leader granted the lease.
func (l *Ledger) outcome(w *workers.Worker, o *workpb.Outcome) {
	o = withoutReleased(o)
	fence, r, elapsed := plan.FenceOf(o.Fence), reportedRange(o), o.Elapsed.AsDuration()
	x := l.leases[fence]
	if x != nil && x.worker != w {
		x = nil
	}
	unknownExecutor := x == nil && o.Kind == plan.KindExecute
	if unknownExecutor || x != nil && x.executes() {
		l.promise(Acknowledge{w.Worker, w.Session, fence, ""})
		if x != nil {
			l.executorReported(x, o)
		}
		return
	}
	if x != nil {
		l.release(x, o.ReleasedFrom)
		l.noteLink(x, o.LinkWait, elapsed)
	}
	refused := ""
	if plan.Succeeded(o.Class) {
		refused = cmp.Or(l.whyStale(fence, o.Kind, r), x.whyNotOf(o))
		if refused == "" && o.Output.GetHolder() != nil && !l.jobs[r.Job].MayHold(r.Stage) {
			refused = "its output must be in the store"
		}
		if early := o.Stop != nil || o.ReleasedFrom > 0; refused == "" && early && !l.stageOf(r).mayStop() {
			l.refuseStop(x, w, o)
			return
		}
	}
	if refused != "" && (l.state.Holds(r, o.Output.GetObject()) || l.state.HoldsLetters(r.Job, o.Letters.GetObject())) {
		// This outcome was already accepted, and the worker has only repeated its report, so acknowledge it as a
		// success.
		l.promise(Acknowledge{w.Worker, w.Session, fence, ""})
		return
	}
	l.promise(Acknowledge{w.Worker, w.Session, fence, refused})
	if x != nil && refused == "" {
		x.report = o
	}
	switch {
	case refused != "":
		if j := l.jobs[r.Job]; j != nil {
			j.wasted++
			j.time.Refused += elapsed
		}
		if x != nil {
			l.end(x, reported, "")
			l.cancelRange(x.batch.stage, x.batch.from, x.batch.to, refused)
			l.requeue(x.batch.stage.job)
		}
	case plan.Succeeded(o.Class) && o.Stop != nil:
		l.batchStopped(x, w, o)
	case plan.Succeeded(o.Class):
		l.keepProcess(x, o.Loading.AsDuration())
		l.batchDone(x, w, o)
	case x != nil:
		l.batchFailed(x, o)
	}
}

// batchFailed handles an unsuccessful outcome of an active lease.
func (l *Ledger) batchFailed(x *lease, o *workpb.Outcome) {
	elapsed := o.Elapsed.AsDuration()
	handedBack := o.Class == plan.ClassReturned || o.Class == plan.ClassCancelled
	switch {
	case handedBack && len(o.UnreachableHolders) > 0:
		l.holdersUnreachable(x, o)
	case handedBack && elapsed > 0:
		l.end(x, stopped, "")
	case handedBack || x.readopted:
		l.end(x, returned, "")
	case asksForWiderTypes(o) && x.restartsJob():
		l.restart(x, o, &facts.JobRestarted{Cause: &pb.Failure{Widenings: o.Failure.Widenings}})
	default:
		l.end(x, reported, "")
		l.fail(x, attemptError{class: o.Class, failure: o.Failure, reason: reasonOf(o.Failure), fence: x.fence, callRetries: o.CallRetries}, x.slotTime(elapsed))
	}
}

// whyNotOf checks that an outcome describes the same work as its lease x. If it doesn't, whyNotOf returns the
// reason for refusing the outcome. Only a faulty worker sends such an outcome. The result is "" if the outcome
// matches, or if x is nil.
func (x *lease) whyNotOf(o *workpb.Outcome) string {
	if x == nil {
		return ""
	}
	// Also accept a shorter range: if a lease is adopted after it has stopped early, it covers only the positions
	// up to the stop.
	called := plan.Kept(o.Range, max(o.Stop.GetAt(), o.Stop.GetFailedTo()))
	if own := x.batch.rangeOf(); o.Kind == x.kind && (own == plan.RangeOf(o.Range) || own == plan.RangeOf(called)) {
		return ""
	}
	return "its lease was granted for other work"
}

// whyStale returns why an attempt is out of date, so that it must stop and its result is refused. It returns "" if
// the attempt is still valid.
func (l *Ledger) whyStale(f plan.Fence, kind plan.Kind, r plan.Range) string {
	if f.Log != l.log {
		return "it belongs to another coordinator's log"
	}
	if !l.state.BasisIntact(f) {
		return "it depends on state that was lost in a failover"
	}
	if refused := l.state.WhyObsolete(kind, r); refused != "" {
		return refused
	}
	if f.Basis < l.state.Job(r.Job).Basis {
		return "it predates the job's retry or restart"
	}
	if k := l.stageOf(r); k == nil || !k.grants(kind) {
		return "it was not requested"
	}
	return ""
}

// batchDone records a successful attempt. For a lease of KindHalve, it instead splits the batch at the cuts that
// the worker has found.
func (l *Ledger) batchDone(x *lease, w *workers.Worker, o *workpb.Outcome) {
	r := plan.RangeOf(o.Range)
	j := l.jobs[r.Job]
	k := j.stageAt(r.Stage)
	took := o.Elapsed.AsDuration()
	if x != nil {
		l.end(x, reported, "")
		took = x.slotTime(took)
		if x.leavesSeat() {
			l.holdSeat(x)
		}
	}
	// Don't replan in a retry that only adds rows, because the new stages would read all input again.
	replans := o.Kind == plan.KindProcess && k.plan.Replans && !j.RetryAdds()
	if o.Kind != plan.KindPlan && !replans {
		o.Plan = nil
	}
	if reason := j.whyFatal(o); reason != "" {
		fault := &facts.Fault{Class: plan.ClassFatal, Reason: reason, Causes: note.Add(nil, j.tooManyWith(o)), Detail: o.Failure}
		if x != nil {
			x.batch.describeIn(fault)
		}
		l.endJob(j, state.PhaseFailed, fault)
		return
	}
	if o.Kind == plan.KindPlan {
		l.takeOverBookmark(j, o.Plan)
	}
	switch o.Kind {
	case plan.KindHalve:
		j.time.Bisected += took
		if x != nil {
			l.halved(x.batch, o)
		}
		return
	case plan.KindSetAside:
		j.time.Bisected += took
	default:
		onLink := linkTime(o.LinkWait)
		if x != nil {
			onLink = x.slotTime(onLink)
		}
		j.time.Useful, j.time.Link = j.time.Useful+took-onLink, j.time.Link+onLink
		l.succeeded(k, x, w, o)
	}
	l.rangeDone(k, w, o)
}

// misspelled looks for misspelled column names when an outcome completes its stage. It returns an error if a
// completed query uses a column that never appeared in the input. Otherwise it returns nil.
func (k *stage) misspelled(o *workpb.Outcome) *pb.Note {
	r, g := plan.RangeOf(o.Range), k.durable
	if completes := g.Done.Size+r.To-r.From == g.Width && !g.Growing; !completes || k.job.Before != nil {
		return nil
	}
	notes := note.Gather(g.Sum.GetNotes(), o.Counters.GetNotes()...)
	// Include the notes of other complete stages, which may have ended through a LIMIT or at the end of their
	// input.
	for _, other := range k.job.Stages {
		if other != g && other.Complete() {
			notes = slices.Concat(notes, other.Sum.GetNotes())
		}
	}
	return note.Misspelled(notes)
}

// rangeDone logs the range of a successful attempt, and advances its job.
func (l *Ledger) rangeDone(k *stage, w *workers.Worker, o *workpb.Outcome) {
	j, r := k.job, plan.RangeOf(o.Range)
	// Fail the job without recording the range as done, so that a retry fails in the same way.
	if cause := k.misspelled(o); cause != nil {
		l.endJob(j, state.PhaseFailed, &facts.Fault{Class: plan.ClassFatal, Reason: cause.Text, Causes: []*pb.Note{cause}})
		return
	}
	l.cancelRange(k, r.From, r.To, "the batch is done")
	k.free.Cut(r.From, r.To)
	f := &facts.RangeDone{
		At: int64(l.now), Kind: o.Kind, Range: o.Range, Output: o.Output, Counters: k.withRepeats(o), Elapsed: o.Elapsed, Plan: o.Plan,
		Letters: o.Letters, CallRetries: o.CallRetries, Last: o.Last && (k.role == roleStream || plan.RepeatOf(k.plan) != nil),
	}
	if k.role == roleStream {
		l.dropOutputs(k.durable.Done.List, 0, r.From)
	}
	if k.dropsMerged() {
		l.dropOutputs(k.durable.Done.List, r.From, r.To)
	}
	// Log the slot time about once a second, and also if this may be the job's last fact, which must include all
	// remaining slot time.
	if l.now.Sub(j.timeLogged) >= time.Second || k.mayEndWith(r) {
		f.Time = l.takeSlotTime(j)
	}
	if o.Class == plan.ClassDoneWithSkips {
		f.Skips = o.Failure
	}
	if fault := k.runsFault(o); fault != nil {
		f.EndsJob = l.endOf(j, state.PhaseFailed, fault)
	}
	l.chronicleDone(k, w.Worker, o)
	l.record(f)
	if k.role == roleStream {
		k.basis = l.state.Facts // the next batch depends on this one's output
		// For the same reason, no lease from an earlier leader can still be valid, so stop waiting for such
		// leases.
		k.withheld = 0
		if r.From == 0 {
			l.replace(j)
			l.dropContinued(j)
		}
	}
	l.packLetters(j)
	l.advance(j, k, o)
}

// mayEndWith reports whether finishing the given range could complete the stage.
func (k *stage) mayEndWith(r plan.Range) bool {
	return k.durable.Done.Size+r.To-r.From == k.durable.Width || k.limited()
}

// limited reports whether the stage ends once it has enough records for a LIMIT.
func (k *stage) limited() bool { return k.plan != nil && k.plan.PrefixLimit != nil }

// replace is called when a new stream has taken over from an old stream. It cancels the old stream, and all
// earlier jobs in the same chain of replacements.
func (l *Ledger) replace(by *job) {
	for _, id := range slices.Sorted(maps.Keys(l.jobs)) {
		old := l.jobs[id]
		if id < by.ID && isReplaced(old.Job, by.Settings) {
			l.endJob(old, state.PhaseCancelled, &facts.Fault{Class: plan.ClassCancelled, Reason: "another job has taken its place"})
		}
	}
}

// succeeded updates the speed estimates after a successful attempt, and closes the stage's circuit breaker.
func (l *Ledger) succeeded(k *stage, x *lease, w *workers.Worker, o *workpb.Outcome) {
	if x != nil {
		k.pace.learn(w, plan.Position(o.Range.To-o.Range.From), ownTimeOf(o), linkTime(o.LinkWait))
		k.meter.Reported(o)
		k.meter.Done(x.measured(plan.Position(o.Range.To), o.Counters.GetRecordsIn(), max(ownTimeOf(o)-o.RetryTime.AsDuration(), 0)))
		k.worked += workTime(o)
		k.onSharedLink += min(sharedLinkTime(o.LinkWait), workTime(o))
		if k.sizedByCalls() {
			k.learnCalls(x, o)
		}
	}
	if w.State() == pb.WorkerState_WORKER_STATE_QUARANTINED {
		l.notifyWorker(w)
	}
	l.fleet.Succeed(w)
	l.acquitPool(k, w)
	if allFailed := l.skippedRuns(k, w, o); !allFailed {
		l.trustHost(k, x, w)
	}
	if k.recent[0].worker != w {
		k.recent[1] = k.recent[0]
	}
	k.recent[0] = success{w, l.now}
	k.breaker, k.fullDisk = breaker{}, fullDisk{}
}

// whyFatal returns the reason if an outcome must fail its job although the attempt succeeded. Otherwise it returns
// "".
func (j *job) whyFatal(o *workpb.Outcome) string {
	r := plan.RangeOf(o.Range)
	if o.Kind == plan.KindPlan {
		if o.Plan == nil {
			return "the planner gave no plan"
		}
		if err := plan.Check(o.Plan); err != nil {
			return "the planner's plan is broken: " + err.Error()
		}
		if j.Before != nil && !j.SamePlan(o.Plan) {
			return "the input has changed since the records were set aside: put it back as it was, or start a new job"
		}
	}
	if o.Kind == plan.KindProcess && o.Plan != nil {
		if err := j.CheckTail(r.Stage, o.Plan); err != nil {
			return fmt.Sprintf("the new plan of stage %s is broken: %v", j.StagePlan(r.Stage).Name, err)
		}
	}
	if o.Kind == plan.KindHalve && !cutsInside(o) {
		return fmt.Sprintf("a batch can't be cut at %v", o.Cuts)
	}
	return j.tooManyWith(o).GetText()
}

// tooManyWith checks whether an outcome's bad records take the job over its limit. If so, it returns a note that
// explains the failure. Otherwise it returns nil.
func (j *job) tooManyWith(o *workpb.Outcome) *pb.Note {
	if bad := j.badRecords() + o.Counters.GetRecordsSkipped(); bad > 0 && uint64(bad) > j.stageAt(int(o.Range.Stage)).maxBad(o) && !j.ExcusesRuns() {
		return tooMany(bad, j.MaxBad())
	}
	return nil
}

// cutsInside reports whether an outcome has at most two cuts, in ascending order and inside its batch.
func cutsInside(o *workpb.Outcome) bool {
	last := o.Range.From
	for _, at := range o.Cuts {
		if at <= last || at >= o.Range.To {
			return false
		}
		last = at
	}
	return len(o.Cuts) <= 2
}

// advance moves a job forward after a range has finished. Depending on the job's state, it packs outputs, opens
// the next stages, or closes the job.
func (l *Ledger) advance(j *job, k *stage, o *workpb.Outcome) {
	l.notifyJob(j.ID)
	g := k.durable
	l.pack(k, plan.Position(o.Range.From))
	l.dropReleased(j)
	if consumer := k.consumer(); consumer != nil {
		l.passOn(k, consumer)
	}
	switch {
	case j.Phase.Over():
		l.closeJob(j)
		return
	// Other merges of this round are still unfinished, so the next stage can't open yet.
	case k.role == roleMerge && len(k.batches.List) > 0:
		// A merge granted by an earlier leader may have replaced a pile that was being packed. Restart the
		// packing, because the other merges wait for it.
		if k.unpacked {
			delete(k.packing, plan.Range{Stage: k.index, From: plan.Position(o.Range.From)})
			l.packInputs(k)
		}
	case k.role == roleMerge || g.Complete():
		ended := j.endingWith(k)
		for _, k := range ended {
			l.cancelRange(k, 0, endOfInput, "the records before it are enough")
		}
		l.updateOpenStages(j, ended...)
		l.newWork = true
	case k.stopsEarly():
		l.endJob(j, state.PhaseFailed, k.faultOfRuns(note.NoRunSucceeded.New("detail", fmt.Sprintf(" among the first %d, so the job stopped early (--max-bad 100%% runs all)", firstRuns))))
		return
	default:
		l.chronicleWanted(j)
		if o.Kind != plan.KindSetAside {
			// This may end the job, so it must come after the outcome is recorded.
			l.retrySuspects(k)
		}
		l.unpark(k)
		l.settleSuspects(k)
	}
	for _, other := range j.openStages {
		// The suspect batches of another stage in the pipeline may have been waiting for this outcome.
		if other.inPipeline() && !j.Phase.Over() {
			l.settleSuspects(other)
		}
	}
	l.requeue(j)
}
