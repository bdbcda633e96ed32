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

// A job is live from its submission or retry until it ends. Its durable part is a state.Job, and while it is live, the
// leader also keeps the scheduling state that job_state.go declares. A live job goes through these steps:
//
//  1. startJob builds that state, and openStage does the same for each stage that can run.
//  2. After every change to the job, requeueJob decides whether it waits in a queue for a worker.
//  3. When the job is done, fails or is cancelled, its end is logged, and releaseEndedJob frees its leases and
//     outputs.
//
// The durable part outlives the end, so that clients can read the result or retry the job; see job_expiry.go.

// job is the state of a live job that exists only in the leader's memory.
type job struct {
	*state.Job
	openStages []*stage // one per open stage, oldest first; never empty
	user       *user
	fairShare  *fairShare
	queue      *jobQueue // nil while the job has nothing to lease
	queueIndex int       // the job's index in queue
	// virtualTime is the work granted so far, divided by the job's weight. Keep it in the same cache line as fairShare
	// and queueIndex.
	virtualTime            float64
	leaseCount             int    // number of active leases
	runningSlots           int    // the slots of the job's leases, not counting queued leases
	lastBatchNumber        uint32 // the number of the newest batch
	refusedOutcomes        int64
	deadLettersSpilledUpTo model.Position // dead letters up to here are being spilled
	unloggedSlotTime       model.SlotTime // the slot time that is not logged yet
	slotTimeLoggedAt       model.Time     // when the slot time was last logged
	fleetIdleAtLastLog     time.Duration  // the ledger's total idle time at slotTimeLoggedAt
	resultSentUpTo         model.Position // a read-once result is sent up to here
	resultRetainedUpTo     model.Position // the sent outputs are kept in inline groups up to here

	weightThousandths int64      // the job's scheduling weight, in thousandths
	pendingCostNanos  int64      // the estimated cost of the job's active leases, in nanoseconds
	waitingSince      model.Time // when the job was last queued or got a lease

	// firstStepNeeds is JobSubmitted.FirstStepNeeds. It serves only to avoid futile preemptions, so it isn't logged.
	firstStepNeeds needs.Sum

	// reservation is the claim of one of the job's batches on a worker, or nil.
	reservation      *workerReservation
	stepLimits       jobspec.StepLimits
	stepRateLimiters []rateLimiter // the rate limit of each step, parallel to stepLimits
	cutOffAttempts   placement.LostAttempts
	pendingFailure   *pendingFailure // a failure that will soon end the job, or nil
	badHosts         []badHost       // the hosts that their pools should try last, the latest last

	migrations      []*outputMigration // requests to the shuffle servers that a reader could not reach
	unclaimedCopies []unclaimedShuffleCopy

	lastUploadAt   model.Time // when the job's client last uploaded data
	lastRunnableAt model.Time // when a worker last ran the job, or was able to run it

	hasSignificantLinkWait bool // an attempt has waited noticeably for a network link; see recordLinkWait

	history              *history.History
	wantedSlotsSampledAt model.Time // when the job's wanted slots were last sampled for its timeline
}

