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

// This file checks the leader's decisions, and the messages that workers receive.

// checkDecision checks a decision.
func (b *checker) checkDecision(l *leader, d *ledger.Decision) {
	if b.w.setup == Shuffle {
		b.checkCopies(l, d)
	}
	for _, f := range d.Facts {
		if f, is := f.(*facts.JobEnded); is {
			b.checkUnrunnable(l, f)
		}
		if f, is := f.(*facts.JobRestarted); is {
			b.checkMigration(f)
		}
		if f, is := f.(*facts.RangeFailed); is && f.Class == model.ClassKilledTime {
			b.timeOut(model.RangeFromProto(f.Range), d.Orders)
		}
		switch f.(type) {
		case *facts.RangeDone, *facts.JobEnded, *facts.JobRestarted, *facts.PauseSet:
			if !slices.Contains(d.DeferredOrders, ledger.Order(ledger.NotifyJobChanged{Job: jobOf(f)})) {
				b.fail("%s does not wake the watchers of job %d: %s", l.name, jobOf(f), printable{f})
			}
		}
	}
	for _, o := range d.Orders {
		if r, is := o.(ledger.Revoke); is && !r.OnlyIfQueued && b.mayPreempt(l, r.Fence) {
			b.preempted[r.Fence] = true
		}
	}
	if (b.w.params.steady || b.w.params.faultless) && l.ledger.Metrics(0).FailedAttemptsByClass[model.ClassExpired] > 0 {
		b.fail("%s counts an attempt as lost, but no worker has failed", l.name)
	}
	if b.w.now < l.nextSurvey {
		return
	}
	l.nextSurvey = b.w.now + b.w.params.surveyEvery
	workers := l.ledger.WorkerViews(0)
	b.checkExpiry(l, workers)
	b.checkIdle(l, workers)
	// For speed, run this check on only a sample of the decisions.
	if len(d.Facts) > 0 && l.ledger.State().FactCount%8 == 0 {
		b.checkWanted(l)
	}
}

// checkExpiry checks that a silent worker has no leases. It skips a leader that has just resumed after a freeze,
// because such a leader extends the leases.
func (b *checker) checkExpiry(l *leader, workers []placement.WorkerView) {
	lease := b.w.params.ledger.Fleet.LeaseDuration
	if b.w.now <= l.thawed+lease+skew {
		return
	}
	for _, k := range workers {
		if silent := l.ledger.Now().Sub(l.renewed[k.Worker.ID]); k.LeaseCount > 0 && silent > lease {
			b.fail("%s keeps its leases after %v of silence, want at most %v", k.Worker.ID, silent, lease)
		}
	}
}

// checkReplacedLink checks the case in which a new process attaches under an existing worker's name. The old
// process must seem dead: either it is silent, or gossip reports it gone.
func (b *checker) checkReplacedLink(l *leader, old *link) {
	k := old.worker
	gone := func(g ledger.GossipStateChanged) bool {
		return g.Worker == k.id && g.Incarnation == k.incarnation &&
			(g.State == pb.GossipState_GOSSIP_STATE_DEAD || g.State == pb.GossipState_GOSSIP_STATE_LEFT)
	}
	heard := old.heard > 0 && b.w.now-old.heard < 2*b.w.params.ledger.Fleet.HeartbeatInterval
	if k != l.arriving.worker && k.life == old.life && heard && !slices.ContainsFunc(l.gossipStates, gone) {
		b.fail("%s takes the name of %s, which is alive", l.arriving.worker.name, k.name)
	}
}

// timeOut marks a hanging attempt as timed out if the leader revokes its lease. The outcome doesn't show this,
// because the worker reports the attempt as cancelled.
func (b *checker) timeOut(failed model.Range, orders []ledger.Order) {
	for _, r := range b.runs[failed.Job] {
		revokes := func(o ledger.Order) bool { x, is := o.(ledger.Revoke); return is && x.Fence == r.fence }
		if r.hangs && r.Range == failed && slices.ContainsFunc(orders, revokes) {
			r.class = model.ClassKilledTime
		}
	}
}

// mayPreempt reports whether a lease may be preempted: it is old enough, and another user has a
// live job.
func (b *checker) mayPreempt(l *leader, f model.Fence) bool {
	g := b.grants[f]
	other := func(j *state.Job) bool { return !j.Phase.HasEnded() && j.Settings.User != g.user }
	return b.w.now-g.at >= b.w.params.ledger.PreemptAfter && slices.ContainsFunc(l.ledger.State().Jobs, other)
}

