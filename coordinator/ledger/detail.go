package ledger

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/chronicle"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// This file records events in each job's chronicle, which holds the timeline and other details for display. No
// scheduling decision depends on the chronicle.

const (
	// keptChronicles is how many ended jobs keep their chronicles. A full timeline takes 70 kB.
	keptChronicles = 500
	// If manyJobs other jobs are live when a job starts, its timeline is limited to fewColumns columns.
	manyJobs, fewColumns = 500, 30
	// wantedEvery is the shortest interval at which the timeline samples how many slots a job wants. Sampling is
	// costly, because it visits all of the job's batches.
	wantedEvery = time.Second
)

// pastJob is the chronicle of an ended job.
type pastJob struct {
	id        plan.JobID
	chronicle *chronicle.Chronicle
}

// Detail returns a job's details for display, or nil for an unknown job. The details are its progress strip,
// stages, timeline, items and errors, in a new message. The timeline and the times of steps are missing if the job
// ended long ago or under another leader.
func (l *Ledger) Detail(id plan.JobID, at plan.Time) *pb.JobDetail {
	if job := l.jobs[id]; job != nil {
		at = max(at, l.now)
		var running []chronicle.Running
		for _, lease := range l.leasesOf(job) {
			if lease.attempt.Begun() {
				running = append(running, lease.forChronicle())
			}
		}
		return job.chronicle.Detail(running, l.slotsWanted(job, at), at, l.state.Skew)
	}
	sj := l.state.Job(id)
	if sj == nil {
		return nil
	}
	if i := slices.IndexFunc(l.past, func(p pastJob) bool { return p.id == id }); i >= 0 {
		return l.past[i].chronicle.Detail(nil, 0, sj.Ended, l.state.Skew)
	}
	return chronicle.New(sj, 0).Detail(nil, 0, sj.Ended, l.state.Skew)
}

func (lease *lease) forChronicle() chronicle.Running {
	hasItems := lease.kind == plan.KindProcess && !lease.duplicate && lease.batch.stage.role != roleStream
	return chronicle.Running{Attempt: &lease.attempt, Worker: lease.worker.Worker, Range: lease.batch.rangeOf(), HasItems: hasItems}
}

// openChronicle starts a new chronicle for a job. A retried job gets a new chronicle too.
func (l *Ledger) openChronicle(job *job) {
	columns := chronicle.MaxColumns
	if len(l.jobs) > manyJobs {
		columns = fewColumns
	}
	l.dropChronicle(job.ID)
	job.chronicle = chronicle.New(job.Job, columns)
}

// keepChronicle keeps an ended job's chronicle, and drops the oldest chronicle if there are too many.
func (l *Ledger) keepChronicle(job *job) {
	if len(l.past) == keptChronicles {
		l.past[0], l.past = pastJob{}, l.past[1:]
	}
	l.past = append(l.past, pastJob{job.ID, job.chronicle})
}

func (l *Ledger) dropChronicle(id plan.JobID) {
	l.past = slices.DeleteFunc(l.past, func(p pastJob) bool { return p.id == id })
}

// chronicleBegin records that a lease has started running. It is called as soon as the ledger has any evidence of
// the start.
func (l *Ledger) chronicleBegin(lease *lease) {
	if stage := lease.batch.stage; !lease.attempt.Begun() {
		lease.attempt = stage.job.chronicle.Begin(lease.worker.Worker, stage.index, lease.slots, l.now)
	}
}

func (l *Ledger) chronicleProgress(lease *lease, p *workpb.Progress) {
	job := lease.batch.stage.job
	l.chronicleBegin(lease)
	l.chronicleRead(lease, p.Records)
	lease.attempt.Report(p)
	if p.Stream != nil {
		job.chronicle.Stream(&lease.attempt, p.Stream, l.now)
	}
	l.chronicleWanted(job)
}

