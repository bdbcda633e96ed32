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
	// keptHistories is how many ended jobs keep their histories. A full timeline takes 70 kB.
	keptHistories = 500
	// If manyJobs other jobs are live when a job starts, its timeline is limited to fewColumns columns.
	manyJobs, fewColumns = 500, 30
	// wantedEvery is the shortest interval at which the timeline samples how many slots a job wants. Sampling is
	// costly, because it visits all of the job's batches.
	wantedEvery = time.Second
)

// pastJob is the history of an ended job.
type pastJob struct {
	id      model.JobID
	history *history.History
}

// Detail returns a job's details for display, or nil for an unknown job. The details are its progress strip,
// stages, timeline, items and errors, in a new message. The timeline and the times of steps are missing if the job
// ended long ago or under another leader.
func (l *Ledger) Detail(id model.JobID, at model.Time) *pb.JobDetail {
	if job := l.jobs[id]; job != nil {
		at = max(at, l.now)
		var running []history.RunningAttempt
		for _, lease := range l.leasesOf(job) {
			if lease.attempt.HasBegun() {
				running = append(running, lease.forHistory())
			}
		}
		return job.history.BuildJobDetail(running, l.slotsWanted(job, at), at, l.state.ClockSkew)
	}
	sj := l.state.Job(id)
	if sj == nil {
		return nil
	}
	if i := slices.IndexFunc(l.past, func(p pastJob) bool { return p.id == id }); i >= 0 {
		return l.past[i].history.BuildJobDetail(nil, 0, sj.EndedAt, l.state.ClockSkew)
	}
	return history.New(sj, 0).BuildJobDetail(nil, 0, sj.EndedAt, l.state.ClockSkew)
}

func (ls *lease) forHistory() history.RunningAttempt {
	hasItems := ls.kind == model.KindProcess && !ls.duplicate && ls.batch.stage.role != roleStream
	return history.RunningAttempt{Attempt: &ls.attempt, Worker: ls.worker.ID, Range: ls.batch.rangeOf(), IsInItemTable: hasItems}
}

// openHistory starts a new history for a job. A retried job gets a new history too.
func (l *Ledger) openHistory(job *job) {
	columns := history.MaxTimelineColumns
	if len(l.jobs) > manyJobs {
		columns = fewColumns
	}
	l.dropHistory(job.ID)
	job.history = history.New(job.Job, columns)
}

// keepHistory keeps an ended job's history, and drops the oldest history if there are too many.
func (l *Ledger) keepHistory(job *job) {
	if len(l.past) == keptHistories {
		l.past[0], l.past = pastJob{}, l.past[1:]
	}
	l.past = append(l.past, pastJob{job.ID, job.history})
}

func (l *Ledger) dropHistory(id model.JobID) {
	l.past = slices.DeleteFunc(l.past, func(p pastJob) bool { return p.id == id })
}

// historyBegin records that a lease has started running. It is called as soon as the ledger has any evidence of
// the start.
func (l *Ledger) historyBegin(lease *lease) {
	if stage := lease.batch.stage; !lease.attempt.HasBegun() {
		lease.attempt = stage.job.history.BeginAttempt(lease.worker.ID, stage.index, lease.slots, l.now)
	}
}

func (l *Ledger) historyProgress(lease *lease, p *workpb.Progress) {
	job := lease.batch.stage.job
	l.historyBegin(lease)
	l.historyRead(lease, p.Records)
	lease.attempt.RecordCurrentItem(p)
	if p.Stream != nil {
		job.history.RecordStreamStatus(&lease.attempt, p.Stream, l.now)
	}
	l.historyWanted(job)
}

// historyRead records the total number of records that a lease has read.
func (l *Ledger) historyRead(lease *lease, records int64) {
	if lease.ranUnseen {
		lease.ranUnseen = false
		lease.attempt.SetUntimedRecords(records, l.now)
	}
	lease.batch.stage.job.history.RecordProgress(&lease.attempt, records, l.now)
}

