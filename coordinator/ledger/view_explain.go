package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// JobView returns a view of a job as of the given time.
func (l *Ledger) JobView(id model.JobID, at model.Time) (placement.JobView, bool) {
	durableJob := l.state.Job(id)
	if durableJob == nil {
		return placement.JobView{}, false
	}
	return l.buildJobView(durableJob, max(at, l.now)), true
}

func (l *Ledger) buildJobView(durableJob *state.Job, at model.Time) placement.JobView {
	view := placement.JobView{Job: durableJob, Stats: placement.ComputeJobStats(durableJob, at), ClockSkew: l.state.ClockSkew}
	if durableJob.Phase.HasEnded() {
		view.ExpiresAt = l.jobExpiresAt(durableJob)
	}
	view.SlowReasons = l.slowReasons(&view, at)
	var layout *batching.Layout
	if job := l.liveJobs[durableJob.ID]; job != nil && job.openStageAt(1) != nil {
		layout = job.openStageAt(1).layout
	}
	view.Stats.Items = view.CountItemProgress(layout)
	if job := l.liveJobs[durableJob.ID]; job != nil {
		view.Stats.ActiveLeases = int64(job.leaseCount)
		view.Stats.DiscardedAttempts = job.refusedOutcomes
		view.Stats.SlotTime.Add(job.unloggedSlotTime)
		view.LostAttempts = job.cutOffAttempts
		view.RunningPrograms = l.runningPrograms(job)
		for _, stage := range job.openStages {
			l.addRunningBatchesToView(&view, stage, at)
			l.addFixedCostToView(&view, stage)
			if view.IneligibleWorkers == nil && len(stage.ineligibilities)+len(stage.executors.ineligibilities) > 0 {
				view.IneligibleWorkers = l.ineligibleWorkers(&batch{stage: stage, ineligibilities: stage.executors.ineligibilities})
			}
		}
		view.Stats.TimeLeft = l.estimateJobRemainingTime(job, view.Stats.TimeLeft)
		stage := job.oldestStage()
		view.Stats.StreamStatus = stage.streamStatus
		if lease := stage.driverLease(); lease != nil {
			// Prefer the stage's last status, because a new lease has none at first. After a failure, show only
			// the new attempt's status.
			view.Stats.StreamStatusText = lease.lastProgress.GetStatus()
			if lease.batch.leasesGranted == 1 {
				view.Stats.StreamStatusText = stage.streamStatusText
			}
		}
	}
	return view
}

// WorkerViews returns a view of each known worker, sorted by name. A worker is known if it is attached, was attached
// recently, is cordoned, or is a gossip member.
func (l *Ledger) WorkerViews(at model.Time) []placement.WorkerView {
	var list []placement.WorkerView
	for _, worker := range l.fleet.All() {
		list = append(list, l.buildWorkerView(worker, at))
	}
	for _, id := range l.state.CordonedWorkers {
		if l.fleet.Get(id) == nil {
			absent := &workers.Worker{Hello: workers.Hello{ID: id}, IsCordoned: true}
			list = append(list, placement.WorkerView{Worker: absent, State: pb.WorkerState_WORKER_STATE_DISCONNECTED, StateReason: "it is cordoned and not attached"})
		}
	}
	slices.SortFunc(list, func(a, b placement.WorkerView) int { return cmp.Compare(a.Worker.ID, b.Worker.ID) })
	return list
}

func (l *Ledger) buildWorkerView(worker *workers.Worker, at model.Time) placement.WorkerView {
	view := placement.NewWorkerView(worker, max(at, l.now))
	view.ExcludedJobCount = len(l.JobsExcludingHost(worker.Host))
	if view.ExcludedJobCount > 0 && view.StateReason == "" {
		view.StateReason = "its host is excluded from " + placement.FormatCount(view.ExcludedJobCount, "job", "jobs") + ", after repeated failures that no other host has reproduced"
	}
	return view
}

// WorkerView returns a view of a worker as of the given time.
func (l *Ledger) WorkerView(id model.WorkerID, at model.Time) (placement.WorkerView, bool) {
	if worker := l.fleet.Get(id); worker != nil {
		return l.buildWorkerView(worker, at), true
	}
	return placement.WorkerView{}, false
}

