package ledger

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func (l *Ledger) outcomesReported(e OutcomesReported) {
	worker := l.fleet.GetInSession(e.Worker, e.Session)
	if worker == nil {
		// Ignore outcomes from an old session. The worker sends them again when it attaches.
		return
	}
	l.fleet.RecordMessage(worker, l.now)
	for _, o := range e.Outcomes {
		l.outcome(worker, o)
	}
	l.wake(worker)
}

const misplacedOutput = "its output must be in the store"

// outcome handles the end of an attempt. A success counts if its range is still needed, even if it
// is late or another leader granted the lease.
func (l *Ledger) outcome(worker *workers.Worker, o *workpb.Outcome) {
	o = withoutReturned(o)
	fence := model.FenceFromProto(o.Fence)
	r := reportedRange(o)
	elapsed := o.Elapsed.AsDuration()
	lease := l.leases[fence]
	if lease != nil && lease.worker != worker {
		lease = nil
	}
	unknownExecutor := lease == nil && o.Kind == model.KindExecute
	if unknownExecutor || lease != nil && lease.executes() {
		l.deferOrder(Acknowledge{worker.ID, worker.Session, fence, ""})
		if lease != nil {
			l.executorReported(lease, o)
		}
		return
	}
	if lease != nil {
		l.returnRecords(lease, o.ReturnedFrom)
		l.noteLink(lease, o.LinkWait, elapsed)
		if o.UnreachablePartner != nil {
			l.suspendShuffleServer(lease, o.UnreachablePartner)
		}
	}
	refused := ""
	if model.IsSuccess(o.Class) {
		refused = cmp.Or(l.whyStale(fence, o.Kind, r), lease.whyNotOf(o))
		if refused == "" && !l.jobs[r.Job].AllowsOutputLocation(r.Stage, o.Output) {
			refused = misplacedOutput
		}
		if early := o.Stop != nil || o.ReturnedFrom > 0; refused == "" && early && !l.stageOf(r).mayStop() {
			l.refuseStop(lease, worker, o)
			return
		}
	}
	if refused != "" && (l.state.ReferencesOutput(r, o.Output.GetObject()) || l.state.ReferencesDeadLetterObject(r.Job, o.Letters.GetObject())) {
		// This outcome was already accepted, and the worker has only repeated its report, so acknowledge it as a
		// success.
		l.deferOrder(Acknowledge{worker.ID, worker.Session, fence, ""})
		return
	}
	l.deferOrder(Acknowledge{worker.ID, worker.Session, fence, refused})
	if lease != nil && refused == "" {
		lease.report = o
	}
	switch {
	case refused != "":
		if partner := o.Output.GetPartner(); partner != nil {
			l.deferOrder(DropCopy{model.WorkerID(partner.Worker), r, fence})
		}
		if job := l.jobs[r.Job]; job != nil {
			job.wasted++
			job.time.Discarded += elapsed
		}
		// The batch is still needed, and a cancelled merge would not be created again.
		if lease != nil && refused == misplacedOutput {
			l.end(lease, returned, "")
		} else if lease != nil {
			l.end(lease, reported, "")
			l.cancelRange(lease.batch.stage, lease.batch.from, lease.batch.to, refused)
			l.requeue(lease.batch.stage.job)
		}
	case model.IsSuccess(o.Class) && o.Stop != nil:
		l.batchStopped(lease, worker, o)
	case model.IsSuccess(o.Class):
		l.keepProcess(lease, o.Loading.AsDuration())
		l.batchDone(lease, worker, o)
	case lease != nil:
		l.batchFailed(lease, o)
	}
}

// batchFailed handles an unsuccessful outcome of an active lease.
func (l *Ledger) batchFailed(lease *lease, o *workpb.Outcome) {
	elapsed := o.Elapsed.AsDuration()
	handedBack := o.Class == model.ClassReturned || o.Class == model.ClassCancelled
	switch {
	case handedBack && len(o.UnreachableShuffleServers) > 0:
		l.shuffleServersUnreachable(lease, o)
	case handedBack && elapsed > 0:
		l.end(lease, stopped, "")
	case handedBack || lease.readopted:
		l.end(lease, returned, "")
	// The worker has lost the output of the only attempt that the batch may make.
	case o.Class == model.ClassExpired && lease.batch.runsOnce():
		l.end(lease, lost, reasonOf(o.Failure))
	case asksForWiderTypes(o) && lease.restartsJob():
		l.restartAfter(lease, o, &facts.JobRestarted{Cause: &pb.Failure{Widenings: o.Failure.Widenings}})
	default:
		l.end(lease, reported, "")
		e := attemptError{
			class: o.Class, failure: o.Failure, reason: reasonOf(o.Failure), fence: lease.fence,
			callRetries: o.CallRetries,
		}
		l.fail(lease, e, lease.slotTime(elapsed))
	}
}

