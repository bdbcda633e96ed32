package sim

import (
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/jobspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// This file checks what the log doesn't show: the leader's decisions, and their effects on the workers. It follows a
// lease through its life:
//
//  1. checkDecision sees each step of the ledger, and checks that leases expire and that no worker idles needlessly.
//  2. checkGrant checks that the job's state and limits allow a new lease.
//  3. checkResponseToWorker checks the grant, and later the acknowledgement, when it reaches the worker.
//  4. checkAttemptStart checks that the attempt repeats no work without a reason, and records it.
//
// checkFinalState runs once, after all jobs have ended.

// checkDecision checks the facts and orders of one step of the ledger, and the state in which it leaves the workers.
func (ck *checker) checkDecision(l *leader, d *ledger.Decision) {
	if ck.w.setup == SetupShuffle {
		ck.checkShuffleCopies(l, d)
	}
	for _, f := range d.Facts {
		if f, is := f.(*facts.JobEnded); is {
			ck.checkJobIsUnrunnable(l, f)
		}
		if f, is := f.(*facts.JobRestarted); is {
			ck.checkRestartAfterTwoMisses(f)
		}
		if f, is := f.(*facts.RangeFailed); is && f.Class == model.ClassKilledTime {
			ck.markAttemptTimedOut(model.RangeFromProto(f.Range), d.Orders)
		}
		switch f.(type) {
		case *facts.RangeDone, *facts.JobEnded, *facts.JobRestarted, *facts.PauseSet:
			if !slices.Contains(d.DeferredOrders, ledger.Order(ledger.NotifyJobChanged{Job: jobIDOfFact(f)})) {
				ck.reportViolation("%s does not wake the watchers of job %d: %s", l.name, jobIDOfFact(f), traceFormatter{f})
			}
		}
	}

	// Remember the possible preemptions, which justify running a batch twice.
	for _, o := range d.Orders {
		if r, is := o.(ledger.Revoke); is && !r.OnlyIfQueued && ck.mayPreempt(l, r.Fence) {
			ck.preemptedLeases[r.Fence] = true
		}
	}
	if (ck.w.params.hasSingleFaultKind || ck.w.params.hasOnlyDataFaults) &&
		l.ledger.Metrics(0).FailedAttemptsByClass[model.ClassExpired] > 0 {
		ck.reportViolation("%s counts an attempt as lost, but no worker has failed", l.name)
	}

	// The remaining checks visit every worker, so a large fleet runs them only at intervals.
	if ck.w.now < l.nextWorkerCheckAt {
		return
	}
	l.nextWorkerCheckAt = ck.w.now + ck.w.params.workerCheckInterval
	workers := l.ledger.WorkerViews(0)
	ck.checkLeaseExpiry(l, workers)
	ck.checkNoIdleWorker(l, workers)
	// For speed, run this check on only a sample of the decisions.
	if len(d.Facts) > 0 && l.ledger.State().FactCount%8 == 0 {
		ck.checkAutoscalingDemand(l)
	}
}

// checkLeaseExpiry checks that a silent worker has no leases. A leader that was frozen may extend the leases, but only
// the time for which it has run counts then. The limit for that time is higher, because a leader can't tell when a
// freeze began: it may overestimate the first one by a lease duration, and the following ones by a little.
func (ck *checker) checkLeaseExpiry(l *leader, workers []placement.WorkerView) {
	lease := ck.w.params.ledger.Fleet.LeaseDuration
	wasFrozenRecently := ck.w.now <= l.thawedAt+lease+maxClockSkew
	for _, k := range workers {
		renewal, wasRenewed := l.leaseRenewedAtByWorker[k.Worker.ID]
		if k.LeaseCount == 0 || !wasRenewed {
			continue
		}
		if silent := l.ledger.Now().Sub(renewal.ledgerTime); silent > lease && !wasFrozenRecently {
			ck.reportViolation("%s keeps its leases after %v of silence, want at most %v", k.Worker.ID, silent, lease)
		}
		if silent, limit := l.unfrozenClock()-renewal.unfrozenTime, 5*lease/2; silent > limit {
			ck.reportViolation("%s keeps its leases after %v of silence while the leader ran, want at most %v", k.Worker.ID, silent, limit)
		}
	}
}

// checkReplacedWorkerIsDead checks the case in which a new process attaches under an existing worker's name. The old
// process must seem dead: either it is silent, or gossip reports it gone.
func (ck *checker) checkReplacedWorkerIsDead(l *leader, old *sessionConn) {
	k := old.worker
	gone := func(g ledger.GossipStateChanged) bool {
		return g.Worker == k.id && g.Incarnation == k.incarnation &&
			(g.State == pb.GossipState_GOSSIP_STATE_DEAD || g.State == pb.GossipState_GOSSIP_STATE_LEFT)
	}
	heard := old.lastHeartbeatAt > 0 && ck.w.now-old.lastHeartbeatAt < 2*ck.w.params.ledger.Fleet.HeartbeatInterval
	if k != l.attachingConn.worker && k.generation == old.workerGeneration && heard && !slices.ContainsFunc(l.gossipStates, gone) {
		ck.reportViolation("%s takes the name of %s, which is alive", l.attachingConn.worker.name, k.name)
	}
}

// markAttemptTimedOut marks a hanging attempt as timed out if the leader revokes its lease. The outcome doesn't show
// this, because the worker reports the attempt as cancelled.
func (ck *checker) markAttemptTimedOut(failed model.Range, orders []ledger.Order) {
	for _, r := range ck.attemptsByJob[failed.Job] {
		revokes := func(o ledger.Order) bool { x, is := o.(ledger.Revoke); return is && x.Fence == r.fence }
		if r.hasHangingRecord && r.Range == failed && slices.ContainsFunc(orders, revokes) {
			r.outcomeClass = model.ClassKilledTime
		}
	}
}

// mayPreempt reports whether a lease may be preempted: a live job has a much higher priority, or the lease is old
// enough and another user has a live job.
func (ck *checker) mayPreempt(l *leader, f model.Fence) bool {
	g := ck.grantsByFence[f]
	isOld := ck.w.now-g.grantedAt >= ck.w.params.ledger.PreemptAfter
	return slices.ContainsFunc(l.ledger.State().Jobs, func(j *state.Job) bool {
		return !j.Phase.HasEnded() && (j.Settings.Priority >= g.priority+preemptingPriorityGap || isOld && j.Settings.User != g.user)
	})
}

// jobIDOfFact returns the job that a fact is about, or 0.
func jobIDOfFact(f state.Fact) model.JobID {
	switch f := f.(type) {
	case interface{ GetJob() uint64 }:
		return model.JobID(f.GetJob())
	case interface{ GetRange() *pb.Range }:
		return model.JobID(f.GetRange().GetJob())
	}
	return 0
}

// checkJobRestart checks that a job restarts only once, and only if its client has not received any rows. It drops
// all of the job's work from the model, so the checker reports a violation if an old output is used later.
func (ck *checker) checkJobRestart(id model.JobID, f *facts.JobRestarted) {
	j := ck.jobs[id]
	hasRows := j.streamsRowsToClient(1+slices.IndexFunc(j.stages, func(t stageModel) bool { return !t.isComplete() })) ||
		ck.w.clients[j.def.clientIndex].resultReadPosition > 0
	switch mayWiden := j.def.typeMismatchRecord > 0 && !j.hasRestartedToWiden && j.stagesBeforeRetry == nil; {
	case f.LostShuffleServer != "":
		ck.checkRestartOnShuffleLoss(id, f)
	case !mayWiden || hasRows:
		ck.reportViolation("job %d restarts, but is not allowed to", id)
	}
	j.hasRestartedToWiden = j.hasRestartedToWiden || f.LostShuffleServer == ""
	j.stages = nil
	ck.attemptsByJob[id] = slices.DeleteFunc(ck.attemptsByJob[id], func(r *attemptRecord) bool {
		return r.fence.RequiredFacts < ck.durableState.FactCount
	})
}

// checkJobIsUnrunnable checks that a job fails as unrunnable only if no attached worker can run it.
func (ck *checker) checkJobIsUnrunnable(l *leader, f *facts.JobEnded) {
	class := f.Failure.GetClass()
	if class != model.ClassInputMissing && class != model.ClassIneligible && class != model.ClassDiskFull {
		return
	}

	j := l.ledger.State().Job(jobIDOfFact(f))
	d := ck.w.jobDefForSpec(j.EncodedSpec)
	stage := int(f.Failure.Range.GetStage())
	// A job without retries can't try another worker, so it may fail.
	if class == model.ClassDiskFull && d.forbidsRetries() {
		return
	}
	// A pipeline fails only after its earlier records have passed through. A suitable worker may attach meanwhile,
	// so skip the check.
	if j.IsInPipeline(stage) {
		return
	}

	for _, k := range ck.w.workers {
		if !k.setupAllowsStage(j.StagePlan(stage)) || class == model.ClassDiskFull && k.hadFullDisk {
			continue
		}
		to := l.connsByWorker[k.id]
		if v, _ := l.ledger.WorkerView(k.id, 0); to != nil && to.worker == k && v.IsAttached && !v.IsCordoned &&
			!v.IsDraining && k.meetsJobRequirements(d) {
			ck.reportViolation("job %d fails as unrunnable, but %s can run it: %+v", f.Job, k.name, f.Failure)
		}
	}
}

// meetsJobRequirements reports whether a worker has everything that a job needs.
func (k *worker) meetsJobRequirements(d *jobDef) bool {
	if int(d.milliGPUs) > 1000*k.gpus {
		return false
	}
	return (len(d.settings.RequiredLabels) == 0 || len(k.labels) > 0) &&
		(d.requiredProgram == "" || slices.Contains(k.processors, d.requiredProgram)) &&
		!k.lacksLastFile(d)
}

// checkNoIdleWorker checks that no worker has a free slot while suitable work is waiting. The leader may also grant a
// busy worker a lease in advance, but doesn't have to.
func (ck *checker) checkNoIdleWorker(l *leader, workers []placement.WorkerView) {
	busy := 0
	details := ""
	for _, k := range workers {
		// The leader may pass over a worker that is full, or that has a time limit. If a batch has come to fit
		// that limit, it is granted only at the next heartbeat.
		mayPass := k.FreeSlots() == 0 || k.ScheduledShutdownAt > 0
		if k.State == pb.WorkerState_WORKER_STATE_READY && mayPass && k.LeaseCredit > 0 {
			busy++
		}
		if ck.w.tracer != nil {
			details += fmt.Sprintf("; %s: state %d, %d of %d slots taken, credit %d", k.Worker.ID, k.State, k.LeasedSlots, k.Slots, k.LeaseCredit)
		}
	}

	for _, j := range l.ledger.State().Jobs {
		if j.Phase.HasEnded() {
			continue
		}
		reasons := l.ledger.WaitReasons(j.ID)
		ck.checkWaitForReconnects(l, j, reasons)
		ck.checkWaitReasonWorkerCounts(j, reasons, workers)
		ck.checkScansRunConcurrently(l, j, reasons)
		streams := j.StagePlan(len(j.Stages)-1).GetCut().GetSerial() && len(l.ledger.JobLeaseViews(j.ID, 1, 0)) > 0

		// The reasons from LacksLabel on count the workers that can't run the job. Together with the busy workers, they
		// must account for the whole fleet.
		ineligible := 0
		all := 0
		for _, r := range reasons {
			if r.Kind >= placement.LacksLabel {
				ineligible += r.Count
				all = r.Total
			}
		}

		lacksReason := len(reasons) == 0 && !streams
		switch {
		case !lacksReason && ineligible+busy >= all:
			delete(ck.waitingSinceByJob, j.ID)
		case ck.recordWaitAndAllowGrace(j.ID, workers):
		case lacksReason:
			ck.reportViolation("job %d waits without a reason%s", j.ID, details)
		default:
			ck.reportViolation("job %d waits beside a free worker (%d workers, %d unfit, %d busy): %v%s", j.ID, all, ineligible, busy, reasons, details)
		}
	}
}

// recordWaitAndAllowGrace reports whether a job may still wait beside a free worker. After a failure, a full disk or
// another worker's lost session, the worker's rank may have improved since its last heartbeat.
func (ck *checker) recordWaitAndAllowGrace(id model.JobID, workers []placement.WorkerView) bool {
	if ck.waitingSinceByJob[id] == 0 {
		ck.waitingSinceByJob[id] = ck.w.now
	}
	hasFailed := slices.ContainsFunc(workers, func(k placement.WorkerView) bool {
		return k.FailedAttempts > 0 || k.IsDiskFull || !k.IsAttached
	})
	return (hasFailed || ck.w.processFailureCount > 0) && ck.w.now-ck.waitingSinceByJob[id] <= ck.w.params.ledger.Fleet.LeaseDuration
}

// checkGrant checks that a grant is allowed. Its range must not be done, and its job must not be blocked. Its
// inputs must be within their limit, and its worker must be allowed to get leases.
func (ck *checker) checkGrant(l *leader, g ledger.Grant) {
	r := model.RangeFromProto(g.Lease.Range)
	s := l.ledger.State()
	j := s.Job(r.Job)
	ck.grantsByFence[model.FenceFromProto(g.Lease.Fence)] = grantRecord{
		ck.w.now, j.Settings.User, j.Settings.Priority, j.FactCountAtLastReset,
	}
	if g.Lease.Kind == model.KindProcess {
		ck.checkNoRegrantInFailover(l, r)
		ck.checkSpeculation(l, j, g)
		ck.checkFenceCoversPipelineInput(l, j, g)
	}

	v, _ := l.ledger.JobView(r.Job, 0)
	w, _ := l.ledger.WorkerView(g.Worker, 0)
	if g.Lease.Kind == model.KindExecute {
		ck.checkExecutorGrant(l, &v)
	}

	inputs := len(g.Lease.Inputs)
	for _, t := range g.Lease.TableOutputs {
		inputs += len(t.Outputs)
	}

	// Find the concurrency limit that applies to the lease, and the leases that count against it.
	calls := j.StagePlan(r.Stage).GetCalls()
	limit := int64(j.Settings.Limits.GetConcurrency())
	running := v.Stats.ActiveLeases
	if limitsStepForStage(j.Settings, r.Stage) > 0 {
		limit = int64(j.Settings.StepLimits[0].Concurrency)
		running = int64(l.countStageLeases(r))
	} else if j.IsInPipeline(r.Stage) {
		running = int64(l.countStageLeases(r))
	} else if limitsStepForStage(j.Settings, 1) > 0 { // stage 1 has its own limit, so don't count its leases
		running -= int64(l.countStageLeases(model.Range{Job: r.Job, Stage: 1}))
	}

	ck.checkSlotSharingGrant(l.slotOwningLeases, g, calls)
	if calls.GetShared() && limit == 0 && g.Lease.Kind != model.KindMerge {
		limit = jobspec.DefaultAsyncConcurrency
	}

	switch {
	case r.Stage > 0 && g.Lease.Timeout != nil && j.Settings.Limits.GetBatchTimeout() == nil:
		ck.reportViolation("%v has a time limit, but its job has none", r)
	case j.AwaitsUploads || j.IsPaused ||
		(r.Stage == 0 && !j.PlanOnly || isScanStage(j.Plan, r.Stage)) &&
			l.clock().Add(maxClockSkew) < j.SubmittedAt.Add(j.Settings.StartAfter.AsDuration()):
		ck.reportViolation("%v is leased while its job is uploading, paused or delayed", r)
	case limit > 0 && running > limit:
		ck.reportViolation("job %d has %d leases, want at most %d", r.Job, running, limit)
	case s.IsNameCordoned(g.Worker) || w.IsDraining:
		ck.reportViolation("%s gets a lease while cordoned or draining", g.Worker)
	case g.Lease.Kind == model.KindDeadLetter && j.BadRecordLimit().AllowsNone() && !g.Lease.ExemptsFailedInvocations:
		ck.reportViolation("%v is to be dead-lettered, but its job allows no bad records", r)
	case g.Lease.Kind != model.KindMerge && inputs > ck.w.params.ledger.MaxOutputsReadPerStage && !isPipelinedStage(j.Plan, r.Stage):
		ck.reportViolation("%v reads %d outputs, want at most %d", r, inputs, ck.w.params.ledger.MaxOutputsReadPerStage)
	// Merges and executors may cover done ranges, and a deposed leader doesn't know the latest ones.
	case g.Lease.Kind == model.KindMerge || g.Lease.Kind == model.KindExecute || l.coordinator != ck.w.activeLeader():
	case j.FactCountAtLastReset > ck.durableState.FactCount: // the job's restart is not in the log yet, so the log's done ranges are stale
	case ck.durableState.ReasonResultIsObsolete(g.Lease.Kind, r) == "the batch is done":
		ck.reportViolation("%v is leased again after it is done", r)
	}
}

// checkResponseToWorker checks that grants respect a worker's credit and labels, and that acknowledged
// outcomes are in the log.
func (ck *checker) checkResponseToWorker(k *worker, r session.CoordinatorResponse) {
	for _, g := range r.Grants {
		m := g.Payload.(leasePayload)
		switch {
		case ck.deliveredLeases[m.Fence]:
			ck.reportViolation("lease %v is granted twice", m.Fence)
		case !g.SharesSlot && k.sessionMachine.IsAttached() && k.sessionMachine.UnspentLeaseCredit() == 0:
			ck.reportViolation("%s gets a lease without credit", k.name)
		case len(m.def.settings.RequiredLabels) > 0 && len(k.labels) == 0:
			ck.reportViolation("%s gets a lease of a job whose label it lacks", k.name)
		}
		ck.deliveredLeases[m.Fence] = true
	}

	for _, a := range r.Acks {
		// An accepted result must be durable before it is acknowledged, in which case the log considers it obsolete.
		// Merges, bisections and leases from before the job's last reset are exempt.
		o := ck.unackedOutcomes[a.Fence]
		hasResults := o != nil && o.Kind != model.KindExecute && (o.EarlyStop == nil || o.EarlyStop.Position > o.Range.From)
		if hasResults && !a.WasRefused && model.IsSuccess(o.Class) && o.Kind != model.KindMerge && o.Kind != model.KindBisect &&
			ck.durableState.ReasonResultIsObsolete(o.Kind, model.RangeFromProto(o.Range)) == "" &&
			o.Fence.RequiredFacts >= ck.durableState.Job(model.JobID(o.Range.Job)).FactCountAtLastReset {
			ck.reportViolation("%v is acknowledged before it is in the log", o.Range)
		}
		delete(ck.unackedOutcomes, a.Fence)
	}
}

// checkAttemptStart records the start of an attempt. It checks that a commit starts only when its inputs are in the
// log. In a world with a single kind of fault, it also checks that only merges and preempted batches run twice, no
// matter how often the leader changes.
func (ck *checker) checkAttemptStart(k *worker, a *attempt) {
	// Don't record an executor's lease. It isn't an attempt at a batch, so its failure can't justify the job's
	// failure.
	if a.Kind == model.KindExecute {
		a.checkerRecord = &attemptRecord{}
		return
	}

	n := a.Range.Stage
	job := a.Range.Job
	logged := ck.durableState.Job(job)
	// The lease dates from before the job was reopened.
	predatesReset := logged != nil && a.Fence.RequiredFacts < logged.FactCountAtLastReset
	if j := ck.jobs[job]; n > 1 && (a.plan.Stages[n-2].Commits || model.SendsResultToSink(a.plan.Stages[n-1])) &&
		(j == nil || !j.hasEnded && !predatesReset && (len(j.stages) < n || !j.stages[n-2].isComplete())) {
		ck.reportViolation("%s commits the result of job %d before it is in the log", k.name, job)
	}

	// repeatsWorkOf reports whether this attempt repeats work of the earlier attempt r.
	repeatsWorkOf := func(r *attemptRecord) bool {
		// The earlier attempt failed because the replaced job's checkpoint was gone.
		gone := logged != nil && logged.Settings.ReplacedJob != 0 && r.From == 0 && r.outcomeClass == model.ClassRetryable
		// The job was retried since the earlier attempt. Compare with the grant, because the retry may not be in
		// the log yet.
		retried := r.fence.RequiredFacts < ck.grantsByFence[a.Fence].factCountAtLastReset
		return a.Kind != model.KindMerge && r.kind == a.Kind && r.Stage == n &&
			r.From < a.Range.To && a.Range.From < r.To && !gone && !retried
	}
	// A failed invocation gets one try on another host, which is its last call too.
	lastCall := a.IsLastCall
	needless := func(r *attemptRecord) bool {
		isExcused := ck.preemptedLeases[r.fence] || r.missedShuffleServer || lastCall
		return repeatsWorkOf(r) && !isExcused && !ck.isDueRetry(a, r)
	}
	mustRunOnce := ck.w.params.hasSingleFaultKind && !ck.w.params.hasOnlyServiceOutages && a.def.alwaysSucceeds() ||
		a.callTraits() != nil && ck.forbidsRepeatedCalls(a.def)
	if mustRunOnce && a.Kind != model.KindDeadLetter && slices.ContainsFunc(ck.pruneAndListAttempts(job), needless) {
		ck.reportViolation("%v runs twice", a.Range)
	}

	// rerun reports whether this attempt repeats r, which has started since the job's last retry or restart. Any
	// leader may have granted r.
	rerun := func(r *attemptRecord) bool {
		started := r.outcomeClass != model.ClassInputMissing && r.outcomeClass != model.ClassIneligible
		return repeatsWorkOf(r) && r.fence.RequiredFacts >= logged.FactCountAtLastReset && started
	}
	usersCode := n > 0 && a.Kind != model.KindDeadLetter && len(a.plan.Stages[n-1].Requires) > 0
	if a.def.forbidsRetries() && usersCode && logged != nil && logged.BadRecordLimit().AllowsNone() && !predatesReset &&
		slices.ContainsFunc(ck.pruneAndListAttempts(job), rerun) {
		ck.reportViolation("%v runs twice in a job without retries", a.Range)
	}

	// Record the attempt. It counts as expired until its outcome is known.
	poison := a.firstPoisonRecord(ck.w)
	a.checkerRecord = &attemptRecord{
		Range: a.Range, fence: a.Fence, kind: a.Kind, outcomeClass: model.ClassExpired,
		hasHangingRecord: poison != nil && poison.kind == poisonHangs, startedAt: ck.w.now,
	}
	// The records after the stop get no call, so leave them out of the attempt's range.
	if a.earlyStop != nil {
		a.checkerRecord.To = model.Position(max(a.earlyStop.Position, a.earlyStop.FailedTo))
		a.checkerRecord.postponedRetry = a.earlyStop.PostponedRetry
	} else if a.returnRangeFrom > 0 {
		a.checkerRecord.To = model.Position(a.returnRangeFrom)
	}
	ck.attemptsByJob[job] = append(ck.attemptsByJob[job], a.checkerRecord)
}

// alwaysSucceeds reports whether every attempt at a job succeeds.
func (d *jobDef) alwaysSucceeds() bool {
	return d.randomFailureRate == 0 && d.typeMismatchRecord == 0 && d.maxRecordsInMemory == 0 && len(d.poisonRecords) == 0 &&
		!d.areFailuresFixed && d.badRecordsPerThousand == 0 && d.workerGroupLackingFile == 0 && d.requiredProgram == ""
}

// forbidsRetries reports whether the job has a program or a function, and no retries.
func (d *jobDef) forbidsRetries() bool { return d.settings.MaxAttempts == 1 && d.runsUserCode() }

func (d *jobDef) runsUserCode() bool {
	return slices.ContainsFunc(d.plan.Stages, func(s *workpb.StagePlan) bool { return len(s.Requires) > 0 })
}

// checkMissingInput is called when an attempt finds its input deleted. It reports a violation unless the attempt is
// obsolete.
func (ck *checker) checkMissingInput(a *attempt, object string) {
	if j := ck.jobs[a.Range.Job]; j != nil && !j.hasEnded && a.Fence.Term == ck.durableState.CurrentTerm() &&
		!ck.isLeaseVoidedByFailover(a.Fence) && ck.durableState.ReasonResultIsObsolete(a.Kind, a.Range) == "" &&
		a.Fence.RequiredFacts >= ck.durableState.Job(a.Range.Job).FactCountAtLastReset {
		ck.reportViolation("%s is deleted, but %v needs it", object, a.Range)
	}
}

// checkAcceptedJobIsDurable checks that an accepted job is in the log.
func (ck *checker) checkAcceptedJobIsDurable(a ledger.Response) {
	if a.Code == ledger.ResponseOK && a.Job != 0 && ck.durableState.LastJobID < a.Job {
		ck.reportViolation("job %d is accepted before it is in the log", a.Job)
	}
}

// checkFinalState checks the final state: every worker is attached, holds nothing, and agrees with
// the leader about its credit.
func (ck *checker) checkFinalState() {
	l := ck.w.activeLeader()
	for _, k := range ck.w.workers {
		if k.isPermanentlyLost || k.awaitsPoolStart {
			continue
		}
		m := k.sessionMachine
		v, _ := l.leader.ledger.WorkerView(k.id, 0)
		switch held := m.RunningLeaseCount() + m.WaitingLeaseCount() + m.UnackedOutcomeCount(); {
		case !m.IsAttached() || !v.IsAttached || k.conn.isBroken:
			ck.reportViolation("%s is not attached after the faults have ended", k.name)
		case held+v.LeaseCount > 0:
			ck.reportViolation("%s holds %d leases and outcomes, and the leader counts %d; want none after all jobs have ended", k.name, held, v.LeaseCount)
		case v.LeaseCredit != m.UnspentLeaseCredit():
			ck.reportViolation("%s has credit for %d leases, but the leader counts %d", k.name, m.UnspentLeaseCredit(), v.LeaseCredit)
		}
	}
}
