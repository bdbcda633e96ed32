package ledger

import (
	"fmt"
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When a batch of source records fails, it is retried as two halves. This finds one bad record among n records
// after log2(n)+1 failures (F. K. Hwang, JASA 1972). Each half that succeeds is accepted immediately. To find a
// record boundary for the cut, the ledger grants a worker a lease of KindBisect.

// ofRecords reports whether the batch processes records that can be told apart by their positions.
func (b *batch) ofRecords() bool {
	return b.kind == model.KindProcess && b.stage.hasRecords()
}

// wantsAll reports whether the batch needs a whole worker.
func (b *batch) wantsAll() bool {
	return b.isolated || b.slots == allSlots && b.kind == model.KindProcess
}

// divisible reports whether the batch may be bisected at all. If the user's code can see where batches begin and
// end, bisection is allowed only with --max-bad.
func (b *batch) divisible() bool {
	if !b.ofRecords() || b.indivisible {
		return false
	}
	s := b.stage.plan
	return !model.HasIndivisibleBatches(s) && (!s.Cut.GetSeen() || b.stage.job.allowsBad())
}

// hasHalves reports whether the batch is a range of partitions that the ledger may cut in the middle.
func (b *batch) hasHalves() bool {
	stage := b.stage
	if !stage.partitioned() || b.to-b.from == 1 {
		return false
	}
	return !model.HasIndivisibleBatches(stage.plan) && !stage.plan.Cut.GetSeen()
}

// allowsBad reports whether the job may skip bad records and keep them as dead letters.
func (j *job) allowsBad() bool { return !j.BadRecordLimit().None() }

// cutsAnywhere reports whether the source may be cut at any record.
func (s *stage) cutsAnywhere() bool {
	c := s.plan.Cut
	return c.GetRule().IsLate() && !c.GetWholeFiles() && !c.GetSeen()
}

// changeKind changes the batch's kind of lease, resets its attempts, and makes it ready.
func (l *Ledger) changeKind(batch *batch, kind model.LeaseKind) {
	if batch.kind == model.KindProcess {
		batch.processFailures = batch.spent
	}
	batch.kind = kind
	batch.spent = 0
	l.makeReady(batch)
}

// bisected handles the cut positions that a worker has found for a failed batch.
func (l *Ledger) bisected(batch *batch, o *workpb.Outcome) {
	stage := batch.stage
	batch.kind = model.KindProcess
	batch.spent = batch.processFailures
	if o.Failure != nil {
		// Prefer the new error, because it names the bad record.
		batch.lastErr.failure = o.Failure
		batch.lastErr.reason = reasonOf(o.Failure)
	}
	batch.indivisible = len(o.Cuts) == 0
	if batch.indivisible {
		l.carryOut(batch, l.caseOf(batch).DecideAfterFailedBisect())
	} else {
		l.split(batch, o.Cuts)
	}
	l.requeue(stage.job)
}

// split replaces a batch by its parts, which inherit its failures.
func (l *Ledger) split(whole *batch, at []int64) {
	stage := whole.stage
	l.record(&facts.RangeSplit{Range: whole.rangeOf().Proto(), Cuts: at})
	// Leases for the parts depend on the split, so they must become void if a failover loses this fact.
	stage.requiredFacts = l.state.FactCount
	whole.enter(batchDropped)
	// The parts are retried after a backoff only if the failure may go away with time.
	from := whole.from
	waits := !verdict.PolicyByClass[whole.lastErr.class].IsDeterministic && whole.lastErr.class != model.ClassKilledMemory
	var parts []*batch
	for _, to := range append(slices.Clone(at), int64(whole.to)) {
		part := l.addBatch(stage, from, model.Position(to))
		part.spent = whole.spent
		part.inherited = whole.spent
		part.firstFailure = whole.firstFailure
		part.lastErr = whole.lastErr
		part.partOf = whole.ancestor()
		part.slots = whole.slots
		part.isolated = whole.isolated
		part.lost = whole.lost
		part.lastFailure = whole.lastFailure
		// A part may fit on a worker where the whole batch did not.
		part.ineligibilities = slices.DeleteFunc(slices.Clone(whole.ineligibilities), func(x ineligibility) bool {
			return x.class == model.ClassDiskFull
		})
		from = part.to
		if waits && part.spent < stage.attempts() {
			l.backOff(part)
		} else {
			l.makeReady(part)
		}
		parts = append(parts, part)
	}
	for _, batch := range parts {
		l.checkEligibility(batch)
	}
}

// park makes a batch wait for the outcomes of the stage's other batches. The batch enters the given phase, which
// must be batchParked or batchSuspect.
func (l *Ledger) park(batch *batch, as batchPhase) {
	batch.enter(as)
	l.settleSuspects(batch.stage)
}

// retrySuspects is called after a batch has succeeded. It gives another attempt to each suspect, that is, each
// batch whose failures may have been caused by an outage.
func (l *Ledger) retrySuspects(stage *stage) {
	if !stage.suspects {
		return
	}
	stage.suspects = false
	for _, x := range stage.batches.List {
		if batch := x.Value; batch.phase == batchSuspect {
			l.makeReady(batch)
		}
	}
	l.checkStageEligibility(stage)
}

// settleSuspects decides about the suspects, the batches whose failures may have been caused by an outage. It acts
// once no other batch can run. The suspects are dead-lettered, unless no batch of the stage has ever succeeded.
func (l *Ledger) settleSuspects(current *stage) {
	helps := func(other *stage) bool { return (other == current || current.inPipeline()) && l.maySucceed(other) }
	if !current.suspects || slices.ContainsFunc(current.job.openStages, helps) {
		return
	}
	for _, x := range slices.Clone(current.batches.List) {
		batch := x.Value
		if batch.phase != batchSuspect {
			continue
		}
		batch.enter(batchUndecided)
		if current.durable.BatchCount == 0 {
			l.failJobAs(batch, note.NoBatchSucceeded.New())
			return
		}
		l.carryOut(batch, l.caseOf(batch).DecideForBadData())
		if current.job.Phase.HasEnded() {
			return
		}
	}
}

// maySucceed reports whether the stage may still have a success before its suspects are settled, because another
// batch is running or can run.
func (l *Ledger) maySucceed(stage *stage) bool {
	willRun := func(x batching.Span[*batch]) bool {
		batch := x.Value
		if batch.waitsForOthers() {
			return false
		}
		return batch.phase == batchLeased || l.leasable(batch)
	}
	_, _, uncut := l.uncut(stage)
	return uncut || slices.ContainsFunc(stage.batches.List, willRun)
}

// countedBad is the number of dead-lettered records that count against the job's limit.
func (j *job) countedBad() int64 {
	n := j.BadRecordCount()
	for _, durable := range j.Stages {
		n -= durable.ExemptBadRecords
	}
	return n
}

// othersBad is the number of records that the job's other stages have dead-lettered.
func (s *stage) othersBad() uint64 {
	return uint64(s.job.BadRecordCount() - s.durable.Counters.GetRecordsSkipped())
}

// anyBad stands for no limit on bad records. It is used until a percentage limit can be applied.
const anyBad = math.MaxInt64

// maxBad returns how many bad records the job may have. If the outcome o is not nil, its records are counted too.
// A percentage limit refers to the total number of records. That total is known only when all input has been read,
// because a compressed file can hold any number of records. Until then there is no limit.
func (s *stage) maxBad(o *workpb.Outcome) uint64 {
	job := s.job
	if job.BadRecordLimit().Share == 0 || job.Plan == nil {
		return job.BadRecordLimit().Records
	}
	if s.durable.InputStillGrowing {
		return anyBad
	}
	// For this kind of stage, the percentage refers to the stage's own records, not to the job's input.
	if s.overRecords() {
		return s.othersBad() + s.badShare()
	}
	var all, allowed int64
	for n, durable := range job.Stages {
		if model.ReadsUpstreamRecords(job.StagePlan(n)) {
			allowed += durable.AllRoundTotals().Counters.GetRecordsSkipped()
		}
	}
	for n, durable := range job.ScanStages() {
		done := durable.DoneRanges.PositionCount
		in := durable.AllRoundTotals().Counters.GetRecordsIn()
		out := durable.Counters.GetRecordsOut()
		grows := n == int(o.GetRange().GetStage()) && (o.GetKind() == model.KindProcess || o.GetKind() == model.KindDeadLetter)
		if grows {
			done += model.Position(o.Range.To - o.Range.From)
			in += o.Counters.GetRecordsIn()
			out += o.Counters.GetRecordsOut()
		}
		switch s := job.StagePlan(n); {
		// A stream's input never ends, so apply the percentage to the records read so far.
		case s.Cut.GetSerial() && grows:
			return max(job.BadRecordLimit().Of(float64(in)), fewBad)
		case done < durable.PositionCount, s.Cut.GetSerial():
			return anyBad
		// The job has reached its row limit and never reads the rest of its input, so the total stays unknown.
		case s.PrefixLimit != nil && out >= s.GetPrefixLimit():
			return anyBad
		// Count files, not records. A failed invocation on a file counts as one bad record, so a successful invocation must
		// count as one record too.
		case s.Invocations.GetOfItems() && s.Cut.GetWholeFiles():
			in = int64(job.FragmentCount)
		}
		all += in
	}
	return job.BadRecordLimit().Of(float64(all)) + uint64(allowed)
}

// badRecordCutoff returns the number of bad records at which a job with a percentage limit stops searching for more bad
// records. This cutoff is twice what the percentage allows for the estimated size of the input. Each search costs
// several attempts, so without the cutoff, a stage that fails on most records would take days to reach the end of
// its input.
func (s *stage) badRecordCutoff() uint64 {
	job := s.job
	if job.BadRecordLimit().Share == 0 || job.Plan == nil {
		return anyBad
	}
	if s.overRecords() {
		return s.othersBad() + max(job.BadRecordLimit().Of(2*job.ExpectedPositionCount(s.index)), fewBad)
	}
	var records, read, size float64
	for n, durable := range job.ScanStages() {
		if job.StagePlan(n).Cut.GetSerial() {
			return anyBad
		}
		weight := float64(max(durable.ProgressWeight, 1))
		records += float64(durable.AllRoundTotals().Counters.GetRecordsIn())
		size += weight
		read += weight * float64(durable.DoneRanges.PositionCount) / float64(max(durable.PositionCount, 1))
	}
	if read == 0 {
		return anyBad
	}
	return max(job.BadRecordLimit().Of(2*records*size/read), fewBad)
}

// fewBad is the number of bad records that a job with a percentage limit may always have before all its input is
// read.
const fewBad = 1000

func tooMany(bad int64, allowed jobspec.MaxBad) *pb.Note {
	limit := fmt.Sprint(allowed.Records)
	if allowed.Share > 0 {
		limit = fmt.Sprintf("%.10g%%", 100*allowed.Share)
	}
	cause := note.TooManyBad.New("records", placement.FormatCount(int(bad), "record is", "records are"), "allowed", limit)
	if allowed.None() { // the user has set no limit
		cause.Text = "bad record"
	}
	return cause
}
