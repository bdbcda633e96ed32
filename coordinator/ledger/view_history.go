package ledger

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/history"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file records events in each job's history, which holds the timeline and other details for display. No
// scheduling decision depends on the history.

const (
	// maxEndedJobHistories is how many ended jobs keep their histories. A full timeline takes 70 kB.
	maxEndedJobHistories = 500
	// If shortTimelineJobThreshold other jobs are live when a job starts, its timeline is limited to
	// shortTimelineColumns columns.
	shortTimelineJobThreshold, shortTimelineColumns = 500, 30
	// wantedSlotsSampleInterval is the shortest interval at which the timeline samples how many slots a job wants.
	// Sampling is costly, because it visits all of the job's batches.
	wantedSlotsSampleInterval = time.Second
)

type endedJobHistory struct {
	id      model.JobID
	history *history.History
}

// JobDetail returns a job's details for display, or nil for an unknown job. The details are its progress strip,
// stages, timeline, items and errors, in a new message. The timeline and the times of steps are missing if the job
// ended long ago or under another leader.
func (l *Ledger) JobDetail(id model.JobID, at model.Time) *pb.JobDetail {
	if job := l.liveJobs[id]; job != nil {
		at = max(at, l.now)
		var running []history.RunningAttempt
		for _, lease := range l.jobLeases(job) {
			if lease.historyAttempt.HasBegun() {
				running = append(running, lease.toHistoryEntry())
			}
		}
		return job.history.BuildJobDetail(running, l.jobSlotsWanted(job, at), at, l.state.ClockSkew)
	}

	durableJob := l.state.Job(id)
	if durableJob == nil {
		return nil
	}
	if h := l.findJobHistory(id); h != nil {
		return h.BuildJobDetail(nil, 0, durableJob.EndedAt, l.state.ClockSkew)
	}
	return history.New(durableJob, 0).BuildJobDetail(nil, 0, durableJob.EndedAt, l.state.ClockSkew)
}

// findJobHistory returns the history of a live or an ended job, or nil if this leader has none.
func (l *Ledger) findJobHistory(id model.JobID) *history.History {
	if job := l.liveJobs[id]; job != nil {
		return job.history
	}
	for _, ended := range slices.Backward(l.endedJobHistories) {
		if ended.id == id {
			return ended.history
		}
	}
	return nil
}

func (ls *lease) toHistoryEntry() history.RunningAttempt {
	hasItems := ls.kind == model.KindProcess && !ls.hasSpeculativeAttempts && ls.batch.stage.role != roleStream
	return history.RunningAttempt{Attempt: &ls.historyAttempt, Worker: ls.worker.ID, Range: ls.batch.inputRange(), IsInItemTable: hasItems}
}

// startJobHistory starts a new history for a job. A retried job gets a new history too.
func (l *Ledger) startJobHistory(job *job) {
	columns := history.MaxTimelineColumns
	if len(l.liveJobs) > shortTimelineJobThreshold {
		columns = shortTimelineColumns
	}
	l.dropJobHistory(job.ID)
	job.history = history.New(job.Job, columns)
}

// archiveJobHistory keeps an ended job's history, and drops the oldest history if there are too many.
func (l *Ledger) archiveJobHistory(job *job) {
	if len(l.endedJobHistories) == maxEndedJobHistories {
		l.endedJobHistories[0] = endedJobHistory{} // lets the history be garbage collected
		l.endedJobHistories = l.endedJobHistories[1:]
	}
	l.endedJobHistories = append(l.endedJobHistories, endedJobHistory{id: job.ID, history: job.history})
}

func (l *Ledger) dropJobHistory(id model.JobID) {
	l.endedJobHistories = slices.DeleteFunc(l.endedJobHistories, func(p endedJobHistory) bool { return p.id == id })
}

// recordStartInHistory records that a lease has started running. It is called as soon as the ledger has any evidence of
// the start.
func (l *Ledger) recordStartInHistory(lease *lease) {
	if lease.historyAttempt.HasBegun() {
		return
	}

	stage := lease.batch.stage
	lease.historyAttempt = stage.job.history.BeginAttempt(lease.worker.ID, stage.index, lease.slots, l.now)
	if !model.IsBisectOrDeadLetterLease(lease.kind) { // these leases follow a failure, but don't repeat the work
		failure := lease.batch.failure()
		lease.historyAttempt.IsRetry = failure.AttemptsUsed > 0 || failure.ConsecutiveLosses > 0
	}
	isAdopted := lease.fence.Term != l.leaderTerm // so it has started at an unknown time
	if stage.readsJobInput && stage.role != roleStream && !isAdopted {
		stage.job.history.RecordInputBatchStart(l.now)
	}
}

func (l *Ledger) recordProgressInHistory(lease *lease, p *workpb.Progress) {
	job := lease.batch.stage.job
	l.recordStartInHistory(lease)
	l.recordReadCountInHistory(lease, p.Records)
	lease.historyAttempt.RecordCurrentItem(p)
	if p.Stream != nil {
		job.history.RecordStreamStatus(&lease.historyAttempt, p.Stream, lease.batch.stage.streamBatches, l.now)
	}
	l.sampleWantedSlots(job)
}

// recordReadCountInHistory records the total number of records that a lease has read.
func (l *Ledger) recordReadCountInHistory(lease *lease, records int64) {
	if lease.awaitsProgressSinceAdoption {
		lease.awaitsProgressSinceAdoption = false
		lease.historyAttempt.SetRecordsReadAtUnknownTime(records, l.now)
	}
	lease.batch.stage.job.history.RecordProgress(&lease.historyAttempt, records, l.now)
}