// stage is the scheduling state of an open stage. Each position of the stage is done, belongs to a batch, or is
// free.
type stage struct {
	job   *job
	index int // the stage number used in the ranges of this stage's leases
	// targetStageIndex is the number of the open stage. For a merge, this is the stage that will read the merged
	// outputs.
	targetStageIndex int
	isSchedulable    bool // the stage had a batch to lease when requeueJob last ran
	leaseCount       int  // number of active leases
	role             stageRole
	group            *workerGroup
	needs            needs.Sum // the resources that each lease needs
	durable          *state.Stage
	plan             *workpb.StagePlan // nil for planning
	userSteps        []*workpb.Step    // the stage's programs and functions
	limits           *pb.StepLimits    // the limits of the stage's batches
	layout           *batching.Layout  // set if the stage's positions locate records
	upstreamReads    []*workpb.StageRead
	inputSizes       batching.ExchangeInput // the sizes of the outputs that the stage reads
	// inputsByPosition maps positions to inputs, if the stage's positions are the records of earlier stages.
	inputsByPosition batching.Spans[*state.OutputSpan]
	freePositions    batching.PositionSet // positions that are not cut yet
	batches          batching.Spans[*batch]
	duplicateLeases  []*lease             // leases whose ranges are also being processed by speculative attempts
	speculatedRanges batching.PositionSet // ranges that have had a speculative attempt; each gets only one
	readyBatches     []*batch             // the batches in batchReady, by position

	// withheldUpTo is the position up to which the previous leader may have granted leases. It is 0
	// once that leader's workers have reported.
	withheldUpTo       model.Position
	ineligibilities    ineligibilityList    // workers that can't run the stage
	requiredFacts      uint64               // the number of facts that the stage's leases depend on
	highWaterIncreases []highWaterIncrease  // this leader's LeaseHighWaterSet facts, ascending; about 16
	spillsInProgress   map[model.Range]bool // the start positions of the inline groups that are being spilled into objects
	awaitsSpill        bool                 // the inputs are too large for a lease until they are spilled
	hasTooManyInputs   bool                 // the stage reads more than MaxOutputsReadPerStage outputs
	wasRebalanced      bool                 // the stage was cut again for idle slots; see stage_rebalance.go

	speed             speedEstimate
	costs             stageCosts
	bottleneckMeter   bottleneck.StageMetrics
	callBatchSizer    batching.CallSizer
	recordsReturnedAt model.Time // when a lease last gave back some of its positions

	// alreadyCalledPositions holds the positions that the user's code has seen in attempts whose results were
	// discarded.
	alreadyCalledPositions batching.PositionSet
	// firstFatalBadBatch is the first bad record that will fail the job, unless a LIMIT is reached before that record.
	// It may be nil.
	firstFatalBadBatch    *batch
	firstFailedInvocation *facts.JobFailure // describes the first failed invocation that this leader has seen; may be nil

	// slotOwners are the leases that share their slots with slot sharers. The first slot owner gets the next slot
	// sharer.
	slotOwners []*lease

	throttle      rateThrottle
	breaker       circuitBreaker
	diskFullPause diskFullPause
	hostBlame     *blame.HostTracker
	// lastEligibleWorker is the worker that hasEligibleWorker has found last, or nil.
	lastEligibleWorker    *workers.Worker
	mayHaveSuspectBatches bool       // some batch may be in the phase batchSuspect
	lastSuccessAt         model.Time // the time of the last success
	streamStatusText      string     // a stream's status, as last reported by any of its leases

	streamStatus *pb.StreamStatus // a stream's latest status report; see recordStreamStatus
	executors    executorSet
	pipeline     pipelineState

	knownMinBatchDuration time.Duration // the highest lower bound on a batch's duration
	totalWorkTime         time.Duration // the total duration of the batches finished under this leader
	// totalSharedLinkWait is the part of that duration that was spent on a shared link. More workers can't shorten it.
	totalSharedLinkWait  time.Duration
	permittedCallsByStep map[uint32]int // how many calls this leader has permitted, for each step
}

// lease is a worker's right to attempt a batch.
type lease struct {
	fence model.Fence
	batch *batch
	// kind is the batch's kind at the time of the grant. If the lease is a duplicate, the batch's kind may have
	// changed since.
	kind           model.LeaseKind
	worker         *workers.Worker
	grantedAt      model.Time
	slots          int
	gpus           needs.Devices
	shufflePartner *workpb.ShuffleServer // nil if the output goes to the store, or if the lease was adopted
	// timeSliceEndsAt is when the time slice of the lease's reused process ends. It is 0 if the lease starts a new
	// process.
	timeSliceEndsAt    model.Time
	estimatedCostNanos int64         // the estimated work charged to the job, in nanoseconds
	timeout            time.Duration // the attempt's time limit; 0 for none
	callStartWindow    time.Duration // how long the batch may start new calls; see Lease.call_start_window
	hasSlot            bool          // the lease has a slot, judging by the grant order
	startedAt          model.Time    // when the lease got its slot
	isStartConfirmed   bool          // the worker has reported that the lease has started
	// hasWorkerToItself is true if the batch is isolated, and the worker has had no other lease since this lease
	// started.

	hasWorkerToItself bool
	isDuplicate       bool // speculative attempts also process the lease's range

	lastProgress         *workpb.Progress     // the last reported progress, or nil
	slowRecord           string               // the slow record named in the last progress report
	runningPrograms      []*pb.RunningProgram // the running programs in the last progress report
	reportedFractionDone float32              // the fraction done, according to the last progress report
	lastProgressAt       model.Time           // when the reported progress last changed
	ageAtLastProgress    time.Duration        // the lease's ageExcludingLinkWait at lastProgressAt
	linkWait             linkWaitReport
	nextRecallAt         model.Time // the earliest time of the lease's next recall

	// wasReadopted is true if the lease ended earlier in this term and was adopted again. Its failure has already
	// been counted.
	wasReadopted bool
	// unsentGrantSession is the session to which the lease's grant has yet to be sent, or 0; see
	// lease_unsent_grants.go.
	unsentGrantSession model.SessionID

	historyAttempt history.Attempt
	// ranBeforeAdoption is true if the lease was adopted while it was running, and has not reported progress since.
	ranBeforeAdoption bool
	// outcome is the outcome that ends the lease. It is nil if that outcome is refused.
	outcome *workpb.Outcome
}