// WaitReasons returns why a job's batches are waiting, the most immediate reason first. The list is
// empty if the job has ended or no batch waits.
func (l *Ledger) WaitReasons(id model.JobID) (reasons []placement.Reason) {
	job := l.liveJobs[id]
	if job == nil {
		return nil
	}
	if job.pendingFailure != nil {
		return []placement.Reason{{Kind: placement.JobFailing}}
	}
	stage := l.stageToExplain(job)
	if r := l.checkStageAndQuota(stage); r.Kind != placement.OK {
		return []placement.Reason{r}
	}
	leased := 0
	failed := 0
	suspects := 0
	firstRetryAt := model.Never
	lastError := ""
	for _, span := range stage.batches.List {
		switch batch := span.Value; {
		case batch.phase == batchLeased:
			leased++
		case batch.phase == batchSuspect:
			suspects++
		// Don't count this batch as waiting, because it will not be retried.
		case batch.isRerunForbidden() && stage.job.leaseCount > 0:
		case batch.retryAt > l.now:
			failed++
			if batch.retryAt < firstRetryAt {
				firstRetryAt = batch.retryAt
				lastError = batch.lastErr.reason
			}
		}
	}
	if n := len(l.awaitedWorkers); n > 0 && stage.withheldUpTo > 0 {
		reasons = append(reasons, placement.Reason{Kind: placement.AwaitsReconnects, Count: n, TimeLeft: l.graceEndsAt.Sub(l.now)})
	}
	if failed > 0 {
		reasons = append(reasons, placement.Reason{Kind: placement.InRetryBackoff, Detail: lastError, Count: failed, TimeLeft: firstRetryAt.Sub(l.now)})
	}
	if suspects > 0 {
		reasons = append(reasons, placement.Reason{Kind: placement.AwaitsDiagnosis, Count: suspects})
	}
	if next := l.peekNextBatch(stage); next != nil {
		reasons = slices.Concat(reasons, l.explainWorkers(next), l.explainPools(next))
	} else if stage.awaitsSpill {
		reasons = append(reasons, placement.Reason{Kind: placement.SpillingInput})
	} else if stage.hasUnleasedWork() && stage.withheldUpTo == 0 && l.mayBeBlockedByReader(stage) {
		reasons = append(reasons, placement.Reason{Kind: placement.AwaitsResultReader})
	} else if leased > 0 && stage.role != roleStream { // a stream with a lease counts as running, not as waiting
		reasons = append(reasons, placement.Reason{Kind: placement.AllBatchesLeased, Count: leased + job.leaseCount - stage.leaseCount})
	} else if len(reasons) == 0 && stage.readsPipelineQueue() && job.leaseCount > 0 { // the stage waits for records from a running batch
		reasons = append(reasons, placement.Reason{Kind: placement.AllBatchesLeased, Count: job.leaseCount})
	}
	if n := stage.index; n > 0 && job.stageAwaitsInputs(n+1) {
		reasons = append(reasons, placement.Reason{
			Kind:   placement.AwaitsUpstreamStage,
			Detail: model.StageLabel(stage.job.Plan, n+1),
			Count:  int(stage.durable.DoneRanges.PositionCount),
			Total:  int(stage.durable.PositionCount),
		})
	}
	return reasons
}

// mayBeBlockedByReader reports whether a slow reader of the result is the only possible reason why the stage's free
// positions are not leased.
func (l *Ledger) mayBeBlockedByReader(stage *stage) bool {
	if stage.inPipeline() {
		return stage.consumerStage() == nil && l.lastStartablePosition(stage) < 0
	}
	return stage.role != roleStream
}

// stageToExplain returns the open stage that best explains why a job is waiting. Its first choice is a stage that waits
// for a worker. Its second choice is a stage that waits for anything except its own running leases.
func (l *Ledger) stageToExplain(job *job) *stage {
	if job.oldestStage().inPipeline() {
		return cmp.Or(job.firstSchedulableStage(), job.findStage(func(stage *stage) bool { return stage.withheldUpTo > 0 }), l.bottleneckStage(job))
	}
	waits := func(stage *stage) bool {
		return stage.hasUnleasedWork() || len(stage.batches.List) > stage.leasedBatchCount()
	}
	return cmp.Or(job.firstSchedulableStage(), job.findStage(waits), job.oldestStage())
}

// leasedBatchCount returns the number of the stage's leases, not counting duplicates from speculative execution.
func (s *stage) leasedBatchCount() int { return s.leaseCount - len(s.duplicateLeases) }

// stageAwaitsInputs reports whether the given stage exists, reads the outputs of other stages, and has not begun.
func (j *job) stageAwaitsInputs(index int) bool {
	if index >= len(j.Stages) || model.IsScanStage(j.StagePlan(index)) {
		return false
	}
	return j.openStageAt(index) == nil && !j.Stages[index].IsComplete()
}

// explainWorkers returns the reasons why no worker takes a batch. It uses the same check (fit) as granting a lease
// does.
func (l *Ledger) explainWorkers(batch *batch) []placement.Reason {
	var reasons []placement.Reason
	attached := 0
	for _, worker := range l.fleet.All() {
		if !worker.IsAttached || batch.stage.group.hasWrongRole(worker) {
			continue
		}
		attached++
		r := l.checkPlacement(batch, worker)
		if r.Kind == placement.OK && worker.Availability() == workers.QueueOnly {
			// The batch would fit, but the worker has no free slot, and another batch comes first.
			r.Kind = placement.NoFreeSlot
		}
		if r.Kind == placement.OK {
			continue
		}
		// Nothing is preempted to plan a job that could not run afterwards, so say why it couldn't.
		if lacks := batch.stage.job.firstStepGroup().checkRequirements(worker); batch.stage.plan == nil && lacks.Kind == placement.LacksMemory {
			r = lacks
		}
		if r.Kind == placement.NoFreeSlot && l.isStarvedByDrivers(batch, worker) {
			r.Kind = placement.SlotsHeldByStreams
		}
		i := slices.IndexFunc(reasons, func(x placement.Reason) bool { return x.Kind == r.Kind && x.Detail == r.Detail })
		if i < 0 {
			i = len(reasons)
			reasons = append(reasons, placement.Reason{Kind: r.Kind, Detail: r.Detail})
		}
		reasons[i].Count++
	}
	if attached == 0 && l.cfg.PlanningWorkerName != "" {
		return []placement.Reason{{Kind: placement.NoSSHHosts}}
	}
	if attached == 0 {
		return []placement.Reason{{Kind: placement.NoWorkers}}
	}
	for i := range reasons {
		reasons[i].Total = attached
	}
	return reasons
}

// ineligibleWorkers returns the workers that lack something for a batch, sorted by name. It omits a detached worker, unless the
// worker's ineligibility applies to its whole pool.
func (l *Ledger) ineligibleWorkers(batch *batch) (list []placement.IneligibleWorker) {
	for _, entry := range slices.Concat(batch.stage.ineligibilities, batch.ineligibilities) {
		worker := l.fleet.Get(entry.worker)
		if matters := entry.pool != nil || worker != nil && worker.IsAttached; matters && entry.reason != "" {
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