// whyNotOf checks that an outcome describes the same work as its lease. If it doesn't, whyNotOf returns the
// reason for refusing the outcome. Only a faulty worker sends such an outcome. The result is "" if the outcome
// matches, or if lease is nil.
func (ls *lease) whyNotOf(o *workpb.Outcome) string {
	if ls == nil {
		return ""
	}
	// Also accept a shorter range: if a lease is adopted after it has stopped early, it covers only the positions
	// up to the stop.
	called := model.RetainedRange(o.Range, max(o.Stop.GetAt(), o.Stop.GetFailedTo()))
	if own := ls.batch.rangeOf(); o.Kind == ls.kind && (own == model.RangeFromProto(o.Range) || own == model.RangeFromProto(called)) {
		return ""
	}
	return "its lease was granted for other work"
}

// whyStale returns why an attempt is out of date, so that it must stop and its result is refused. It returns "" if
// the attempt is still valid.
func (l *Ledger) whyStale(f model.Fence, kind model.LeaseKind, r model.Range) string {
	if f.LogID != l.log {
		return "it belongs to another coordinator's log"
	}
	if !l.state.HasRequiredFacts(f) {
		return "it depends on state that was lost in a failover"
	}
	if refused := l.state.ObsoleteReason(kind, r); refused != "" {
		return refused
	}
	if f.RequiredFacts < l.state.Job(r.Job).RequiredFacts {
		return "it predates the job's retry or restart"
	}
	if stage := l.stageOf(r); stage == nil || !stage.grants(kind) {
		return "it was not requested"
	}
	return ""
}

// batchDone records a successful attempt. For a lease of KindBisect, it instead splits the batch at the cuts that
// the worker has found.
func (l *Ledger) batchDone(lease *lease, worker *workers.Worker, o *workpb.Outcome) {
	r := model.RangeFromProto(o.Range)
	job := l.jobs[r.Job]
	stage := job.stageAt(r.Stage)
	took := o.Elapsed.AsDuration()
	if lease != nil {
		l.end(lease, reported, "")
		took = lease.slotTime(took)
		if lease.leavesStreamSlots() {
			l.holdStreamSlots(lease)
		}
	}
	// Don't replan in a retry that only adds rows, because the new stages would read all input again.
	replans := o.Kind == model.KindProcess && stage.plan.Replans && !job.IsRetryingIncrementally()
	if o.Kind != model.KindPlan && !replans {
		o.Plan = nil
	}
	if reason := job.whyFatal(o); reason != "" {
		fault := &facts.Fault{Class: model.ClassFatal, Reason: reason, Causes: note.Add(nil, job.tooManyWith(o)), Detail: o.Failure}
		if lease != nil {
			lease.batch.describeIn(fault)
		}
		l.endJob(job, state.PhaseFailed, fault)
		return
	}
	if o.Kind == model.KindPlan {
		l.takeOverBookmark(job)
	}
	switch o.Kind {
	case model.KindBisect:
		job.time.Bisected += took
		if lease != nil {
			l.bisected(lease.batch, o)
		}
		return
	case model.KindDeadLetter:
		job.time.Bisected += took
	default:
		onLink := linkTime(o.LinkWait)
		if lease != nil {
			onLink = lease.slotTime(onLink)
		}
		job.time.Useful = job.time.Useful + took - onLink
		job.time.LinkWait += onLink
		l.succeeded(stage, lease, worker, o)
	}
	l.rangeDone(stage, worker, o)
}

// queryFault returns an error if an outcome, together with the earlier ones, shows that a query over a function's
// undeclared results has no reliable answer. Otherwise it returns nil.
func (s *stage) queryFault(o *workpb.Outcome) *pb.Note {
	if slices.ContainsFunc(o.Counters.GetNotes(), note.IsSighting) {
		if mixed := note.MixedTypes(note.Gather(s.durable.Counters.GetNotes(), o.Counters.GetNotes()...)); mixed != nil {
			return mixed
		}
	}
	return s.misspelled(o)
}