// jobOf returns the job that a fact is about, or 0.
func jobOf(f state.Fact) model.JobID {
	switch f := f.(type) {
	case interface{ GetJob() uint64 }:
		return model.JobID(f.GetJob())
	case interface{ GetRange() *pb.Range }:
		return model.JobID(f.GetRange().GetJob())
	}
	return 0
}

// checkRestart checks that a job restarts only once, and only if its client has not received any rows. It drops
// all of the job's work from the model, so the checker reports a fault if an old output is used later.
func (b *checker) checkRestart(id model.JobID, f *facts.JobRestarted) {
	j := b.jobs[id]
	hasRows := j.streamed(1+slices.IndexFunc(j.stages, func(t stageModel) bool { return !t.complete() })) ||
		b.w.clients[j.def.number].readTo > 0
	switch mayWiden := j.def.misfit > 0 && !j.restarted && j.before == nil; {
	case f.LostShuffleServer != "":
		b.checkLoss(id, f)
	case !mayWiden || hasRows:
		b.fail("job %d restarts, but is not allowed to", id)
	}
	j.restarted = j.restarted || f.LostShuffleServer == ""
	j.stages = nil
	b.runs[id] = slices.DeleteFunc(b.runs[id], func(r *run) bool { return r.fence.RequiredFacts < b.durable.FactCount })
}

// checkUnrunnable checks that a job fails as unrunnable only if no attached worker can run it.
func (b *checker) checkUnrunnable(l *leader, f *facts.JobEnded) {
	class := f.Failure.GetClass()
	if class != model.ClassInputMissing && class != model.ClassIneligible && class != model.ClassDiskFull {
		return
	}
	j := l.ledger.State().Job(jobOf(f))
	d := b.w.defOf(j.EncodedSpec)
	stage := int(f.Failure.Range.GetStage())
	// A job without retries can't try another worker, so it may fail.
	if class == model.ClassDiskFull && d.runsOnce() {
		return
	}
	// A pipeline fails only after its earlier records have passed through. A suitable worker may attach meanwhile,
	// so skip the check.
	if j.IsInPipeline(stage) {
		return
	}
	for _, k := range b.w.workers {
		if !k.mayRun(j.StagePlan(stage)) || class == model.ClassDiskFull && k.wasFull {
			continue
		}
		to := l.links[k.id]
		if v, _ := l.ledger.WorkerView(k.id, 0); to != nil && to.worker == k && v.IsAttached && !v.IsCordoned &&
			!v.IsDraining && k.canRun(d) {
			b.fail("job %d fails as unrunnable, but %s can run it: %+v", f.Job, k.name, f.Failure)
		}
	}
}

// canRun reports whether a worker has everything that a job needs.
func (k *worker) canRun(d *jobDef) bool {
	if int(d.milliGPUs) > 1000*k.gpus {
		return false
	}
	return (len(d.settings.RequiredLabels) == 0 || len(k.labels) > 0) && (d.needs == "" || slices.Contains(k.processors, d.needs)) && !k.lacksLastFile(d)
}

// checkIdle checks that no worker has a free slot while suitable work is waiting. The leader may also grant a busy
// worker a lease in advance, but doesn't have to.
func (b *checker) checkIdle(l *leader, workers []placement.WorkerView) {
	busy := 0
	details := ""
	for _, k := range workers {
		// The leader may pass over a worker that is full, or that has a time limit. If a batch has come to fit
		// that limit, it is granted only at the next heartbeat.
		mayPass := k.FreeSlots() == 0 || k.ScheduledShutdownAt > 0
		if k.State == pb.WorkerState_WORKER_STATE_READY && mayPass && k.LeaseCredit > 0 {
			busy++
		}
		if b.w.tracer != nil {
			details += fmt.Sprintf("; %s: state %d, %d of %d slots taken, credit %d", k.Worker.ID, k.State, k.LeasedSlots, k.Slots, k.LeaseCredit)
		}
	}
	for _, j := range l.ledger.State().Jobs {
		if j.Phase.HasEnded() {
			continue
		}
		reasons := l.ledger.WaitReasons(j.ID)
		b.checkGathering(l, j, reasons)
		b.checkCounted(j, reasons, workers)
		b.checkOverlap(l, j, reasons)
		streams := j.StagePlan(len(j.Stages)-1).GetCut().GetSerial() && len(l.ledger.JobLeaseViews(j.ID, 1, 0)) > 0
		unfit := 0
		all := 0
		for _, r := range reasons {
			if r.Kind >= placement.LacksLabel {
				unfit += r.Count
				all = r.Total
			}
		}
		lacksReason := len(reasons) == 0 && !streams
		switch {
		case !lacksReason && unfit+busy >= all:
			delete(b.idleSince, j.ID)
		case b.awaitsHeartbeat(j.ID, workers):
		case lacksReason:
			b.fail("job %d waits without a reason%s", j.ID, details)
		default:
			b.fail("job %d waits beside a free worker (%d workers, %d unfit, %d busy): %v%s", j.ID, all, unfit, busy, reasons, details)
		}
	}
}

