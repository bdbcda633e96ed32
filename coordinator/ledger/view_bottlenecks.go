package ledger

import (
	"cmp"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/bottleneck"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file collects the measurements from which package bottleneck diagnoses why a job is slow. While a stage runs,
// its bottleneckMetrics record its finished batches and what it waits for. When the stage ends, saveStageBottlenecks
// keeps the diagnosis, and slowReasons combines that with the open stages. Nothing is logged, so measuring begins again
// after a failover.

func (s *stage) initBottleneckMetrics() {
	s.bottleneckMetrics = bottleneck.StageMetrics{Plan: s.job.Plan, Limits: s.limits, Delay: s.batchDelay()}
	if s.runsPlanSteps() && !s.commitsOutput() {
		s.bottleneckMetrics.StageNumber = s.index
	}
	if s.readsSource() {
		s.bottleneckMetrics.Layout = s.layout
	}
}

// jobWaitReason returns the reason why a job isn't running more batches. The argument is the job's slowest stage.
func (l *Ledger) jobWaitReason(stage *stage) bottleneck.WaitReason {
	switch job := stage.job; {
	case job.queue != nil && job.leaseCount == 0:
		// The batch has hit a full disk, and waits for a worker with free space.
		if len(stage.readyBatches) > 0 && stage.readyBatches[0].diskFullErr.Class == model.ClassDiskFull {
			return bottleneck.WaitForDiskSpace
		}
		if l.wouldHigherPriorityHelp(job) {
			return bottleneck.WaitForOtherJobs
		}
		return bottleneck.WaitForSlot
	case job.queue != nil, job.IsPaused, job.Phase.HasEnded(), stage.role == roleStream:
		return bottleneck.NotWaiting
	case l.checkPause(stage).Kind == placement.AwaitsDiskSpace:
		return bottleneck.WaitForDiskSpace
	case !stage.breaker.isClosed():
		return bottleneck.WaitForBackoff
	case !stage.hasUnleasedWork() && len(stage.batches.List) > stage.leasedBatchCount():
		return bottleneck.WaitForBackoff
	case !stage.hasUnleasedWork():
		return bottleneck.WaitForLastBatches
	case l.lastAllowedBatchStart(stage) < 0:
		return bottleneck.WaitForReader
	case l.checkStartTime(stage).Kind == placement.AwaitsDelay && !stage.isAtConcurrencyLimit():
		return bottleneck.WaitForDelay
	case stage.isThrottledByRateLimit() && !stage.isAtConcurrencyLimit():
		return bottleneck.WaitForRateLimit
	case stage.limits.GetConcurrency() > 0 && stage.isAtConcurrencyLimit() && l.hasSpareSlots(stage):
		return bottleneck.WaitForConcurrencyLimit
	}
	return bottleneck.NotWaiting
}

// wouldHigherPriorityHelp reports whether a queued job could pass or preempt a running job if its priority were higher.
func (l *Ledger) wouldHigherPriorityHelp(job *job) bool {
	priority := job.Settings.Priority
	if priority >= jobspec.MaxPriority || len(job.queue.group.members) == 0 {
		return false
	}
	for _, user := range l.usersByName {
		for _, share := range user.sharesByPriority {
			if share.leaseCount > 0 && share.priority > priority-preemptionPriorityGap && share.priority < jobspec.MaxPriority {
				return true
			}
		}
	}
	return false
}

// hasSpareSlots reports whether the cluster has free slots, and the stage uses fewer slots than its eligible
// workers have.
func (l *Ledger) hasSpareSlots(stage *stage) bool {
	return l.fleet.FreeSlots > 0 && (stage.sharesSlots() || stage.group.leaseCapacity > stage.job.leaseCount)
}

// recordJobWaitReason records the job's current reason for waiting. The waiting time is attributed only to the job's
// slowest stage.
func (l *Ledger) recordJobWaitReason(job *job) {
	slowest := l.bottleneckStage(job)
	running := 0
	for _, stage := range job.openStages {
		running += stage.leasedBatchCount()
		if stage != slowest {
			stage.bottleneckMetrics.SetWaitState(l.now, bottleneck.NotWaiting, stage.leasedBatchCount())
		}
	}
	slowest.bottleneckMetrics.SetWaitState(l.now, l.jobWaitReason(slowest), running)
}

// bottleneckStage returns the job's oldest stage that is not held back by backpressure from its consumer.
func (l *Ledger) bottleneckStage(job *job) *stage {
	return job.findStage(func(stage *stage) bool { return stage.consumerStage() == nil || l.lastAllowedBatchStart(stage) >= 0 })
}

// recordAvailableParallelism records how many batches of a stage could run at once.
func (l *Ledger) recordAvailableParallelism(stage *stage) {
	stage.bottleneckMetrics.AvailableSlots = min(l.availableParallelism(stage), l.leaseLimitWithoutUserCode(stage))
}

// recordShuffleFetch records between which hosts a successful attempt has waited for the outputs of other workers.
func (l *Ledger) recordShuffleFetch(stage *stage, reader *workers.Worker, wait *workpb.NetworkWait) {
	hostOf := func(worker *workers.Worker) string { return cmp.Or(worker.Host, string(worker.ID)) }
	if shuffleServer := l.fleet.Get(model.WorkerID(wait.GetShuffleServer())); shuffleServer != nil {
		stage.bottleneckMetrics.RecordShuffleFetch(hostOf(reader), hostOf(shuffleServer), wait)
	}
}

// toBottleneckSample returns a lease's measurements in the form that package bottleneck uses.
func (ls *lease) toBottleneckSample(to model.Position, records int64, workTime model.Duration) bottleneck.BatchSample {
	sample := bottleneck.BatchSample{
		Number:   ls.batch.number,
		Worker:   ls.worker.ID,
		From:     ls.batch.from,
		To:       to,
		Slots:    ls.slots,
		Records:  records,
		WorkTime: workTime,
	}
	sample.InputName = cmp.Or(ls.outcome.GetInputName(), ls.historyAttempt.InputName())
	sample.NetworkWaitTime = networkWaitTime(ls.networkWait.total)

	for _, call := range ls.outcome.GetNotableCalls() {
		if call.Time.AsDuration() > workTime/2 {
			sample.SlowCallRecordName = cmp.Or(call.Name, call.File)
		}
	}
	return sample
}

// withStageBottlenecks analyses why an open stage is slow, and returns these findings combined with the earlier
// findings.
func (l *Ledger) withStageBottlenecks(earlier bottleneck.Findings, stage *stage, at model.Time) bottleneck.Findings {
	job := stage.job
	if stage.bottleneckMetrics.IsTooBriefToDiagnose(at) {
		return earlier
	}

	status := bottleneck.LiveStatus{Now: at}
	status.MostFrequentError, status.MostFrequentErrorCount = job.history.MostFrequentFailure()
	for _, lease := range stage.activeLeases() {
		if !lease.hasSlot {
			continue
		}
		status.RunningBatchTime += max(lease.networkWait.reportedAt.Sub(lease.startedAt), 0)
		status.RunningNetworkWaits.Add(lease.networkWait.total)
		if lease.networkWait.total != nil {
			status.BatchesDelayedByNetwork = append(status.BatchesDelayedByNetwork, lease.toBottleneckSample(lease.batch.to, 0, 0))
		}
		if workTime := at.Sub(lease.startedAt) - lease.estimatedNetworkWait(at); workTime > status.OldestRunningBatch.WorkTime {
			status.OldestRunningBatch = lease.toBottleneckSample(lease.batch.to, lease.lastProgress.GetRecords(), workTime)
			status.OldestRunningBatch.IsRunning = !job.Phase.HasEnded()
			status.OldestRunningBatch.SlowCallRecordName = lease.slowRecord
		}
	}

	// Use the stream's status report only while a driver is running. Otherwise the report is out of date.
	if !job.Phase.HasEnded() && stage.driverLease() != nil {
		status.StreamStatus = stage.streamStatus
	}
	return earlier.WithStageFindings(stage.bottleneckMetrics, status)
}

// saveStageBottlenecks is called when a stage ends, and saves the reasons why the stage was slow.
func (l *Ledger) saveStageBottlenecks(stage *stage) {
	if findings := l.withStageBottlenecks(l.bottlenecksByJob[stage.job.ID], stage, l.now); len(findings) > 0 {
		l.bottlenecksByJob[stage.job.ID] = findings
	}
}

// slowReasons returns why a job is or was slower than it could be.
func (l *Ledger) slowReasons(view *placement.JobView, at model.Time) []*pb.SlowReason {
	findings := l.bottlenecksByJob[view.ID]
	elapsed := view.Stats.WorkingTime
	switch job := l.liveJobs[view.ID]; {
	case job == nil: // an ended job has only its saved findings
	case job.oldestOpenStage().role == roleStream: // for a stream, only the current state matters, not its history
		findings = l.withStageBottlenecks(nil, job.oldestOpenStage(), at)
		elapsed = 0
	default:
		for _, stage := range job.openStages {
			findings = l.withStageBottlenecks(findings, stage, at)
		}
	}
	return findings.TopReasons(elapsed)
}