// misspelled looks for misspelled column names when an outcome completes its stage. It returns an error if a
// completed query uses a column that never appeared in the input. Otherwise it returns nil.
func (s *stage) misspelled(o *workpb.Outcome) *pb.Note {
	r := model.RangeFromProto(o.Range)
	durable := s.durable
	if completes := durable.DoneRanges.PositionCount+r.To-r.From == durable.PositionCount && !durable.InputStillGrowing; !completes || s.job.ProgressBeforeRetry != nil {
		return nil
	}
	notes := note.Gather(durable.Counters.GetNotes(), o.Counters.GetNotes()...)
	// Include the notes of other complete stages, which may have ended through a LIMIT or at the end of their
	// input.
	for _, other := range s.job.Stages {
		if other != durable && other.IsComplete() {
			notes = slices.Concat(notes, other.Counters.GetNotes())
		}
	}
	return note.Misspelled(notes)
}

// rangeDone logs the range of a successful attempt, and advances its job.
func (l *Ledger) rangeDone(stage *stage, worker *workers.Worker, o *workpb.Outcome) {
	job := stage.job
	r := model.RangeFromProto(o.Range)
	// Fail the job without recording the range as done, so that a retry fails in the same way.
	if cause := stage.queryFault(o); cause != nil {
		l.endJob(job, state.PhaseFailed, &facts.Fault{Class: model.ClassFatal, Reason: cause.Text, Causes: []*pb.Note{cause}})
		return
	}
	l.cancelRange(stage, r.From, r.To, "the batch is done")
	stage.free.Subtract(r.From, r.To)
	f := &facts.RangeDone{
		At: int64(l.now), Kind: o.Kind, Range: o.Range, Output: o.Output, Counters: stage.withRepeats(o), Elapsed: o.Elapsed, Plan: o.Plan,
		Letters: o.Letters, CallRetries: o.CallRetries, Last: o.Last && (stage.role == roleStream || model.RepeatStep(stage.plan) != nil),
	}
	if stage.role == roleStream {
		l.dropOutputs(stage.durable.DoneRanges.List, 0, r.From)
	}
	if stage.dropsMerged() {
		l.dropOutputs(stage.durable.DoneRanges.List, r.From, r.To)
	}
	// Log the slot time about once a second, and also if this may be the job's last fact, which must include all
	// remaining slot time.
	if l.now.Sub(job.timeLogged) >= time.Second || stage.mayEndWith(r) {
		f.Time = l.takeSlotTime(job)
	}
	if o.Class == model.ClassDoneWithSkips {
		f.Skips = o.Failure
	}
	if fault := stage.invocationsFault(o); fault != nil {
		f.EndsJob = l.endOf(job, state.PhaseFailed, fault)
	}
	l.historyDone(stage, worker.ID, o)
	l.record(f)
	l.claimCopyAndRepair(job, o)
	l.dropLosingCopies(job)
	if stage.role == roleStream {
		stage.requiredFacts = l.state.FactCount // the next batch depends on this one's output
		// For the same reason, no lease from an earlier leader can still be valid, so stop waiting for such
		// leases.
		stage.withheld = 0
		if r.From == 0 {
			l.replace(job)
			l.dropContinued(job)
		}
	}
	l.spillLetters(job)
	l.advance(job, stage, o)
}

// mayEndWith reports whether finishing the given range could complete the stage.
func (s *stage) mayEndWith(r model.Range) bool {
	return s.durable.DoneRanges.PositionCount+r.To-r.From == s.durable.PositionCount || s.limited()
}

// limited reports whether the stage ends once it has enough records for a LIMIT.
func (s *stage) limited() bool { return s.plan != nil && s.plan.PrefixLimit != nil }

// replace is called when a new stream has taken over from an old stream. It cancels the old stream, and all
// earlier jobs in the same chain of replacements.
func (l *Ledger) replace(by *job) {
	for _, id := range slices.Sorted(maps.Keys(l.jobs)) {
		old := l.jobs[id]
		if id < by.ID && isReplaced(old.Job, by.Settings) {
			l.endJob(old, state.PhaseCancelled, &facts.Fault{Class: model.ClassCancelled, Reason: "another job has taken its place"})
		}
	}
}

