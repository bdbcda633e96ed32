package ledger

import (
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/history"
	"github.com/millrace/millrace/coordinator/ledger/internal/blame"
	"github.com/millrace/millrace/coordinator/ledger/internal/bottleneck"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// job is the state of a live job that exists only in the leader's memory.
type job struct {
	*state.Job
	openStages []*stage // one per open stage, oldest first; never empty
	user       *user
	share      *share
	queue      *queue // nil while the job has nothing to lease
	index      int    // the job's index in queue
	// virtualTime is the work granted so far, divided by the job's weight. Keep it in the same cache line as share
	// and index.
	virtualTime    float64
	leases         int    // number of active leases
	running        int    // the slots of the job's leases, not counting queued leases
	lastBatch      uint32 // the last batch number
	wasted         int64
	lettersSpilled model.Position // dead letters up to here are being spilled
	time           model.SlotTime // the slot time that is not logged yet
	timeLogged     model.Time     // when the slot time was last logged
	idle           time.Duration  // the ledger's total idle time at timeLogged
	sent           model.Position // a read-once result is sent up to here
	retained       model.Position // the sent outputs are kept in inline groups up to here

	weight       int64      // the job's scheduling weight, in thousandths
	pendingCost  int64      // the estimated cost of the job's active leases, in nanoseconds
	waitingSince model.Time // when the job was last queued or got a lease

	// firstStepNeeds is JobSubmitted.FirstStepNeeds. It serves only to avoid futile preemptions, so it isn't logged.
	firstStepNeeds needs.Sum

	// reservation is the claim of one of the job's batches on a worker, or nil.
	reservation *reservation
	limits      jobspec.StepLimits
	rates       []rate // the rate limit of each step, parallel to the field limits
	cutOff      placement.LostAttempts
	failing     *failing  // a failure that will soon end the job, or nil
	badHosts    []badHost // the hosts that their pools should try last, the latest last

	migrations      []*migration // requests to the shuffle servers that a reader could not reach
	unclaimedCopies []unclaimedCopy

	arriving   model.Time // when the job's client last uploaded data
	runnableAt model.Time // when a worker last ran the job, or was able to run it

	linksMatter bool // an attempt has waited noticeably for a network link; see noteLink

	history  *history.History
	wantedAt model.Time // when the job's wanted slots were last sampled for its timeline
}

// stage is the scheduling state of an open stage. Each position of the stage is done, belongs to a batch, or is
// free.
type stage struct {
	job   *job
	index int // the stage number used in the ranges of this stage's leases
	// opens is the number of the open stage. For a merge, this is the stage that will read the merged outputs.
	opens   int
	offered bool // the stage had a batch to lease when requeue last ran
	leases  int  // number of active leases
	role    role
	group   *group
	needs   needs.Sum // the resources that each lease needs
	durable *state.Stage
	plan    *workpb.StagePlan // nil for planning
	steps   []*workpb.Step    // the stage's programs and functions
	limits  *pb.StepLimits    // the limits of the stage's batches
	layout  *batching.Layout  // set if the stage's positions locate records
	reads   []*workpb.Read
	input   batching.ExchangeInput // the sizes of the outputs that the stage reads
	// numbered maps positions to inputs, if the stage's positions are the records of earlier stages.
	numbered   batching.Spans[*state.OutputSpan]
	free       batching.PositionSet // positions that are not cut yet
	batches    batching.Spans[*batch]
	duplicates []*lease             // leases whose ranges are also being processed by speculative attempts
	speculated batching.PositionSet // ranges that have had a speculative attempt; each gets only one
	ready      []*batch             // the batches in batchReady, by position

	// withheld is the position up to which the previous leader may have granted leases. It is 0
	// once that leader's workers have reported.
	withheld        model.Position
	ineligibilities ineligibilities      // workers that can't run the stage
	requiredFacts   uint64               // the number of facts that the stage's leases depend on
	handOuts        []handOut            // this leader's HandedOut facts, ascending; about 16 per stage
	spilling        map[model.Range]bool // the start positions of the inline groups that are being spilled into objects
	awaitsSpill     bool                 // the inputs are too large for a lease until they are spilled
	tooManyInputs   bool                 // the stage reads more than MaxOutputs outputs
	wasRebalanced   bool                 // the stage was cut again for idle slots; see rebalance
	pace            pace
	costs           stageCosts
	meter           bottleneck.StageMetrics
	callPace        batching.CallSizer
	returnedAt      model.Time // when a lease last gave back some of its positions
	// called holds the positions that the user's code has seen in attempts whose results were discarded.
	called batching.PositionSet
	// firstBad is the first bad record that will fail the job, unless a LIMIT is reached before that record. It
	// may be nil.
	firstBad         *batch
	failedInvocation *facts.Fault // describes the first failed invocation that this leader has seen; may be nil
	// slotOwners are the leases that share their slots with slot sharers. The first slot owner gets the next slot sharer.
	slotOwners []*lease
	throttle   throttle
	breaker    breaker
	fullDisk   fullDisk
	blame      *blame.HostTracker
	// lastFit is the worker that hasWorker has found last. Asking it first usually saves a search of the fleet.
	lastFit  *workers.Worker
	suspects bool       // some batch may be in the phase batchSuspect
	doneAt   model.Time // the time of the last success
	status   string     // a stream's status, as last reported by any of its leases

	stream    *pb.StreamStatus // a stream's latest status report; see noteStream
	executors executors
	flow      flow

	takesAtLeast time.Duration // the highest lower bound on a batch's duration (batch.takesAtLeast)
	worked       time.Duration // the total duration of the batches finished under this leader
	// onSharedLink is the part of that duration that was spent on a shared link. More workers can't shorten it.
	onSharedLink time.Duration
	permits      map[uint32]int // how many calls this leader has permitted, for each step
}

// lease is a worker's right to attempt a batch.
type lease struct {
	fence model.Fence
	batch *batch
	// kind is the batch's kind at the time of the grant. If the lease is a duplicate, the batch's kind may have
	// changed since.
	kind    model.LeaseKind
	worker  *workers.Worker
	granted model.Time
	slots   int
	gpus    needs.Devices
	partner *workpb.ShuffleServer // nil if the output goes to the store, or if the lease was adopted
	// sliceEnd is when the time slice of the lease's reused process ends. It is 0 if the lease starts a new
	// process.
	sliceEnd model.Time
	cost     int64         // the estimated work charged to the job, in nanoseconds
	limit    time.Duration // the attempt's time limit; 0 for none
	callFor  time.Duration // how long the batch may start new calls; see Lease.call_for
	running  bool          // the lease has a slot, judging by the grant order
	began    model.Time    // when the lease got its slot
	started  bool          // the worker has reported that the lease has started
	// alone is true if the batch is isolated, and the worker has had no other lease since this lease started.
	alone         bool
	duplicate     bool                 // speculative attempts also process the lease's range
	read          *workpb.Progress     // the last reported progress, or nil
	slowRecord    string               // the slow record named in the last progress report
	programs      []*pb.RunningProgram // the running programs in the last progress report
	share         float32              // the fraction done, according to the last progress report
	progressAt    model.Time           // when the reported progress last changed
	ownAtProgress time.Duration        // the lease's ownTime at progressAt
	link          linkReport
	recallAt      model.Time // the earliest time of the lease's next recall
	// readopted is true if the lease ended earlier in this term and was adopted again. Its failure has already
	// been counted.
	readopted bool
	// heldFor is the session to which the lease's grant has yet to be sent, or 0; see lease_unsent.go.
	heldFor model.SessionID

	attempt history.Attempt
	// ranUnseen is true if the lease was adopted while it was running, and has not reported progress since.
	ranUnseen bool
	// report is the outcome that ends the lease. It is nil if that outcome is refused.
	report *workpb.Outcome
}

// leasesOf returns a job's active leases, in no order.
func (l *Ledger) leasesOf(job *job) (leases []*lease) {
	if job == nil || job.leases == 0 {
		return nil
	}
	for _, stage := range job.openStages {
		leases = append(leases, stage.activeLeases()...)
	}
	return leases
}

// activeLeases returns a stage's leases, in no order.
func (s *stage) activeLeases() []*lease {
	leases := slices.Concat(s.duplicates, s.executors.leases)
	for _, x := range s.batches.List {
		if x.Value.phase == batchLeased {
			leases = append(leases, x.Value.lease)
		}
	}
	return leases
}

// startJob makes a job live. The job may be new, retried, or inherited from the previous leader.
func (l *Ledger) startJob(sj *state.Job) *job {
	job := &job{Job: sj, weight: 1000, idle: l.idle}
	if w := sj.Settings.Weight; w > 0 {
		job.weight = max(int64(w*1000), 1)
	}
	job.limits = sj.StepLimits()
	job.startRates()
	job.share = l.shareFor(job)
	job.user = job.share.user
	job.user.jobs++
	l.jobs[job.ID] = job
	l.openHistory(job)
	for _, durable := range sj.Stages {
		job.lastBatch += uint32(durable.AllRoundTotals().BatchCount)
	}
	job.lastBatch = max(job.lastBatch, sj.LastBatchNumber)
	l.updateOpenStages(job)
	if d := sj.Settings.Delay.AsDuration(); d > 0 {
		l.scheduleJob(job, max(sj.SubmittedAt.Add(d), l.now), l.jobDue)
	}
	if d := sj.Settings.Limits.GetDeadline().AsDuration(); d > 0 {
		l.scheduleJob(job, sj.RunStartedAt().Add(d), l.jobDue)
	}
	if job.AwaitsUploads {
		l.fileArriving(FileArriving{job.ID})
		l.scheduleJob(job, job.arriving.Add(l.cfg.UploadGone), l.uploadDue)
	}
	job.runnableAt = l.now
	l.checkRunnableLater(job)
	l.requeue(job)
	return job
}

// beginStage sets up the scheduling state of an open stage. If the stage reads too many outputs, beginStage first sets
// up merges of those outputs.
func (l *Ledger) beginStage(job *job, index int) {
	durable := job.Stages[index]
	stage := &stage{
		job:           job,
		index:         index,
		opens:         index,
		role:          roleOf(job.Job, index),
		durable:       durable,
		plan:          job.StagePlan(index),
		requiredFacts: l.state.FactCount,
		permits:       map[uint32]int{},
		costs:         stageCosts{byWorker: map[model.WorkerID]*batching.CostModel{}},
	}
	stage.pace.guess(float64(durable.DoneRanges.PositionCount), durable.TotalBatchTime)
	from, merges := l.merges(stage)
	switch {
	case index == 0: // planning has no inputs
	case len(merges) > 0:
		stage.index = from
		stage.role = roleMerge
		stage.durable = job.Stages[from]
		stage.plan = job.StagePlan(from)
		// A merge needs the stage's reads only to spill the inputs.
		stage.reads = model.StageReads(job.Plan, index)
	default:
		l.measureInputs(stage)
		stage.needs = needs.Of(stage.plan)
	}
	if stage.scans() {
		stage.layout = batching.NewScanLayout(job.Plan, stage.plan)
	} else if stage.overRecords() && !stage.isFed() {
		stage.numberInputs()
	}
	if job.IsInPipeline(index) {
		l.beginFlow(stage)
	}
	stage.steps = jobspec.UsersSteps(stage.plan.GetSteps())
	stage.limits = l.limitsOf(stage)
	stage.blame = blame.NewHostTracker(l.cfg.Fleet.LeaseDuration, stage.endless())
	stage.startMeter()
	stage.startThrottle()
	stage.callPace.Settings = stage.calls()
	stage.callPace.Urgency = stage.urgency()
	stage.callPace.IsolatesSlowInvocations = stage.sparesInvocations()
	l.spillInputs(stage)
	stage.group = l.acquireGroup(stage)
	job.openStages = append(job.openStages, stage)
	if stage.role == roleMerge {
		for _, r := range merges {
			l.makeReady(l.addBatch(stage, r[0], r[1]))
		}
		return
	}
	stage.free.Add(0, durable.PositionCount)
	for i := range durable.DoneRanges.List {
		x := &durable.DoneRanges.List[i]
		stage.free.Subtract(x.From, x.To)
		l.spillOne(stage, index, x, state.MaxInlineGroupBytes)
	}
	l.restoreFailed(stage)
}

// restoreFailed makes a batch of each range that has failed before, with the same bounds and the logged attempts.
func (l *Ledger) restoreFailed(stage *stage) {
	for _, x := range stage.durable.FailedRanges.List {
		batch := l.addBatch(stage, x.From, x.To)
		batch.spent = x.Value.AttemptsUsed
		batch.firstFailure = l.now
		batch.lastErr = attemptError{class: x.Value.Class, failure: x.Value.Detail}
		batch.isolated = x.Value.NeedsIsolation
		// The range may be half of a split batch, which inherits the batch's failure without having run itself.
		mayBeNewHalf := stage.job.allowsBad() && batch.lastErr.class != model.ClassExpired
		batch.ran = batch.runsOnce() && batch.spent > 0 && !mayBeNewHalf
		if x.Value.ExtraAttemptState > 0 {
			batch.noteFailedCall()
			batch.triedElsewhere = true
			// An older snapshot can have ExtraCallLeft even with --retries 0.
			batch.ran = batch.runsOnce() || x.Value.ExtraAttemptState == state.NoAttemptLeft
		}
		if host := x.Value.HostToAvoid; host != "" {
			l.blaming[stage.job.ID] = true
			batch.lastFailure = stage.blame.RecordFailure(l.now, blame.Location{Host: host}, nil)
		}
		if p := x.Value.PostponedRetry; batch.hasRetry(p) {
			l.awaitRetry(batch, p)
		} else {
			l.backOff(batch)
		}
	}
}

// endStage releases the ledger's resources for a stage that has ended.
func (l *Ledger) endStage(stage *stage) {
	l.endProcesses(stage)
	l.releaseGroup(stage.group)
	if stage.flow.anyGroup != nil {
		l.releaseGroup(stage.flow.anyGroup)
	}
}

// requeue puts a job into the right queue, or removes the job from its queue if it has nothing to lease. Call it
// after any change to the job.
func (l *Ledger) requeue(job *job) {
	live := l.jobs[job.ID] == job
	l.sizeQueues(job)
	if live {
		l.checkFailing(job)
	}
	for _, stage := range job.openStages {
		if live && stage.isThrottled() {
			l.tryRaiseLeaseLimit(stage)
		}
		offered := live && l.stageBlocked(stage).Kind == placement.OK && l.hasLeasable(stage)
		l.newWork = l.newWork || offered && !stage.offered
		if offered && !stage.offered && l.prefersWarmWorkers(stage) {
			l.awaitWarmWorkers(stage)
		}
		stage.offered = offered
	}
	first := job.firstOffered()
	ready := first != nil
	if job.queue != nil && (!ready || job.queue.group != job.offeredGroup(first)) {
		l.dequeue(job)
	}
	if ready && job.queue == nil {
		l.enqueue(job, job.offeredGroup(first))
	}
	l.meterWait(job)
	if job.reservation != nil {
		l.dropStaleReservation(job.reservation)
	}
}

// hasLeasable reports whether a stage has a batch that could be leased now.
func (l *Ledger) hasLeasable(stage *stage) bool {
	_, _, ok := l.uncut(stage)
	return ok || slices.ContainsFunc(stage.ready, l.leasable) || l.lacksExecutor(stage)
}

// placing reports whether a worker has begun to move the job's files into place. That step can't be
// cancelled, because the old output may be partly gone.
func (j *job) placing() bool { return j.oldest().role == rolePlace && j.oldest().begun() }

// begun reports whether a batch of the stage was leased, or may have been by a previous leader.
func (s *stage) begun() bool {
	return s.withheld > 0 || slices.ContainsFunc(s.batches.List, func(s batching.Span[*batch]) bool { return s.Value.tries > 0 })
}

// jobDue fails a job if its deadline has passed. Otherwise it checks whether the job can run again.
func (l *Ledger) jobDue(job *job) {
	if d := job.Settings.Limits.GetDeadline().AsDuration(); d > 0 && l.now >= job.RunStartedAt().Add(d) && !job.placing() {
		cause := note.MissedDeadline.New("deadline", d.String())
		l.endJob(job, state.PhaseFailed, &facts.Fault{Class: model.ClassKilledTime, Reason: cause.Text, Causes: []*pb.Note{cause}})
		return
	}
	if stage := job.findStage(func(stage *stage) bool { return stage.tooManyInputs }); stage != nil {
		reason := fmt.Sprintf("stage %s reads more than %d outputs: make fewer with a larger --batch", model.StageLabel(stage.job.Plan, stage.index), l.cfg.MaxOutputs)
		l.endJob(job, state.PhaseFailed, &facts.Fault{Class: model.ClassFatal, Reason: reason})
		return
	}
	for _, stage := range job.openStages {
		l.checkStageEligibility(stage)
	}
	l.requeue(job)
}

// endJob ends a job as failed or cancelled.
func (l *Ledger) endJob(job *job, phase state.Phase, why *facts.Fault) {
	ended := l.endOf(job, phase, why)
	ended.Time = l.takeSlotTime(job)
	l.record(ended)
	l.closeJob(job)
}

// endOf returns the fact that would end a job now.
func (l *Ledger) endOf(job *job, phase state.Phase, why *facts.Fault) *facts.JobEnded {
	return &facts.JobEnded{
		At: int64(l.now), Job: uint64(job.ID), Phase: pb.JobState(phase), Fault: why,
		Resumable: l.resumable(job), Suspends: job.suspends(why), Numbered: job.lastBatch,
	}
}

// resumable reports whether a job could be continued if it failed now.
func (l *Ledger) resumable(job *job) bool {
	switch {
	case job.IsResultConsumedOnRead():
		return false
	case job.PlanOnly: // a plan-only job has no batches
		return false
	// A stream can be continued only if it has a plan, which holds its start position and its column types.
	case job.oldest().endless():
		return job.Plan != nil
	// The job continues an earlier job and has no plan yet. Retrying it would drop the earlier job's progress.
	case job.Settings.Earlier != 0 && job.Plan == nil:
		return false
	// A retry can't supply the missing uploads. Only a repeated submission can.
	case job.AwaitsUploads && job.ReopenedAt == 0:
		key := l.state.SubmissionKey(job.Settings.User, job.SubmissionKey)
		return key != nil && !key.IsTemporary && !job.Settings.Stream
	// Sent messages can't be taken back, so keep the job's progress, even in a retry of dead letters.
	case job.IsSendingResult():
		return true
	case job.ProgressBeforeRetry != nil: // a failed retry of dead letters reverts to the earlier result
		return false
	}
	// A job can't resume while it moves files into place, because its listing of the output folder would be stale.
	return job.oldest().role != rolePlace
}

// suspends reports whether a running retry of dead letters would keep its progress if it failed now with the given
// fault.
func (j *job) suspends(why *facts.Fault) bool {
	switch {
	// Either this is no retry of dead letters, or resumable decides these cases.
	case j.ProgressBeforeRetry == nil, j.IsResultConsumedOnRead(), j.IsSendingResult(), j.oldest().role == rolePlace:
		return false
	// Keep the progress, because no worker is left to remove the retry's staged files.
	case why.Interrupted:
		return true
	// Discard the progress, because the retry's staged files may be lost.
	case why.Class == model.ClassInputMissing, why.Class == model.ClassIneligible:
		return false
	}
	return j.Stages[0].IsComplete() && slices.ContainsFunc(j.Plan.Stages, model.RunsUserCode)
}

// endInterrupted ends a job that was still running when the previous process of a local run stopped. The caller
// then continues the job with a retry, which allows changing the job before any batch runs.
func (l *Ledger) endInterrupted(job *job) {
	hasStarted := func(stage *stage) bool {
		return stage.runsOnce() && len(stage.durable.AtMostOnceStarts.List)+len(stage.durable.FailedRanges.List) > 0
	}
	switch {
	// Leave the job running, because a retry could not continue it.
	case job.Settings.Stream, job.oldest().endless(), job.oldest().role == rolePlace, job.AwaitsUploads, job.PlanOnly:
	case job.findStage(hasStarted) != nil:
		l.endJob(job, state.PhaseFailed, &facts.Fault{Class: model.ClassExpired, Reason: noSecondAttempt, Interrupted: true})
	default:
		l.endJob(job, state.PhaseCancelled, &facts.Fault{Class: model.ClassCancelled, Reason: "interrupted", Interrupted: true})
	}
}

// closeJob releases the leases and outputs of an ended job, and schedules its expiry.
func (l *Ledger) closeJob(job *job) {
	for _, stage := range job.openStages {
		l.keepFindings(stage)
	}
	l.cancelAll(job, "the job has ended")
	delete(l.jobs, job.ID)
	l.keepHistory(job)
	l.totals.countEnd(job.PublicState())
	l.requeue(job)
	for _, stage := range job.openStages {
		l.endStage(stage)
	}
	delete(l.blaming, job.ID)
	job.user.jobs--
	if job.user.jobs == 0 {
		delete(l.users, job.user.name)
	}
	l.announceEnd(job.Job)
	l.spillRest(job.Job)
	l.expireAt(l.usualExpiry(job.Job))
	l.countEnded(job.Job, 1)
	l.prune()
	l.sweepTimers()
	l.passOnEnd(job)
}

// announceEnd announces a job's end, and deletes the outputs that the job no longer needs. Both happen once the end
// is durable.
func (l *Ledger) announceEnd(job *state.Job) {
	l.notifyJob(job.ID)
	result, letters := job.NeedsResultOrDeadLetters()
	if letters && !result {
		for i := range job.Stages {
			l.deferOrder(DropStage{job.ID, i})
		}
	}
	l.deferOrder(JobEnded{job.ID, job.Phase, !result && !letters})
}