// awaitsHeartbeat reports whether a job may still wait beside a free worker. After a failure or a full disk, the
// worker's rank may have improved since its last heartbeat.
func (b *checker) awaitsHeartbeat(id model.JobID, workers []placement.WorkerView) bool {
	if b.idleSince[id] == 0 {
		b.idleSince[id] = b.w.now
	}
	hasFailed := slices.ContainsFunc(workers, func(k placement.WorkerView) bool { return k.FailedAttempts > 0 || k.IsDiskFull })
	return (hasFailed || b.w.lost > 0) && b.w.now-b.idleSince[id] <= b.w.params.ledger.Fleet.LeaseDuration
}

// checkGrant checks that a grant is allowed. Its range must not be done, and its job must not be blocked. Its
// inputs must be within their limit, and its worker must be allowed to get leases.
func (b *checker) checkGrant(l *leader, g ledger.Grant) {
	r := model.RangeFromProto(g.Lease.Range)
	s := l.ledger.State()
	j := s.Job(r.Job)
	b.grants[model.FenceFromProto(g.Lease.Fence)] = grant{b.w.now, j.Settings.User, j.FactCountAtLastReset}
	if g.Lease.Kind == model.KindProcess {
		b.checkHandover(l, r)
		b.checkSpeculation(l, j, g)
	}
	v, _ := l.ledger.JobView(r.Job, 0)
	w, _ := l.ledger.WorkerView(g.Worker, 0)
	if g.Lease.Kind == model.KindExecute {
		b.checkExecutor(l, &v)
	}
	inputs := len(g.Lease.Inputs)
	for _, t := range g.Lease.TableOutputs {
		inputs += len(t.Outputs)
	}
	calls := j.StagePlan(r.Stage).GetCalls()
	limit := int64(j.Settings.Limits.GetConcurrency())
	running := v.Stats.ActiveLeases
	if stepOf(j.Settings, r.Stage) > 0 {
		limit = int64(j.Settings.StepLimits[0].Concurrency)
		running = int64(l.leasesOfStage(r))
	} else if j.IsInPipeline(r.Stage) {
		running = int64(l.leasesOfStage(r))
	} else if stepOf(j.Settings, 1) > 0 { // stage 1 has its own limit, so don't count its leases
		running -= int64(l.leasesOfStage(model.Range{Job: r.Job, Stage: 1}))
	}
	b.checkSlotSharer(l.slotOwners, g, calls)
	if calls.GetShared() && limit == 0 && g.Lease.Kind != model.KindMerge {
		limit = jobspec.DefaultSharedCalls
	}
	switch {
	case r.Stage > 0 && g.Lease.Timeout != nil && j.Settings.Limits.GetBatchTimeout() == nil:
		b.fail("%v has a time limit, but its job has none", r)
	case j.AwaitsUploads || j.IsPaused ||
		scans(j.Plan, r.Stage) && l.clock().Add(skew) < j.SubmittedAt.Add(j.Settings.StartDelay.AsDuration()):
		b.fail("%v is leased while its job is uploading, paused or delayed", r)
	case limit > 0 && running > limit:
		b.fail("job %d has %d leases, want at most %d", r.Job, running, limit)
	case s.IsCordoned(g.Worker) || w.IsDraining:
		b.fail("%s gets a lease while cordoned or draining", g.Worker)
	case g.Lease.Kind == model.KindDeadLetter && j.BadRecordLimit().None() && !g.Lease.ExemptsFailedInvocations:
		b.fail("%v is to be dead-lettered, but its job allows no bad records", r)
	case g.Lease.Kind != model.KindMerge && inputs > b.w.params.ledger.MaxOutputsReadPerStage && !isFed(j.Plan, r.Stage):
		b.fail("%v reads %d outputs, want at most %d", r, inputs, b.w.params.ledger.MaxOutputsReadPerStage)
	case g.Lease.Kind == model.KindMerge || g.Lease.Kind == model.KindExecute || l.coordinator != b.w.leader():
	case j.FactCountAtLastReset > b.durable.FactCount: // the job's restart is not in the log yet, so the log's done ranges are stale
	case b.durable.ReasonResultIsObsolete(g.Lease.Kind, r) == "the batch is done":
		b.fail("%v is leased again after it is done", r)
	}
}