// succeeded updates the speed estimates after a successful attempt, and closes the stage's circuit breaker.
func (l *Ledger) succeeded(stage *stage, lease *lease, worker *workers.Worker, o *workpb.Outcome) {
	if lease != nil {
		stage.pace.learn(worker, model.Position(o.Range.To-o.Range.From), ownTimeOf(o), linkTime(o.LinkWait))
		stage.meter.RecordOutcomeTimes(o)
		l.meterFetch(stage, worker, o.LinkWait)
		stage.meter.RecordFinishedBatch(lease.measured(
			model.Position(o.Range.To), o.Counters.GetRecordsIn(), max(ownTimeOf(o)-o.RetryTime.AsDuration(), 0),
		))
		stage.worked += workTime(o)
		stage.onSharedLink += min(sharedLinkTime(o.LinkWait), workTime(o))
		l.learnCost(stage, lease, o)
	}
	l.fleet.RecordSuccess(worker)
	l.blameSuccess(stage, lease, worker, o)
	stage.doneAt = l.now
	stage.breaker = breaker{}
	stage.fullDisk = fullDisk{}
}

// whyFatal returns the reason if an outcome must fail its job although the attempt succeeded. Otherwise it returns
// "".
func (j *job) whyFatal(o *workpb.Outcome) string {
	r := model.RangeFromProto(o.Range)
	if o.Kind == model.KindPlan {
		if o.Plan == nil {
			return "the planner gave no plan"
		}
		if err := model.ValidatePlan(o.Plan); err != nil {
			return "the planner's plan is broken: " + err.Error()
		}
		if j.ProgressBeforeRetry != nil && !j.PruneAndComparePlan(o.Plan) {
			return "the input has changed since the records were dead-lettered: put it back as it was, or start a new job"
		}
	}
	if o.Kind == model.KindProcess && o.Plan != nil {
		if err := j.ValidateTailStages(r.Stage, o.Plan); err != nil {
			return fmt.Sprintf("the new plan of stage %s is broken: %v", j.StagePlan(r.Stage).Name, err)
		}
	}
	if o.Kind == model.KindBisect && !cutsInside(o) {
		return fmt.Sprintf("a batch can't be cut at %v", o.Cuts)
	}
	return j.tooManyWith(o).GetText()
}

// tooManyWith checks whether an outcome's bad records take the job over its limit. If so, it returns a note that
// explains the failure. Otherwise it returns nil.
func (j *job) tooManyWith(o *workpb.Outcome) *pb.Note {
	if bad := j.countedBad() + j.newlyBad(o); bad > 0 &&
		uint64(bad) > j.stageAt(int(o.Range.Stage)).maxBad(o) && !j.ExemptsFailedInvocations() {
		return tooMany(bad, j.BadRecordLimit())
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

// advance moves a job forward after a range has finished. Depending on the job's state, it spills outputs, opens
// the next stages, or closes the job.
func (l *Ledger) advance(job *job, stage *stage, o *workpb.Outcome) {
	l.notifyJob(job.ID)
	durable := stage.durable
	l.spill(stage, model.Position(o.Range.From))
	l.deleteDropped(job)
	if consumer := stage.consumer(); consumer != nil {
		l.passOn(stage, consumer)
	}
	switch {
	case job.Phase.HasEnded():
		l.closeJob(job)
		return
	// Other merges of this round are still unfinished, so the next stage can't open yet.
	case stage.role == roleMerge && len(stage.batches.List) > 0:
		// A merge granted by an earlier leader may have replaced an inline group that was being spilled. Restart the
		// spilling, because the other merges wait for it.
		if stage.awaitsSpill {
			delete(stage.spilling, model.Range{Stage: stage.index, From: model.Position(o.Range.From)})
			l.spillInputs(stage)
		}
	case stage.role == roleMerge || durable.IsComplete():
		ended := job.endingWith(stage)
		for _, over := range ended {
			l.cancelRange(over, 0, endOfInput, "the records before it are enough")
		}
		l.updateOpenStages(job, ended...)
		l.newWork = true
	case stage.stopsEarly():
		detail := fmt.Sprintf(" among the first %d, so the job stopped early%s", firstInvocations, stage.maxBadAdvice("--max-bad 100% runs all"))
		l.endJob(job, state.PhaseFailed, stage.faultOfInvocations(note.NoInvocationSucceeded.New("detail", detail)))
		return
	default:
		l.historyWanted(job)
		if o.Kind != model.KindDeadLetter {
			// This may end the job, so it must come after the outcome is recorded.
			l.retrySuspects(stage)
		}
		l.unpark(stage)
		l.settleSuspects(stage)
	}
	for _, other := range job.openStages {
		// The suspect batches of another stage in the pipeline may have been waiting for this outcome.
		if other.inPipeline() && !job.Phase.HasEnded() {
			l.settleSuspects(other)
		}
	}
	l.requeue(job)
}
