package ledger

import (
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/internal/blame"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/resources"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A job is live from its submission or retry until it ends. Its durable part is a state.Job, and while it is live, the
// leader also keeps the scheduling state that job_state.go declares. A live job goes through these steps:
//
//  1. startJob builds that state, and openStage does the same for each stage that can run.
//  2. After every change to the job, requeueJob decides whether it waits in a queue for a worker.
//  3. When the job is done, fails or is cancelled, its end is logged, and releaseEndedJob frees its leases and
//     outputs. The durable part remains until the job expires; see job_expiry.go.

// startJob makes a job live. The job may be new, retried, or inherited from the previous leader.
func (l *Ledger) startJob(durableJob *state.Job) *job {
	job := &job{Job: durableJob, awaitingLeaseSince: l.now, idleSlotTimeAtLastLog: l.totalIdleSlotTime}
	job.weightThousandths = weightThousandths(job.Settings)
	job.stepLimits = durableJob.StepLimits()
	job.initRateLimiters()

	job.fairShare = l.getOrCreateFairShare(job)
	job.virtualTime = job.fairShare.virtualClock
	job.user = job.fairShare.user
	job.user.liveJobCount++
	l.liveJobs[job.ID] = job
	l.endedJobs.remove(job.ID)
	setMembership(l.jobsWithLocalOutputs, job, job.HasLocalOutputs())
	l.startJobHistory(job)
	job.setDataFolders(job.Plan)

	for _, durable := range durableJob.Stages {
		job.lastBatchNumber += uint32(durable.CumulativeTotals().BatchCount)
	}
	job.lastBatchNumber = max(job.lastBatchNumber, durableJob.LastBatchNumber)
	l.releaseEndedAndStartNextStages(job)

	if durableJob.Settings.StartAfter.AsDuration() > 0 {
		l.setJobTimer(job, max(job.StartsAt(), l.now), l.failOrRequeueJob)
	}
	if deadline := durableJob.Settings.Limits.GetDeadline().AsDuration(); deadline > 0 {
		l.setJobTimer(job, durableJob.RunStartedAt().Add(deadline), l.failOrRequeueJob)
	}
	if job.AwaitsUploads {
		l.handleUploadProgressed(UploadProgressed{Job: job.ID})
		l.setJobTimer(job, job.lastUploadAt.Add(l.cfg.UploadIdleTimeout), l.failJobIfUploadStalled)
	}
	job.lastRunnableAt = l.now
	l.scheduleRunnableCheck(job)
	l.scheduleLocalBuildCheck(job)
	l.requeueJob(job)
	return job
}

// openStage sets up the scheduling state of an open stage. If the stage reads too many outputs, openStage first sets
// up merges of those outputs.
func (l *Ledger) openStage(job *job, index int) {
	durable := job.Stages[index]
	stage := &stage{
		job:                       job,
		index:                     index,
		indexOrMergeConsumerIndex: index,
		role:                      roleForStage(job.Job, index),
		durable:                   durable,
		plan:                      job.StagePlan(index),
		factsRequiredByLeases:     l.state.FactCount,
		permittedCallsByStep:      map[uint32]int{},
	}
	stage.costs.guessSpeed(float64(durable.DoneRanges.PositionCount), durable.TotalBatchTime)

	// A merge runs as a stage of its own, over the positions of the earlier stage whose outputs it merges.
	mergedIndex, merges := l.nextInputMergeRound(stage)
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
		stage.needs = resources.TotalsForStage(stage.plan)
	}

	if stage.readsSource() {
		stage.layout = batching.NewScanLayout(job.Plan, stage.plan)
	} else if stage.readsUpstreamRecords() && !stage.readsPipelineQueue() {
		stage.assignInputPositions()
	}
	if job.IsInPipeline(index) {
		l.initPipelineStage(stage)
	}

	stage.readsJobInput = stage.runsPlanSteps() && model.ReadsJobInput(job.Plan, stage.plan)
	stage.userSteps = jobspec.UserCodeSteps(stage.plan.GetSteps())
	stage.limits = l.stageBatchLimits(stage)
	stage.hostBlame = blame.NewHostFailureTracker(l.cfg.Fleet.LeaseDuration, stage.isUnbounded())
	stage.initBottleneckMetrics()
	stage.initLeaseThrottle()
	stage.callBatchSizer.Settings = stage.userCallTraits()
	stage.callBatchSizer.Urgency = stage.resultUrgency()
	stage.callBatchSizer.RunsSlowInvocationsAlone = stage.runsOnlyInvocations()
	l.spillOversizedInputs(stage)
	stage.group = l.acquireWorkerGroup(stage)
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
		l.spillInlineOutputs(stage, index, span, state.MaxInlineGroupBytes)
	}
	l.restoreFailedBatches(stage)
}