// jobLeases returns a job's active leases, in no order.
func (l *Ledger) jobLeases(job *job) (leases []*lease) {
	if job == nil || job.leaseCount == 0 {
		return nil
	}
	for _, stage := range job.openStages {
		leases = append(leases, stage.activeLeases()...)
	}
	return leases
}

// activeLeases returns a stage's leases, in no order.
func (s *stage) activeLeases() []*lease {
	leases := slices.Concat(s.duplicateLeases, s.executors.leases)
	for _, span := range s.batches.List {
		if batch := span.Value; batch.phase == batchLeased {
			leases = append(leases, batch.lease)
		}
	}
	return leases
}

// startJob makes a job live. The job may be new, retried, or inherited from the previous leader.
func (l *Ledger) startJob(durableJob *state.Job) *job {
	job := &job{Job: durableJob, weightThousandths: 1000, fleetIdleAtLastLog: l.totalIdleSlotTime}
	if w := durableJob.Settings.Weight; w > 0 {
		job.weightThousandths = max(int64(w*1000), 1)
	}
	job.stepLimits = durableJob.StepLimits()
	job.initRateLimiters()

	job.fairShare = l.getOrCreateShare(job)
	job.user = job.fairShare.user
	job.user.liveJobCount++
	l.liveJobs[job.ID] = job
	l.startJobHistory(job)

	for _, durable := range durableJob.Stages {
		job.lastBatchNumber += uint32(durable.AllRoundTotals().BatchCount)
	}
	job.lastBatchNumber = max(job.lastBatchNumber, durableJob.LastBatchNumber)
	l.updateOpenStages(job)

	if delay := durableJob.Settings.StartDelay.AsDuration(); delay > 0 {
		l.setJobTimer(job, max(durableJob.SubmittedAt.Add(delay), l.now), l.recheckJob)
	}
	if deadline := durableJob.Settings.Limits.GetDeadline().AsDuration(); deadline > 0 {
		l.setJobTimer(job, durableJob.RunStartedAt().Add(deadline), l.recheckJob)
	}
	if job.AwaitsUploads {
		l.handleUploadProgressed(UploadProgressed{Job: job.ID})
		l.setJobTimer(job, job.lastUploadAt.Add(l.cfg.UploadIdleTimeout), l.failJobIfUploadStalled)
	}

	job.lastRunnableAt = l.now
	l.scheduleRunnableCheck(job)
	l.requeueJob(job)
	return job
}

