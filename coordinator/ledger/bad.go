package ledger

import (
	"fmt"
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/note"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// When a batch of source records fails, it is retried as two halves. This finds one bad record among n records
// after log2(n)+1 failures (F. K. Hwang, JASA 1972). Each half that succeeds is accepted immediately. To find a
// record boundary for the cut, the ledger grants a worker a lease of KindHalve.

// ofRecords reports whether the batch processes records that can be told apart by their positions.
func (t *batch) ofRecords() bool { return t.kind == plan.KindProcess && t.stage.hasRecords() }

// wantsAll reports whether the batch needs a whole worker.
func (t *batch) wantsAll() bool {
	return t.isolated || t.slots == allSlots && t.kind == plan.KindProcess
}

// shouldHalve reports whether a failed batch should be halved now. If the user chose the batch's bounds or can see
// them, the batch uses up its attempts first.
func (l *Ledger) shouldHalve(t *batch) bool {
	if !t.divisible() {
		return false
	}
	return t.stage.cutsAnywhere() || t.inherited > 0 || l.exhausted(t)
}

// divisible reports whether the batch may be halved at all. If the user's code can see where batches begin and
// end, halving is allowed only with --max-bad.
func (t *batch) divisible() bool {
	if !t.ofRecords() || t.indivisible {
		return false
	}
	s := t.stage.plan
	return !plan.Whole(s) && (!s.Cut.GetSeen() || t.stage.job.allowsBad())
}

// hasHalves reports whether the batch is a range of partitions that the ledger may cut in the middle.
func (t *batch) hasHalves() bool {
	k := t.stage
	if !k.partitioned() || t.to-t.from == 1 {
		return false
	}
	return !plan.Whole(k.plan) && !k.plan.Cut.GetSeen()
}

// allowsBad reports whether the job may skip bad records and keep them as dead letters.
func (j *job) allowsBad() bool { return !j.MaxBad().None() }

// cutsAnywhere reports whether the source may be cut at any record.
func (k *stage) cutsAnywhere() bool {
	c := k.plan.Cut
	return c.GetRule().IsLate() && !c.GetWholeFiles() && !c.GetSeen()
}

// changeKind changes the batch's kind of lease, resets its attempts, and makes it ready.
func (l *Ledger) changeKind(t *batch, kind plan.Kind) {
	if t.kind == plan.KindProcess {
		t.processFailures = t.spent
	}
	t.kind, t.spent = kind, 0
	l.makeReady(t)
}

// halved handles the cut positions that a worker has found for a failed batch.
func (l *Ledger) halved(t *batch, o *workpb.Outcome) {
	k := t.stage
	t.kind, t.spent = plan.KindProcess, t.processFailures
	if o.Failure != nil {
		// Prefer the new error, because it names the bad record.
		t.lastErr.failure, t.lastErr.reason = o.Failure, reasonOf(o.Failure)
	}
	t.indivisible = len(o.Cuts) == 0
	if t.indivisible {
		l.retry(t, true)
	} else {
		l.split(t, o.Cuts)
	}
	l.requeue(k.job)
}

// split replaces a batch by its parts, which inherit its failures.
func (l *Ledger) split(t *batch, at []int64) {
	k := t.stage
	l.record(&facts.RangeSplit{Range: t.rangeOf().Proto(), Cuts: at})
	// Leases for the parts depend on the split, so they must become void if a failover loses this fact.
	k.basis = l.state.Facts
	t.enter(batchDropped)
	// The parts are retried after a backoff only if the failure may go away with time.
	from, waits := t.from, !failures[t.lastErr.class].certain && t.lastErr.class != plan.ClassKilledMemory
	var parts []*batch
	for _, to := range append(slices.Clone(at), int64(t.to)) {
		n := l.addBatch(k, from, plan.Position(to))
		n.spent, n.inherited, n.firstFailure, n.lastErr = t.spent, t.spent, t.firstFailure, t.lastErr
		n.partOf = t.ancestor()
		n.slots, n.isolated, n.doubt = t.slots, t.isolated, t.doubt
		for _, x := range t.excluded {
			// Don't inherit an exclusion for lack of room: a part may fit on a worker where the whole batch did
			// not.
			if x.class != plan.ClassNoRoom {
				l.excludeFromBatch(n, x)
			}
		}
		if from = n.to; waits && n.spent < k.attempts() {
			l.backOff(n)
		} else {
			l.makeReady(n)
		}
		parts = append(parts, n)
	}
	for _, n := range parts {
		l.checkExcluded(n)
	}
}

// giveUp handles a batch that can't be divided and has no attempts left. If other batches have succeeded since
// this batch first failed, this batch's data must be bad, and the batch is set aside. Otherwise the cause may be
// an outage. The batch then becomes a suspect, and waits for the outcomes of the other batches.
func (l *Ledger) giveUp(t *batch) {
	k := t.stage
	switch {
	case !t.ofRecords(), plan.Whole(k.plan):
		l.failJobAs(t, note.BatchFailed.New("reason", spentReason(t)))
	case failures[t.lastErr.class].certain && k.durable.Batches > 0, k.doneAt() > t.firstFailure:
		l.setAside(t)
	default:
		l.park(t, batchSuspect)
	}
}

// park makes a batch wait for the outcomes of the stage's other batches. The batch enters the given phase, which
// must be batchParked or batchSuspect.
func (l *Ledger) park(t *batch, as batchPhase) {
	t.enter(as)
	l.settleSuspects(t.stage)
}

// doneAt is the time of the stage's last success.
func (k *stage) doneAt() plan.Time { return k.recent[0].at }

// retrySuspects is called after a batch has succeeded. It gives another attempt to each suspect, that is, each
// batch whose failures may have been caused by an outage.
func (l *Ledger) retrySuspects(k *stage) {
	if !k.suspects {
		return
	}
	k.suspects = false
	for _, x := range k.batches.List {
		if t := x.Value; t.phase == batchSuspect {
			l.makeReady(t)
		}
	}
	l.checkStageExcluded(k)
}

// settleSuspects decides about the suspects, the batches whose failures may have been caused by an outage. It acts
// once no other batch can run. The suspects are set aside, unless no batch of the stage has ever succeeded.
func (l *Ledger) settleSuspects(k *stage) {
	helps := func(other *stage) bool { return (other == k || k.inPipeline()) && l.maySucceed(other) }
	if !k.suspects || slices.ContainsFunc(k.job.openStages, helps) {
		return
	}
	for _, x := range slices.Clone(k.batches.List) {
		t := x.Value
		if t.phase != batchSuspect {
			continue
		}
		t.enter(batchUndecided)
		if k.durable.Batches == 0 {
			l.failJobAs(t, note.NoBatchSucceeded.New())
			return
		}
		l.setAside(t)
		if k.job.Phase.Over() {
			return
		}
	}
}

// maySucceed reports whether the stage may still have a success before its suspects are settled, because another
// batch is running or can run.
func (l *Ledger) maySucceed(k *stage) bool {
	willRun := func(x cut.Span[*batch]) bool {
		t := x.Value
		if t.waitsForOthers() {
			return false
		}
		return t.phase == batchLeased || t.retryAt > l.now || l.leasable(t)
	}
	_, _, uncut := l.uncut(k)
	return uncut || slices.ContainsFunc(k.batches.List, willRun)
}

// setAside turns a batch into dead letters, or fails the job if --max-bad is exceeded.
func (l *Ledger) setAside(t *batch) {
	switch j := t.stage.job; {
	case t.unneeded():
		l.park(t, batchParked)
	case t.excusesRun(), uint64(j.badRecords())+1 <= min(t.stage.maxBad(nil), t.stage.hopeless()):
		l.changeKind(t, plan.KindSetAside)
	case t.indivisible:
		l.failJobAs(t, tooMany(j.badRecords()+1, j.MaxBad()))
	default:
		l.failJobAs(t, note.BatchFailed.New("reason", spentReason(t)))
	}
}

// badRecords is the number of records that the job has set aside.
func (j *job) badRecords() (n int64) {
	for _, g := range j.Stages {
		n += g.Total().Sum.GetRecordsSkipped()
	}
	return n
}

// othersBad is the number of records that the job's other stages have set aside.
func (k *stage) othersBad() uint64 {
	return uint64(k.job.badRecords() - k.durable.Sum.GetRecordsSkipped())
}

// anyBad stands for no limit on bad records. It is used until a percentage limit can be applied.
const anyBad = math.MaxInt64

// maxBad returns how many bad records the job may have. If the outcome o is not nil, its records are counted too.
// A percentage limit refers to the total number of records. That total is known only when all input has been read,
// because a compressed file can hold any number of records. Until then there is no limit.
func (k *stage) maxBad(o *workpb.Outcome) uint64 {
	j := k.job
	if j.MaxBad().Share == 0 || j.Plan == nil {
		return j.MaxBad().Records
	}
	if k.durable.Growing {
		return anyBad
	}
	// For this kind of stage, the percentage refers to the stage's own records, not to the job's input.
	if k.overRecords() {
		return k.othersBad() + k.badShare()
	}
	var all, allowed int64
	for n, g := range j.Stages {
		if plan.OverRecords(j.StagePlan(n)) {
			allowed += g.Total().Sum.GetRecordsSkipped()
		}
	}
	for n, g := range j.Scans() {
		done, in, out := g.Done.Size, g.Total().Sum.GetRecordsIn(), g.Sum.GetRecordsOut()
		grows := n == int(o.GetRange().GetStage()) && (o.GetKind() == plan.KindProcess || o.GetKind() == plan.KindSetAside)
		if grows {
			done, in, out = done+plan.Position(o.Range.To-o.Range.From), in+o.Counters.GetRecordsIn(), out+o.Counters.GetRecordsOut()
		}
		switch s := j.StagePlan(n); {
		// A stream's input never ends, so apply the percentage to the records read so far.
		case s.Cut.GetSerial() && grows:
			return max(j.MaxBad().Of(float64(in)), fewBad)
		case done < g.Width, s.Cut.GetSerial():
			return anyBad
		// The job has reached its row limit and never reads the rest of its input, so the total stays unknown.
		case s.PrefixLimit != nil && out >= s.GetPrefixLimit():
			return anyBad
		// Count files, not records. A failed run on a file counts as one bad record, so a successful run must
		// count as one record too.
		case s.Runs.GetOfItems() && s.Cut.GetWholeFiles():
			in = int64(j.Fragments)
		}
		all += in
	}
	return j.MaxBad().Of(float64(all)) + uint64(allowed)
}

// hopeless returns the number of bad records at which a job with a percentage limit stops searching for more bad
// records. This cutoff is twice what the percentage allows for the estimated size of the input. Each search costs
// several attempts, so without the cutoff, a stage that fails on most records would take days to reach the end of
// its input.
func (k *stage) hopeless() uint64 {
	j := k.job
	if j.MaxBad().Share == 0 || j.Plan == nil {
		return anyBad
	}
	if k.overRecords() {
		return k.othersBad() + max(j.MaxBad().Of(2*j.ExpectedWidth(k.index)), fewBad)
	}
	var records, read, size float64
	for n, g := range j.Scans() {
		if j.StagePlan(n).Cut.GetSerial() {
			return anyBad
		}
		weight := float64(max(g.Weight, 1))
		records, size = records+float64(g.Total().Sum.GetRecordsIn()), size+weight
		read += weight * float64(g.Done.Size) / float64(max(g.Width, 1))
	}
	if read == 0 {
		return anyBad
	}
	return max(j.MaxBad().Of(2*records*size/read), fewBad)
}

// fewBad is the number of bad records that a job with a percentage limit may always have before all its input is
// read.
const fewBad = 1000

func tooMany(bad int64, allowed jobspec.MaxBad) *pb.Note {
	limit := fmt.Sprint(allowed.Records)
	if allowed.Share > 0 {
		limit = fmt.Sprintf("%.10g%%", 100*allowed.Share)
	}
	cause := note.TooManyBad.New("records", why.Count(int(bad), "record is", "records are"), "allowed", limit)
	if allowed.None() { // the user has set no limit
		cause.Text = "bad record"
	}
	return cause
}