// restoreFailedBatches makes a batch of each range that has failed before. Because the batch has the same bounds, it
// continues with the range's record.
func (l *Ledger) restoreFailedBatches(stage *stage) {
	for _, span := range stage.durable.FailedRanges.List {
		batch := l.addBatch(stage, span.From, span.To)
		if span.Value.ExtraAttemptState > 0 {
			batch.recordRetriedCalls()
		}
		if host := span.Value.HostToAvoid; host != "" {
			l.jobsWithFailedAttempts[stage.job.ID] = true
			batch.failuresBlamedOnHosts = stage.hostBlame.RecordFailure(l.now, blame.WorkerLocation{Host: host}, nil)
		}

		if batch.nextCallRetryNumber() > 0 {
			l.delayUntilRetry(batch, span.Value.PostponedRetry)
		} else {
			l.backOffBatch(batch)
		}
	}
}

// releaseEndedStage releases the ledger's resources for a stage that has ended.
func (l *Ledger) releaseEndedStage(stage *stage) {
	for len(stage.waitingClaims) > 0 {
		l.releaseClaim(stage.waitingClaims[0])
	}
	l.endStageProcesses(stage)
	l.releaseWorkerGroup(stage.group)
	if stage.pipeline.jobWideWorkerGroup != nil {
		l.releaseWorkerGroup(stage.pipeline.jobWideWorkerGroup)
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
		if isLive && stage.isThrottledByRateLimit() {
			l.tryRelaxLeaseThrottle(stage)
		}
		isSchedulable := isLive && l.checkStageLeasable(stage).Kind == placement.OK && l.hasLeasableBatch(stage)
		if isSchedulable && !stage.isSchedulable {
			l.needsOfferToAllWorkers = true // idle workers may take the new work
			stage.schedulableSince = l.now
		}
		stage.isSchedulable = isSchedulable
	}

	job.updateStreamInterruption()

	// The first schedulable stage determines the worker group in whose queue the job waits.
	first := job.firstSchedulableStage()
	hasWork := first != nil
	if job.queue != nil && (!hasWork || job.queue.group != job.workerGroupForScheduling(first)) {
		l.dequeueJob(job)
	}
	if hasWork && job.queue == nil {
		l.enqueueJob(job, job.workerGroupForScheduling(first))
	}
	setMembership(l.atypicalJobs, job, hasWork && job.isAtypical())
	setMembership(l.activeUnqueuedJobs, job, isLive && !hasWork && !l.isOnHold(job, l.now))
	l.recordJobWaitReason(job)
	for _, stage := range job.openStages {
		l.releaseSurplusClaims(stage)
		if isLive {
			l.scheduleResolutionOfStrandedSuspects(stage)
		}
	}
}

// hasLeasableBatch reports whether a stage has a batch that could be leased now.
func (l *Ledger) hasLeasableBatch(stage *stage) bool {
	_, _, hasFreeRange := l.firstFreeRange(stage)
	return hasFreeRange || slices.ContainsFunc(stage.readyBatches, l.inLeasableRange) || l.needsStreamExecutor(stage)
}

// isMovingOutputIntoPlace reports whether a worker has begun to move the job's files into place. That step can't be
// cancelled, because the old output may be partly gone.
func (j *job) isMovingOutputIntoPlace() bool {
	return j.oldestOpenStage().role == roleMoveFiles && j.oldestOpenStage().hasBeenLeased()
}

// hasBeenLeased reports whether a batch of the stage was leased, or may have been by a previous leader.
func (s *stage) hasBeenLeased() bool {
	wasLeased := func(span batching.Span[*batch]) bool { return span.Value.leasesGranted > 0 || span.Value.hasFailed() }
	return s.heldBackAfterFailoverUpTo > 0 || slices.ContainsFunc(s.batches.List, wasLeased)
}