// openStage sets up the scheduling state of an open stage. If the stage reads too many outputs, openStage first sets
// up merges of those outputs.
func (l *Ledger) openStage(job *job, index int) {
	durable := job.Stages[index]
	stage := &stage{
		job:                  job,
		index:                index,
		targetStageIndex:     index,
		role:                 roleForStage(job.Job, index),
		durable:              durable,
		plan:                 job.StagePlan(index),
		requiredFacts:        l.state.FactCount,
		permittedCallsByStep: map[uint32]int{},
		costs:                stageCosts{byWorker: map[model.WorkerID]*batching.CostModel{}},
	}
	stage.speed.setInitialEstimate(float64(durable.DoneRanges.PositionCount), durable.TotalBatchTime)

	// A merge runs as a stage of its own, over the positions of the earlier stage whose outputs it merges.
	mergedIndex, merges := l.nextMergeRound(stage)
	switch {
	case index == 0: // planning has no inputs
	case len(merges) > 0:
		stage.index = mergedIndex
		stage.role = roleMerge
		stage.durable = job.Stages[mergedIndex]
		stage.plan = job.StagePlan(mergedIndex)
		// A merge needs the stage's reads only to spill the inputs.
		stage.upstreamReads = model.StageReads(job.Plan, index)
	default:
		l.recordStageInputSizes(stage)
		stage.needs = needs.Of(stage.plan)
	}

	if stage.readsSource() {
		stage.layout = batching.NewScanLayout(job.Plan, stage.plan)
	} else if stage.isCutByUpstreamRecords() && !stage.readsPipelineQueue() {
		stage.assignInputPositions()
	}
	if job.IsInPipeline(index) {
		l.initPipelineStage(stage)
	}

	stage.userSteps = jobspec.UsersSteps(stage.plan.GetSteps())
	stage.limits = l.stageBatchLimits(stage)
	stage.hostBlame = blame.NewHostTracker(l.cfg.Fleet.LeaseDuration, stage.isUnbounded())
	stage.initBottleneckMeter()
	stage.initThrottle()
	stage.callBatchSizer.Settings = stage.callPlan()
	stage.callBatchSizer.Urgency = stage.resultUrgency()
	stage.callBatchSizer.IsolatesSlowInvocations = stage.runsOnlyInvocations()
	l.spillOversizedInputs(stage)
	stage.group = l.acquireGroup(stage)
	job.openStages = append(job.openStages, stage)

	// A merge's batches are known in advance.
	if stage.role == roleMerge {
		for _, r := range merges {
			l.makeBatchReady(l.addBatch(stage, r[0], r[1]))
		}
		return
	}

	// Any other stage resumes from its durable state: the positions that are neither done nor failed are free.
	stage.freePositions.Add(0, durable.PositionCount)
	for i := range durable.DoneRanges.List {
		span := &durable.DoneRanges.List[i]
		stage.freePositions.Subtract(span.From, span.To)
		l.spillInlineGroup(stage, index, span, state.MaxInlineGroupBytes)
	}
	l.restoreFailedBatches(stage)
}

// restoreFailedBatches makes a batch of each range that has failed before, with the same bounds and the logged
// attempts.
func (l *Ledger) restoreFailedBatches(stage *stage) {
	for _, span := range stage.durable.FailedRanges.List {
		batch := l.addBatch(stage, span.From, span.To)
		batch.attemptsUsed = span.Value.AttemptsUsed
		batch.firstFailedAt = l.now
		batch.lastErr = attemptError{class: span.Value.Class, failure: span.Value.Detail}
		batch.needsIsolation = span.Value.NeedsIsolation

		// The range may be half of a split batch, which inherits the batch's failure without having run itself.
		mayBeNewHalf := stage.job.allowsBadRecords() && batch.lastErr.class != model.ClassExpired
		batch.rerunForbidden = batch.isAtMostOnce() && batch.attemptsUsed > 0 && !mayBeNewHalf
		if span.Value.ExtraAttemptState > 0 {
			batch.recordFailedCall()
			batch.usedExtraAttempt = true
			// An older snapshot can have ExtraCallLeft even with --retries 0.
			batch.rerunForbidden = batch.isAtMostOnce() || span.Value.ExtraAttemptState == state.NoAttemptLeft
		}
		if host := span.Value.HostToAvoid; host != "" {
			l.jobsWithFailures[stage.job.ID] = true
			batch.blamedFailure = stage.hostBlame.RecordFailure(l.now, blame.Location{Host: host}, nil)
		}

		if retry := span.Value.PostponedRetry; batch.canMakePostponedRetry(retry) {
			l.delayUntilRetry(batch, retry)
		} else {
			l.backOffBatch(batch)
		}
	}
}

// releaseStage releases the ledger's resources for a stage that has ended.
func (l *Ledger) releaseStage(stage *stage) {
	l.endStageProcesses(stage)
	l.releaseGroup(stage.group)
	if stage.pipeline.jobWideGroup != nil {
		l.releaseGroup(stage.pipeline.jobWideGroup)
	}
}

// requeueJob puts a job into the right queue, or removes the job from its queue if it has nothing to lease. Call it
// after any change to the job.
func (l *Ledger) requeueJob(job *job) {
	isLive := l.liveJobs[job.ID] == job
	l.resizePipelineQueues(job)
	if isLive {
		l.resolvePendingFailure(job)
	}

	for _, stage := range job.openStages {
		if isLive && stage.isThrottled() {
			l.tryRelaxThrottle(stage)
		}
		isSchedulable := isLive && l.checkStageLeasable(stage).Kind == placement.OK && l.hasLeasableBatch(stage)
		if isSchedulable && !stage.isSchedulable {
			l.needsFleetPass = true // idle workers may take the new work
			if l.prefersWarmWorkers(stage) {
				l.startWarmWorkerWait(stage)
			}
		}
		stage.isSchedulable = isSchedulable
	}

	// The first schedulable stage determines the worker group in whose queue the job waits.
	first := job.firstSchedulableStage()
	hasWork := first != nil
	if job.queue != nil && (!hasWork || job.queue.group != job.schedulingGroup(first)) {
		l.dequeueJob(job)
	}
	if hasWork && job.queue == nil {
		l.enqueueJob(job, job.schedulingGroup(first))
	}

	l.recordBottleneckWait(job)
	if job.reservation != nil {
		l.dropStaleReservation(job.reservation)
	}
}