// checkResponse checks that grants respect a worker's credit and labels, and that acknowledged
// outcomes are in the log.
func (b *checker) checkResponse(k *worker, r session.CoordinatorResponse) {
	for _, g := range r.Grants {
		m := g.Payload.(work)
		switch {
		case b.ran[m.Fence]:
			b.fail("lease %v is granted twice", m.Fence)
		case !g.SharesSlot && k.machine.IsAttached() && k.machine.UnspentLeaseCredit() == 0:
			b.fail("%s gets a lease without credit", k.name)
		case len(m.def.settings.RequiredLabels) > 0 && len(k.labels) == 0:
			b.fail("%s gets a lease of a job whose label it lacks", k.name)
		}
		b.ran[m.Fence] = true
	}
	for _, a := range r.Acks {
		o := b.reports[a.Fence]
		hasResults := o != nil && o.Kind != model.KindExecute && (o.EarlyStop == nil || o.EarlyStop.Position > o.Range.From)
		if hasResults && !a.WasRefused && model.IsSuccess(o.Class) && o.Kind != model.KindMerge && o.Kind != model.KindBisect && b.durable.ReasonResultIsObsolete(o.Kind, model.RangeFromProto(o.Range)) == "" && o.Fence.RequiredFacts >= b.durable.Job(model.JobID(o.Range.Job)).FactCountAtLastReset {
			b.fail("%v is acknowledged before it is in the log", o.Range)
		}
		delete(b.reports, a.Fence)
	}
}

// checkStart records the start of an attempt. It checks that a commit starts only when its inputs are in the log.
// In a steady world (see params.steady), it also checks that only merges and preempted batches run twice, no
// matter how often the leader changes.
func (b *checker) checkStart(k *worker, a *attempt) {
	// Don't record an executor's lease. It isn't an attempt at a batch, so its failure can't justify the job's
	// failure.
	if a.Kind == model.KindExecute {
		a.run = &run{}
		return
	}
	n := a.Range.Stage
	job := a.Range.Job
	logged := b.durable.Job(job)
	// The lease dates from before the job was reopened.
	before := logged != nil && a.Fence.RequiredFacts < logged.FactCountAtLastReset
	if j := b.jobs[job]; n > 1 && (a.plan.Stages[n-2].Commits || model.SendsResultToSink(a.plan.Stages[n-1])) &&
		(j == nil || !j.over && !before && (len(j.stages) < n || !j.stages[n-2].complete())) {
		b.fail("%s commits the result of job %d before it is in the log", k.name, job)
	}
	again := func(r *run) bool {
		// The earlier attempt failed because the replaced job's checkpoint was gone.
		gone := logged != nil && logged.Settings.ReplacedJob != 0 && r.From == 0 && r.class == model.ClassRetryable
		// The job was retried since the earlier attempt. Compare with the grant, because the retry may not be in
		// the log yet.
		retried := r.fence.RequiredFacts < b.grants[a.Fence].requiredFacts
		return a.Kind != model.KindMerge && r.kind == a.Kind && r.Stage == n &&
			r.From < a.Range.To && a.Range.From < r.To && !gone && !retried
	}
	// A failed invocation gets one try on another host, which is its last call too.
	lastCall := a.IsLastCall
	needless := func(r *run) bool {
		isExcused := b.preempted[r.fence] || r.missedShuffleServer || lastCall
		return again(r) && !isExcused && !b.isDueRetry(a, r)
	}
	once := b.w.params.steady && !b.w.params.onlyOutages && a.def.steady() || a.calls() != nil && b.callsOnce(a.def)
	if once && a.Kind != model.KindDeadLetter && slices.ContainsFunc(b.validRuns(job), needless) {
		b.fail("%v runs twice", a.Range)
	}
	// rerun reports whether this attempt repeats r, which has started since the job's last retry or restart. Any
	// leader may have granted r.
	rerun := func(r *run) bool {
		started := r.class != model.ClassInputMissing && r.class != model.ClassIneligible
		return again(r) && r.fence.RequiredFacts >= logged.FactCountAtLastReset && started
	}
	usersCode := n > 0 && len(a.plan.Stages[n-1].Requires) > 0
	if a.def.runsOnce() && usersCode && logged != nil && logged.BadRecordLimit().None() && !before &&
		slices.ContainsFunc(b.validRuns(job), rerun) {
		b.fail("%v runs twice in a job without retries", a.Range)
	}
	f := a.flaw(b.w)
	a.run = &run{
		Range: a.Range, fence: a.Fence, kind: a.Kind, class: model.ClassExpired,
		hangs: f != nil && f.kind == hangs, began: b.w.now,
	}
	// The records after the stop get no call, so leave them out of the attempt's range.
	if a.stop != nil {
		a.run.To = model.Position(max(a.stop.Position, a.stop.FailedTo))
		a.run.retry = a.stop.PostponedRetry
	} else if a.returnsFrom > 0 {
		a.run.To = model.Position(a.returnsFrom)
	}
	b.runs[job] = append(b.runs[job], a.run)
}

