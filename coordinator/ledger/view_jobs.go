package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// This file builds the view of a job, which is what clients see as its status.

// JobView returns a view of a job as of the given time.
func (l *Ledger) JobView(id model.JobID, at model.Time) (placement.JobView, bool) {
	durableJob := l.state.Job(id)
	if durableJob == nil {
		return placement.JobView{}, false
	}
	return l.buildJobView(durableJob, max(at, l.now)), true
}

// buildJobView combines a job's durable state with, if the job is live, what the scheduler has in memory.
func (l *Ledger) buildJobView(durableJob *state.Job, at model.Time) placement.JobView {
	job := l.liveJobs[durableJob.ID]
	view, running := l.buildProgressView(durableJob, at)
	view.ClockSkew = l.state.ClockSkew
	view.Stats.SpansFailover = durableJob.SpansTerms && !l.cfg.InProcessWorker // a local run resumes, but never fails over
	view.UserChosenKey = l.state.UserChosenKey(durableJob)
	if durableJob.Phase.HasEnded() {
		view.ExpiresAt = l.jobExpiresAt(durableJob)
	}
	view.SlownessReasons = l.slowReasons(&view, at)
	if h := l.findJobHistory(durableJob.ID); h != nil {
		view.Stats.MeanDelay, view.Stats.HasMeanDelay = h.MeanDelay()
	}

	if job == nil {
		view.Stats.MeasureSpeed(placement.SpeedMeter{})
		return view
	}

	view.Stats.IsWaiting = l.IsWaiting(job.ID)
	addSpeedToView(&view, job)
	view.Stats.ActiveLeases = int64(job.leaseCount)
	view.Stats.DiscardedAttempts = job.refusedOutcomes
	view.Stats.SlotTime.Add(job.unloggedSlotTime)
	view.LostAttempts = job.attemptsLostToWorkerExit
	view.RunningPrograms = l.runningPrograms(job)
	view.LacksWorkerForSpeculation = slices.ContainsFunc(job.openStages, l.lacksWorkerForSpeculation)
	l.addSlowAndRetriedBatchesToView(&view, job, at)

	for _, stage := range job.openStages {
		l.addFixedCostToView(&view, stage)
		if view.IneligibleWorkers == nil && len(stage.ineligibilities)+len(stage.executors.ineligibilities) > 0 {
			view.IneligibleWorkers = l.ineligibleWorkers(&batch{stage: stage, ineligibilities: stage.executors.ineligibilities})
		}
	}
	if job.progressAtLastUpdate != nil {
		view.Stats.EstimateTimeLeftSince(job.progressAtLastUpdate, durableJob, running)
	}
	view.Stats.TimeLeft = l.estimateJobRemainingTime(job, view.Stats.TimeLeft)

	stage := job.oldestOpenStage()
	view.PlanningNotes = stage.planningNotes
	view.Stats.StreamStatus = stage.streamStatus
	if stage.streamBatches != nil {
		view.Stats.SetStreamBatches(stage.streamBatches)
	}
	if lease := stage.driverLease(); lease != nil {
		// Prefer the stage's last status, because a new lease has none at first. After a failure, show only the new
		// attempt's status.
		view.Stats.StreamStatusText = lease.lastProgress.GetStatus()
		if lease.batch.leasesGranted == 1 {
			view.Stats.StreamStatusText = stage.streamStatusText
		}
	}
	return view
}

// ineligibleWorkers returns the workers that lack something for a batch, sorted by name. It omits a detached worker,
// unless the worker's ineligibility applies to its whole pool.
func (l *Ledger) ineligibleWorkers(batch *batch) (list []placement.IneligibleWorker) {
	for _, entry := range slices.Concat(batch.stage.ineligibilities, batch.ineligibilities) {
		worker := l.fleet.Get(entry.worker)
		isAttached := worker != nil && worker.IsAttached
		if entry.reason != "" && (isAttached || entry.pool != nil) {
			list = append(list, placement.IneligibleWorker{Worker: entry.worker, Reason: entry.reason})
		}
	}
	slices.SortFunc(list, func(a, b placement.IneligibleWorker) int { return cmp.Compare(a.Worker, b.Worker) })
	return list
}

// maxListedInMessage limits how many reasons a message lists, and how many workers it names for each reason.
const maxListedInMessage = 5

// formatIneligibleWorkers returns a text that says what workers lack. It lists each reason once, followed by the
// workers that it applies to.
func formatIneligibleWorkers(list []placement.IneligibleWorker) string {
	var reasons []string
	names := map[string][]string{}
	for _, ineligible := range list {
		if names[ineligible.Reason] == nil {
			reasons = append(reasons, ineligible.Reason)
		}
		names[ineligible.Reason] = append(names[ineligible.Reason], string(ineligible.Worker))
	}

	parts := make([]string, 0, maxListedInMessage+1)
	for _, reason := range reasons[:min(len(reasons), maxListedInMessage)] {
		named := names[reason]
		if more := len(named) - maxListedInMessage; more > 0 {
			named = append(named[:maxListedInMessage:maxListedInMessage], fmt.Sprintf("%d more", more))
		}
		parts = append(parts, strings.Join(named, ", ")+": "+reason)
	}
	if more := len(reasons) - maxListedInMessage; more > 0 {
		parts = append(parts, fmt.Sprintf("and %d reasons more", more))
	}
	return strings.Join(parts, "; ")
}