// hasLeasableBatch reports whether a stage has a batch that could be leased now.
func (l *Ledger) hasLeasableBatch(stage *stage) bool {
	_, _, hasFreeRange := l.firstFreeRange(stage)
	return hasFreeRange || slices.ContainsFunc(stage.readyBatches, l.inLeasableRange) || l.needsExecutor(stage)
}

// isMovingFiles reports whether a worker has begun to move the job's files into place. That step can't be
// cancelled, because the old output may be partly gone.
func (j *job) isMovingFiles() bool {
	return j.oldestStage().role == roleMoveFiles && j.oldestStage().hasBeenLeased()
}

// hasBeenLeased reports whether a batch of the stage was leased, or may have been by a previous leader.
func (s *stage) hasBeenLeased() bool {
	wasLeased := func(span batching.Span[*batch]) bool { return span.Value.leasesGranted > 0 }
	return s.withheldUpTo > 0 || slices.ContainsFunc(s.batches.List, wasLeased)
}

// recheckJob is the callback of most of a job's timers. It fails the job if its deadline has passed or a stage has too
// many inputs. Otherwise it checks whether the job can run again.
func (l *Ledger) recheckJob(job *job) {
	deadline := job.Settings.Limits.GetDeadline().AsDuration()
	isOverdue := deadline > 0 && l.now >= job.RunStartedAt().Add(deadline)
	if isOverdue && !job.isMovingFiles() {
		cause := note.MissedDeadline.New("deadline", deadline.String())
		failure := &facts.JobFailure{Class: model.ClassKilledTime, Reason: cause.Text, ReasonNotes: []*pb.Note{cause}}
		l.endJob(job, state.PhaseFailed, failure)
		return
	}

	if stage := job.findStage(func(stage *stage) bool { return stage.hasTooManyInputs }); stage != nil {
		reason := fmt.Sprintf("stage %s reads more than %d outputs: make fewer with a larger --batch",
			model.StageLabel(stage.job.Plan, stage.index), l.cfg.MaxOutputsReadPerStage)
		l.endJob(job, state.PhaseFailed, &facts.JobFailure{Class: model.ClassFatal, Reason: reason})
		return
	}

	for _, stage := range job.openStages {
		l.recheckStageEligibility(stage)
	}
	l.requeueJob(job)
}

// endJob ends a job as failed or cancelled.
func (l *Ledger) endJob(job *job, phase state.Phase, failure *facts.JobFailure) {
	ended := l.newJobEndedFact(job, phase, failure)
	ended.SlotTime = l.takeUnloggedSlotTime(job)
	l.logFact(ended)
	l.releaseEndedJob(job)
}

// newJobEndedFact returns the fact that would end a job now.
func (l *Ledger) newJobEndedFact(job *job, phase state.Phase, failure *facts.JobFailure) *facts.JobEnded {
	return &facts.JobEnded{
		At:              int64(l.now),
		Job:             uint64(job.ID),
		Phase:           pb.JobState(phase),
		Failure:         failure,
		IsResumable:     l.isResumable(job),
		SuspendsRetry:   job.keepsRetryProgress(failure),
		LastBatchNumber: job.lastBatchNumber,
	}
}