// steady reports whether every attempt at a job succeeds.
func (d *jobDef) steady() bool {
	return d.flaky == 0 && d.misfit == 0 && d.memory == 0 && len(d.flaws) == 0 && !d.fixed && d.bad == 0 && d.hidden == 0 && d.needs == ""
}

// runsOnce reports whether the job has a program or a function, and no retries.
func (d *jobDef) runsOnce() bool { return d.settings.MaxAttempts == 1 && d.runsUsersCode() }

func (d *jobDef) runsUsersCode() bool {
	return slices.ContainsFunc(d.plan.Stages, func(s *workpb.StagePlan) bool { return len(s.Requires) > 0 })
}

// checkMissingInput is called when an attempt finds its input deleted. It reports a fault unless the attempt is
// obsolete.
func (b *checker) checkMissingInput(a *attempt, object string) {
	if j := b.jobs[a.Range.Job]; j != nil && !j.over && a.Fence.Term == b.durable.CurrentTerm() && !b.void(a.Fence) && b.durable.ReasonResultIsObsolete(a.Kind, a.Range) == "" &&
		a.Fence.RequiredFacts >= b.durable.Job(a.Range.Job).FactCountAtLastReset {
		b.fail("%s is deleted, but %v needs it", object, a.Range)
	}
}

// checkAnswer checks that an accepted job is in the log.
func (b *checker) checkAnswer(a ledger.Response) {
	if a.Code == ledger.ResponseOK && a.Job != 0 && b.durable.LastJobID < a.Job {
		b.fail("job %d is accepted before it is in the log", a.Job)
	}
}

// checkFinalState checks the final state: every worker is attached, holds nothing, and agrees with
// the leader about its credit.
func (b *checker) checkFinalState() {
	l := b.w.leader()
	for _, k := range b.w.workers {
		if k.lost || k.dormant {
			continue
		}
		m := k.machine
		v, _ := l.leader.ledger.WorkerView(k.id, 0)
		switch held := m.RunningLeaseCount() + m.WaitingLeaseCount() + m.UnackedOutcomeCount(); {
		case !m.IsAttached() || !v.IsAttached || k.link.broken:
			b.fail("%s is not attached after the faults have ended", k.name)
		case held+v.LeaseCount > 0:
			b.fail("%s holds %d leases and outcomes, and the leader counts %d; want none after all jobs have ended", k.name, held, v.LeaseCount)
		case v.LeaseCredit != m.UnspentLeaseCredit():
			b.fail("%s has credit for %d leases, but the leader counts %d", k.name, m.UnspentLeaseCredit(), v.LeaseCredit)
		}
	}
}
