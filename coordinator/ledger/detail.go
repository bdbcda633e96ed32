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
	if j := l.jobs[id]; j != nil {
		at = max(at, l.now)
		var running []chronicle.Running
		for _, x := range l.leasesOf(j) {
			if x.attempt.Begun() {
				running = append(running, x.forChronicle())
			}
		}
		return j.chronicle.Detail(running, l.slotsWanted(j, at), at, l.state.Skew)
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

func (x *lease) forChronicle() chronicle.Running {
	hasItems := x.kind == plan.KindProcess && !x.duplicate && x.batch.stage.role != roleStream
	return chronicle.Running{Attempt: &x.attempt, Worker: x.worker.Worker, Range: x.batch.rangeOf(), HasItems: hasItems}
}

// openChronicle starts a new chronicle for a job. A retried job gets a new chronicle too.
func (l *Ledger) openChronicle(j *job) {
	columns := chronicle.MaxColumns
	if len(l.jobs) > manyJobs {
		columns = fewColumns
	}
	l.dropChronicle(j.ID)
	j.chronicle = chronicle.New(j.Job, columns)
}

// keepChronicle keeps an ended job's chronicle, and drops the oldest chronicle if there are too many.
func (l *Ledger) keepChronicle(j *job) {
	if len(l.past) == keptChronicles {
		l.past[0], l.past = pastJob{}, l.past[1:]
	}
	l.past = append(l.past, pastJob{j.ID, j.chronicle})
}

func (l *Ledger) dropChronicle(id plan.JobID) {
	l.past = slices.DeleteFunc(l.past, func(p pastJob) bool { return p.id == id })
}

// chronicleBegin records that a lease has started running. It is called as soon as the ledger has any evidence of
// the start.
func (l *Ledger) chronicleBegin(x *lease) {
	if k := x.batch.stage; !x.attempt.Begun() {
		x.attempt = k.job.chronicle.Begin(x.worker.Worker, k.index, x.slots, l.now)
	}
}

func (l *Ledger) chronicleProgress(x *lease, p *workpb.Progress) {
	j := x.batch.stage.job
	l.chronicleBegin(x)
	l.chronicleRead(x, p.Records)
	x.attempt.Report(p)
	if p.Stream != nil {
		j.chronicle.Stream(&x.attempt, p.Stream, l.now)
	}
	l.chronicleWanted(j)
}

// chronicleRead records the total number of records that a lease has read.
func (l *Ledger) chronicleRead(x *lease, records int64) {
	if x.ranUnseen {
		x.ranUnseen = false
		x.attempt.ReadEarlier(records, l.now)
	}
	x.batch.stage.job.chronicle.Read(&x.attempt, records, l.now)
}

// chronicleEnd records the end of a lease, unless the lease never started.
func (l *Ledger) chronicleEnd(x *lease, how ending, reason string) {
	if how != reported && !x.attempt.Begun() {
		return
	}
	l.chronicleBegin(x)
	c, o, outcome := x.batch.stage.job.chronicle, x.report, pb.SpanOutcome_SPAN_OUTCOME_FAILED
	switch {
	case how == crashed:
		reason = crashOf(x.worker)
		c.Failed(nil, reason, l.now)
	case how == stuck:
		c.Failed(nil, reason, l.now)
	case how == lost || how == expired:
		reason = "the worker died or stopped responding"
		c.Failed(nil, reason, l.now)
	// An executor's results have already gone to its keeper, so show it as done however it ends.
	case x.executes() && how != reported:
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
	if x.kind == plan.KindProcess {
		l.chronicleRead(x, o.GetCounters().GetRecordsIn())
	}
	cutShort := how == stopped || how == preempted || how == superseded && x.started && x.batch.stage.job.Fault != nil
	switch running := x.forChronicle(); {
	case !running.HasItems:
	case cutShort:
		c.Unfinished(running, nil, "", l.now)
	// A batch that stopped early is skipped here, because batchStopped records it.
	case outcome == pb.SpanOutcome_SPAN_OUTCOME_FAILED && o.GetStop() == nil:
		c.Unfinished(running, o, reason, l.now)
	}
	c.End(&x.attempt, outcome, l.now)
}

// chronicleDone records a finished batch in the job's chronicle. If the batch has skipped records and its report
// lists them all, their positions are marked as bad. If the list is incomplete, the whole batch is marked as bad.
func (l *Ledger) chronicleDone(k *stage, worker plan.WorkerID, o *workpb.Outcome) {
	c, skipped := k.job.chronicle, o.Counters.GetRecordsSkipped()
	c.Done(o, worker, l.now)
	if skipped == 0 || !k.scans() || k.role == roleStream {
		return
	}
	r, records := plan.RangeOf(o.Range), o.Failure.GetBadRecords()
	splits := k.layout.Ends(r.From, r.To)
	outside := func(b *pb.BadRecord) bool { return b.Offset < splits[0].From || b.Offset >= splits[0].To }
	if len(splits) > 1 || int64(len(records)) < skipped || slices.ContainsFunc(records, outside) {
		c.MarkBad(k.index, r.From, r.To)
		return
	}
	for _, b := range records {
		at := r.From + plan.Position(b.Offset-splits[0].From)
		c.MarkBad(k.index, at, at+1)
	}
}

func (l *Ledger) chronicleWanted(j *job) {
	if l.now.Sub(j.wantedAt) >= wantedEvery {
		j.wantedAt = l.now
		j.chronicle.Want(l.slotsWanted(j, l.now), l.now)
	}
}

func (l *Ledger) slotsWanted(j *job, at plan.Time) (slots int) {
	for _, x := range l.wantsOf(j, max(maxPlaced/len(l.jobs), 1), at) {
		slots += x.leases * max(x.stage.needs.CPUs, 1)
	}
	return slots
}