// chronicleRead records the total number of records that a lease has read.
func (l *Ledger) chronicleRead(lease *lease, records int64) {
	if lease.ranUnseen {
		lease.ranUnseen = false
		lease.attempt.ReadEarlier(records, l.now)
	}
	lease.batch.stage.job.chronicle.Read(&lease.attempt, records, l.now)
}

// chronicleEnd records the end of a lease, unless the lease never started.
func (l *Ledger) chronicleEnd(lease *lease, how ending, reason string) {
	if how != reported && !lease.attempt.Begun() {
		return
	}
	l.chronicleBegin(lease)
	c, o, outcome := lease.batch.stage.job.chronicle, lease.report, pb.SpanOutcome_SPAN_OUTCOME_FAILED
	switch {
	case how == crashed:
		reason = crashOf(lease.worker)
		c.Failed(nil, reason, l.now)
	case how == stuck:
		c.Failed(nil, reason, l.now)
	case how == lost || how == expired:
		reason = "the worker died or stopped responding"
		c.Failed(nil, reason, l.now)
	// An executor's results have already gone to its keeper, so show it as done however it ends.
	case lease.executes() && how != reported:
		outcome = pb.SpanOutcome_SPAN_OUTCOME_DONE
	case how != reported || o == nil:
		outcome = pb.SpanOutcome_SPAN_OUTCOME_DISCARDED
	case !plan.Succeeded(o.Class) || o.Stop.GetFailure() != nil:
		c.Failed(cmp.Or(o.Stop.GetFailure(), o.Failure), "", l.now)
	default:
		outcome = pb.SpanOutcome_SPAN_OUTCOME_DONE
	}
	if o.GetRetriedError() != "" && o.CallRetries > 0 {
		c.Retried(o, l.now)
	}
	if lease.kind == plan.KindProcess {
		l.chronicleRead(lease, o.GetCounters().GetRecordsIn())
	}
	cutShort := how == stopped || how == preempted || how == superseded && lease.started && lease.batch.stage.job.Fault != nil
	switch running := lease.forChronicle(); {
	case !running.HasItems:
	case cutShort:
		c.Unfinished(running, nil, "", l.now)
	// A batch that stopped early is skipped here, because batchStopped records it.
	case outcome == pb.SpanOutcome_SPAN_OUTCOME_FAILED && o.GetStop() == nil:
		c.Unfinished(running, o, reason, l.now)
	}
	c.End(&lease.attempt, outcome, l.now)
}

// chronicleDone records a finished batch in the job's chronicle. If the batch has skipped records and its report
// lists them all, their positions are marked as bad. If the list is incomplete, the whole batch is marked as bad.
func (l *Ledger) chronicleDone(stage *stage, worker plan.WorkerID, o *workpb.Outcome) {
	c, skipped := stage.job.chronicle, o.Counters.GetRecordsSkipped()
	c.Done(o, worker, l.now)
	if skipped == 0 || !stage.scans() || stage.role == roleStream {
		return
	}
	r, records := plan.RangeOf(o.Range), o.Failure.GetBadRecords()
	splits := stage.layout.Ends(r.From, r.To)
	outside := func(b *pb.BadRecord) bool { return b.Offset < splits[0].From || b.Offset >= splits[0].To }
	if len(splits) > 1 || int64(len(records)) < skipped || slices.ContainsFunc(records, outside) {
		c.MarkBad(stage.index, r.From, r.To)
		return
	}
	for _, b := range records {
		at := r.From + plan.Position(b.Offset-splits[0].From)
		c.MarkBad(stage.index, at, at+1)
	}
}

func (l *Ledger) chronicleWanted(job *job) {
	if l.now.Sub(job.wantedAt) >= wantedEvery {
		job.wantedAt = l.now
		job.chronicle.Want(l.slotsWanted(job, l.now), l.now)
	}
}

func (l *Ledger) slotsWanted(job *job, at plan.Time) (slots int) {
	for _, x := range l.wantsOf(job, max(maxPlaced/len(l.jobs), 1), at) {
		slots += x.leases * max(x.stage.needs.CPUs, 1)
	}
	return slots
}