// recordEndInHistory records the end of a lease, unless the lease never started.
func (l *Ledger) recordEndInHistory(lease *lease, cause leaseEndCause, reason string) {
	if cause != endReported && !lease.historyAttempt.HasBegun() {
		return
	}
	l.recordStartInHistory(lease)

	// Choose how the timeline shows the attempt, and add its failure to the job's errors.
	jobHistory := lease.batch.stage.job.history
	outcome := lease.outcome
	spanOutcome := pb.SpanOutcome_SPAN_OUTCOME_FAILED
	switch {
	case cause == endCrashed:
		reason = formatCrash(lease.worker)
		jobHistory.RecordFailure(nil, reason, l.now)
	case cause == endTimedOut:
		jobHistory.RecordFailure(nil, reason, l.now)
	case cause == endLost || cause == endExpired:
		reason = "the worker died or stopped responding"
		jobHistory.RecordFailure(nil, reason, l.now)
	// An executor's results have already gone to its driver, so show it as done however it ends.
	case lease.isStreamExecutor() && cause != endReported:
		spanOutcome = pb.SpanOutcome_SPAN_OUTCOME_DONE
	case cause != endReported || outcome == nil:
		spanOutcome = pb.SpanOutcome_SPAN_OUTCOME_DISCARDED
	case !model.IsSuccess(outcome.Class) || outcome.EarlyStop.GetFailure() != nil:
		jobHistory.RecordFailure(cmp.Or(outcome.EarlyStop.GetFailure(), outcome.Failure), "", l.now)
	default:
		spanOutcome = pb.SpanOutcome_SPAN_OUTCOME_DONE
	}
	hasFailed := spanOutcome == pb.SpanOutcome_SPAN_OUTCOME_FAILED
	isDone := spanOutcome == pb.SpanOutcome_SPAN_OUTCOME_DONE

	// A batch that has dead-lettered failed invocations is done, but its worker may be at fault.
	hasSkippedRecords := isDone && lease.kind == model.KindProcess && len(outcome.GetFailure().GetBadRecords()) > 0
	if hasFailed || hasSkippedRecords {
		l.recordWorkerFailure(lease, cause, reason)
	}

	if outcome.GetRetriedError() != "" && outcome.CallRetries > 0 {
		jobHistory.RecordCallRetries(outcome, l.now)
	}
	if lease.kind == model.KindProcess {
		l.recordReadCountInHistory(lease, outcome.GetCounters().GetRecordsIn())
	}

	// Keep an unfinished attempt in the table of items.
	endedByJobFailure := cause == endSuperseded && lease.isStartConfirmed && lease.batch.stage.job.Failure != nil
	switch running := lease.toHistoryEntry(); {
	case !running.IsInItemTable:
	case cause == endStopped, cause == endPreempted, endedByJobFailure:
		jobHistory.RecordUnfinishedAttempt(running, nil, "", l.now)
	case hasFailed && outcome.GetEarlyStop() == nil: // handleEarlyStop records a batch that stopped early
		jobHistory.RecordUnfinishedAttempt(running, outcome, reason, l.now)
	}
	jobHistory.EndAttempt(&lease.historyAttempt, spanOutcome, l.now)
}

// recordDoneInHistory records a finished batch in the job's history. If the batch has skipped records and its report
// lists them all, their positions are marked as bad. If the list is incomplete, the whole batch is marked as bad.
func (l *Ledger) recordDoneInHistory(stage *stage, worker model.WorkerID, outcome *workpb.Outcome) {
	jobHistory := stage.job.history
	skipped := outcome.Counters.GetRecordsSkipped()
	jobHistory.RecordBatchDone(outcome, worker, l.now)
	if skipped == 0 || !stage.readsSource() || stage.role == roleStream {
		return
	}

	done := model.RangeFromProto(outcome.Range)
	badRecords := outcome.Failure.GetBadRecords()
	splits := stage.layout.FirstAndLastSplit(done.From, done.To)
	isOutsideSplit := func(record *pb.BadRecord) bool {
		return record.Offset < splits[0].From || record.Offset >= splits[0].To
	}
	if len(splits) > 1 || int64(len(badRecords)) < skipped || slices.ContainsFunc(badRecords, isOutsideSplit) {
		jobHistory.MarkBadRecords(stage.index, done.From, done.To)
		return
	}

	for _, record := range badRecords {
		position := done.From + model.Position(record.Offset-splits[0].From)
		jobHistory.MarkBadRecords(stage.index, position, position+1)
	}
}

// sampleWantedSlots adds the slots that a job wants to its timeline, unless the last sample is recent.
func (l *Ledger) sampleWantedSlots(job *job) {
	if l.now.Sub(job.wantedSlotsSampledAt) >= wantedSlotsSampleInterval {
		job.wantedSlotsSampledAt = l.now
		job.history.RecordSlotDemand(l.jobSlotsWanted(job, l.now), l.now)
	}
}

func (l *Ledger) jobSlotsWanted(job *job, at model.Time) (slots int) {
	for _, demand := range l.leaseDemands(job, max(maxPlannedLeases/len(l.liveJobs), 1), at) {
		slots += demand.wantedLeases * demand.stage.group.estimateSlotsPerLease()
	}
	return slots
}