// isResumable reports whether a job could be continued if it failed now.
func (l *Ledger) isResumable(job *job) bool {
	switch {
	case job.IsResultConsumedOnRead(), job.PlanOnly:
		return false
	case job.oldestStage().isUnbounded():
		// A stream can be continued only if it has a plan, which holds its start position and its column types.
		return job.Plan != nil
	case job.Settings.ContinuedJob != 0 && job.Plan == nil:
		// The job continues an earlier job and has no plan yet. Retrying it would drop the earlier job's progress.
		return false
	case job.AwaitsUploads && job.ReopenedAt == 0:
		// A retry can't supply the missing uploads. Only a repeated submission can.
		key := l.state.SubmissionKey(job.Settings.User, job.SubmissionKey)
		return key != nil && !key.IsTemporary && !job.Settings.IsStream
	case job.IsSendingResult():
		// Sent messages can't be taken back, so keep the job's progress, even in a retry of dead letters.
		return true
	case job.ProgressBeforeRetry != nil:
		// A failed retry of dead letters reverts to the earlier result.
		return false
	}
	// A job can't resume while it moves files into place, because its listing of the output folder would be stale.
	return job.oldestStage().role != roleMoveFiles
}

// keepsRetryProgress reports whether a running retry of dead letters would keep its progress if it failed now with the
// given failure.
func (j *job) keepsRetryProgress(failure *facts.JobFailure) bool {
	switch {
	case j.ProgressBeforeRetry == nil:
		// This is no retry of dead letters.
		return false
	case j.IsResultConsumedOnRead(), j.IsSendingResult(), j.oldestStage().role == roleMoveFiles:
		// isResumable decides these cases.
		return false
	case failure.WasInterrupted:
		// Keep the progress, because no worker is left to remove the retry's staged files.
		return true
	case failure.Class == model.ClassInputMissing, failure.Class == model.ClassIneligible:
		// Discard the progress, because the retry's staged files may be lost.
		return false
	}
	return j.Stages[0].IsComplete() && slices.ContainsFunc(j.Plan.Stages, model.RunsUserCode)
}

// endInterruptedLocalJob ends a job that was still running when the previous process of a local run stopped. The caller
// then continues the job with a retry, which allows changing the job before any batch runs.
func (l *Ledger) endInterruptedLocalJob(job *job) {
	isStream := job.Settings.IsStream || job.oldestStage().isUnbounded()
	if isStream || job.oldestStage().role == roleMoveFiles || job.AwaitsUploads || job.PlanOnly {
		return // leave the job running, because a retry could not continue it
	}

	usedOnlyAttempt := func(stage *stage) bool {
		return stage.isAtMostOnce() && len(stage.durable.AtMostOnceStarts.List)+len(stage.durable.FailedRanges.List) > 0
	}
	if job.findStage(usedOnlyAttempt) != nil {
		l.endJob(job, state.PhaseFailed, &facts.JobFailure{Class: model.ClassExpired, Reason: reasonRerunForbidden, WasInterrupted: true})
		return
	}
	l.endJob(job, state.PhaseCancelled, &facts.JobFailure{Class: model.ClassCancelled, Reason: "interrupted", WasInterrupted: true})
}

// releaseEndedJob releases the leases and outputs of an ended job, and schedules its expiry.
func (l *Ledger) releaseEndedJob(job *job) {
	for _, stage := range job.openStages {
		l.saveStageFindings(stage)
	}

	l.cancelAllBatches(job, "the job has ended")
	delete(l.liveJobs, job.ID)
	l.archiveJobHistory(job)
	l.counters.countEndedJob(job.PublicState())

	l.requeueJob(job) // removes the job from its queue, now that it isn't live
	for _, stage := range job.openStages {
		l.releaseStage(stage)
	}
	delete(l.jobsWithFailures, job.ID)
	job.user.liveJobCount--
	if job.user.liveJobCount == 0 {
		delete(l.usersByName, job.user.name)
	}

	l.announceJobEnd(job.Job)
	l.spillEndedJobOutputs(job.Job)
	l.scheduleJobExpiry(l.defaultJobExpiry(job.Job))
	l.adjustPrunableCount(job.Job, 1)
	l.pruneEndedJobs()

	l.maybeSweepOrphanedTimers()
	l.propagateEndToLinkedJobs(job)
}

// announceJobEnd announces a job's end, and deletes the outputs that the job no longer needs. Both happen once the end
// is durable.
func (l *Ledger) announceJobEnd(job *state.Job) {
	l.notifyJobChanged(job.ID)
	keepsResult, keepsDeadLetters := job.NeedsResultOrDeadLetters()
	if keepsDeadLetters && !keepsResult {
		for i := range job.Stages {
			l.emitWhenDurable(DropStageOutputs{Job: job.ID, Stage: i})
		}
	}
	l.emitWhenDurable(AnnounceJobEnded{Job: job.ID, Phase: job.Phase, DropOutputs: !keepsResult && !keepsDeadLetters})
}