// historyEnd records the end of a lease, unless the lease never started.
func (l *Ledger) historyEnd(lease *lease, how ending, reason string) {
	if how != reported && !lease.attempt.HasBegun() {
		return
	}
	l.historyBegin(lease)
	c := lease.batch.stage.job.history
	o := lease.report
	outcome := pb.SpanOutcome_SPAN_OUTCOME_FAILED
	switch {
	case how == crashed:
		reason = crashOf(lease.worker)
		c.RecordFailure(nil, reason, l.now)
	case how == stuck:
		c.RecordFailure(nil, reason, l.now)
	case how == lost || how == expired:
		reason = "the worker died or stopped responding"
		c.RecordFailure(nil, reason, l.now)
	// An executor's results have already gone to its driver, so show it as done however it ends.
	case lease.executes() && how != reported:
		outcome = pb.SpanOutcome_SPAN_OUTCOME_DONE
	case how != reported || o == nil:
		outcome = pb.SpanOutcome_SPAN_OUTCOME_DISCARDED
	case !model.IsSuccess(o.Class) || o.Stop.GetFailure() != nil:
		c.RecordFailure(cmp.Or(o.Stop.GetFailure(), o.Failure), "", l.now)
	default:
		outcome = pb.SpanOutcome_SPAN_OUTCOME_DONE
	}
	// A batch that has dead-lettered failed invocations is done, but its worker may be at fault.
	skipped := outcome == pb.SpanOutcome_SPAN_OUTCOME_DONE && lease.kind == model.KindProcess && len(o.GetFailure().GetBadRecords()) > 0
	if outcome == pb.SpanOutcome_SPAN_OUTCOME_FAILED || skipped {
		l.noteFailure(lease, how, reason)
	}
	if o.GetRetriedError() != "" && o.CallRetries > 0 {
		c.RecordCallRetries(o, l.now)
	}
	if lease.kind == model.KindProcess {
		l.historyRead(lease, o.GetCounters().GetRecordsIn())
	}
	cutShort := how == stopped || how == preempted || how == superseded && lease.started && lease.batch.stage.job.Failure != nil
	switch running := lease.forHistory(); {
	case !running.IsInItemTable:
	case cutShort:
		c.RecordUnfinishedAttempt(running, nil, "", l.now)
	// A batch that stopped early is skipped here, because batchStopped records it.
	case outcome == pb.SpanOutcome_SPAN_OUTCOME_FAILED && o.GetStop() == nil:
		c.RecordUnfinishedAttempt(running, o, reason, l.now)
	}
	c.EndAttempt(&lease.attempt, outcome, l.now)
}

// historyDone records a finished batch in the job's history. If the batch has skipped records and its report
// lists them all, their positions are marked as bad. If the list is incomplete, the whole batch is marked as bad.
func (l *Ledger) historyDone(stage *stage, worker model.WorkerID, o *workpb.Outcome) {
	c := stage.job.history
	skipped := o.Counters.GetRecordsSkipped()
	c.RecordBatchDone(o, worker, l.now)
	if skipped == 0 || !stage.scans() || stage.role == roleStream {
		return
	}
	r := model.RangeFromProto(o.Range)
	records := o.Failure.GetBadRecords()
	splits := stage.layout.FirstAndLastSplit(r.From, r.To)
	outside := func(b *pb.BadRecord) bool { return b.Offset < splits[0].From || b.Offset >= splits[0].To }
	if len(splits) > 1 || int64(len(records)) < skipped || slices.ContainsFunc(records, outside) {
		c.MarkBadRecords(stage.index, r.From, r.To)
		return
	}
	for _, b := range records {
		at := r.From + model.Position(b.Offset-splits[0].From)
		c.MarkBadRecords(stage.index, at, at+1)
	}
}

func (l *Ledger) historyWanted(job *job) {
	if l.now.Sub(job.wantedAt) >= wantedEvery {
		job.wantedAt = l.now
		job.history.RecordWantedSlots(l.slotsWanted(job, l.now), l.now)
	}
}

func (l *Ledger) slotsWanted(job *job, at model.Time) (slots int) {
	for _, x := range l.wantsOf(job, max(maxPlaced/len(l.jobs), 1), at) {
		slots += x.leases * x.stage.group.estimateSlotsPerLease()
	}
	return slots
}