// failOrRequeueJob is the callback of most of a job's timers. It fails the job if its deadline has passed or a stage
// has too many inputs. Otherwise it checks whether the job can run again.
func (l *Ledger) failOrRequeueJob(job *job) {
	deadline := job.Settings.Limits.GetDeadline().AsDuration()
	isOverdue := deadline > 0 && l.now >= job.RunStartedAt().Add(deadline)
	if isOverdue && !job.isMovingOutputIntoPlace() {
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
		At: int64(l.now), Job: uint64(job.ID), Phase: pb.JobState(phase), Failure: failure,
		IsResumable: l.isResumable(job), SuspendsRetry: job.keepsDeadLetterRetryProgress(failure),
		LastBatchNumber: job.lastBatchNumber,
	}
}

// isResumable reports whether a job could be continued if it failed now.
func (l *Ledger) isResumable(job *job) bool {
	switch {
	case job.IsResultConsumedOnRead(), job.PlanOnly:
		return false
	case job.oldestOpenStage().isUnbounded():
		// A stream's plan holds its start position and its column types. Without one, a retry plans the stream again.
		return job.Plan != nil || !job.AwaitsUploads && job.Settings.ContinuedJob == 0 && job.Settings.WriterJob == 0
	case job.Settings.ContinuedJob != 0 && job.Plan == nil:
		// The job continues an earlier job and has no plan yet. Retrying it would drop the earlier job's progress.
		return false
	case job.AwaitsUploads && job.LastRetriedAt == 0:
		// A retry can't supply the missing uploads. Only a repeated submission can.
		return l.state.UserChosenKey(job.Job) != "" && !job.Settings.IsStream
	case job.IsSendingResult():
		// Sent messages can't be taken back, so keep the job's progress, even in a retry of dead letters.
		return true
	case job.ProgressBeforeRetry != nil:
		// A failed retry of dead letters reverts to the earlier result.
		return false
	}
	// A job can't resume while it moves files into place, because its listing of the output folder would be stale.
	return job.oldestOpenStage().role != roleMoveFiles
}

// keepsDeadLetterRetryProgress reports whether a running retry of dead letters would keep its progress if it failed now
// with the given failure.
func (j *job) keepsDeadLetterRetryProgress(failure *facts.JobFailure) bool {
	switch {
	case j.ProgressBeforeRetry == nil:
		// This is no retry of dead letters.
		return false
	case j.IsResultConsumedOnRead(), j.IsSendingResult(), j.oldestOpenStage().role == roleMoveFiles:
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
	isStream := job.Settings.IsStream || job.oldestOpenStage().isUnbounded()
	if isStream || job.oldestOpenStage().role == roleMoveFiles || job.AwaitsUploads || job.PlanOnly {
		return // leave the job running, because a retry could not continue it
	}
	usedOnlyAttempt := func(stage *stage) bool {
		return stage.isAtMostOnce() && len(stage.durable.StartedAtMostOnceBatches.List)+len(stage.durable.FailedRanges.List) > 0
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
		l.saveStageBottlenecks(stage)
	}

	l.cancelAllBatches(job, "the job has ended")
	delete(l.liveJobs, job.ID)
	l.endedJobs.add(job.Job)
	delete(l.jobsWithLocalOutputs, job)
	l.archiveJobHistory(job)
	l.forgetShapeIfFailed(job)
	l.counters.countEndedJob(job.ClientVisibleState())

	l.requeueJob(job) // removes the job from its queue, now that it isn't live
	for _, stage := range job.openStages {
		l.releaseEndedStage(stage)
	}
	delete(l.jobsWithFailedAttempts, job.ID)
	job.user.liveJobCount--
	if job.user.liveJobCount == 0 {
		delete(l.usersByName, job.user.name)
	}

	l.announceJobEnd(job.Job)
	l.spillEndedJobOutputs(job.Job)
	l.scheduleJobExpiry(l.defaultJobExpiry(job.Job))
	l.adjustPrunableJobCount(job.Job, 1)
	l.answerWaitingSubmissions(job.Job)
	l.pruneEndedJobs()

	l.maybeSweepOrphanedTimers()
	l.propagateEndToBookmarkJobs(job)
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
