package sim

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// checker is an independent, simple model. It reads the log in the store and knows the data, but
// none of the ledger's rules.
type checker struct {
	bounds map[uint64]uint64 // a hash of the input sizes, by attempt ID; see noteBounds

	w         *world
	fault     error
	durable   *state.State // the state after all entries in the store
	last      consensus.EntryNumber
	entries   [][]byte
	snapshots map[consensus.EntryNumber][]byte // the encoded state at each log entry that may get a snapshot
	writer    string                           // the coordinator that began the last term
	terms     []state.TermStart                // each term, with the number of facts at its start
	workers   map[model.WorkerID]bool          // the workers that have joined, and are not forgotten
	jobs      map[model.JobID]*jobModel
	runs      map[model.JobID][]*run
	misses    map[model.JobID]int           // for each job, the number of attempts that could not reach a shuffle server
	idleSince map[model.JobID]time.Duration // for each job, since when it waits beside a free worker
	ran       map[model.Fence]bool
	grants    map[model.Fence]grant
	gpus      map[model.Fence]uint64
	preempted map[model.Fence]bool              // leases that were revoked at a time when preemption was allowed
	reports   map[session.Fence]*workpb.Outcome // outcomes that are not acknowledged yet
	inputs    map[uint64][][]piece              // by attempt ID: the pieces that each read of the stage has received

	failedItems map[model.Fence]failedItem
}

// jobModel is the checker's model of a job.
type jobModel struct {
	def    *jobDef
	plan   *workpb.Plan
	stages []stageModel // one for each stage of the plan
	// halves holds the positions at which failed batches were split. They count from the start of the plan's first
	// file.
	halves map[model.Position]bool
	over   bool
	done   bool // it succeeded
	took   time.Duration
	before []stageModel // the stages as they were before a retry of dead letters
	// suspended is the state that a failed retry of dead letters has left. It is set only if the next retry
	// continues from there.
	suspended          *jobModel
	planBefore         *workpb.Plan
	restarted          bool // it has restarted with wider types
	lostShuffleServers int
	crashes            int        // the number of worker crashes that were blamed on the job
	expires            model.Time // when the ended job may be deleted
	removed            bool       // its client has asked to remove it
	reading            bool       // its client has begun a slow read, and not finished it
	overlong           bool       // when it ended, its current stage read more than MaxOutputsReadPerStage outputs

	causes []*pb.Note // the notes that say why the job last ended

	ended       model.Time
	continuedBy model.JobID
}

// grant is a lease that a leader has sent.
type grant struct {
	at            moment
	user          string
	requiredFacts uint64 // the number of facts at the job's last retry or restart
}

// run is an attempt that has started.
type run struct {
	model.Range
	fence model.Fence
	kind  model.LeaseKind
	class model.OutcomeClass     // the outcome's class; ClassExpired until the outcome is known
	read  int64                  // bytes read
	retry *workpb.PostponedRetry // the retry that it leaves to a later attempt
	hangs bool                   // its range has a record that hangs
	began moment
	ended moment // 0 until its outcome is known

	missedShuffleServer bool // it could not fetch its input
}

// stageModel holds the done ranges of a stage, sorted by position.
type stageModel struct {
	width   model.Position
	done    []doneRange
	input   []uint64 // a hash of each input record, if the stage's positions are records
	held    bool     // some outputs were written to workers
	growing bool     // the previous stage may still add input records
	rounds  uint32   // the rounds that the stage has completed
	earlier int      // how many ranges were done before the job's last retry
	// wasUndone means that a retry has reopened ranges that were dead-lettered. These ranges still count as finished
	// batches.
	wasUndone bool
}

// doneRange is a done range and its output.
type doneRange struct {
	from, to     model.Position
	pieces       []piece
	records      int64
	deadLettered bool // its records were dead-lettered
}

func newChecker(w *world) *checker {
	return &checker{
		w:         w,
		durable:   state.New(),
		snapshots: map[consensus.EntryNumber][]byte{},
		jobs:      map[model.JobID]*jobModel{},
		runs:      map[model.JobID][]*run{},
		misses:    map[model.JobID]int{},
		idleSince: map[model.JobID]time.Duration{},
		ran:       map[model.Fence]bool{}, reports: map[session.Fence]*workpb.Outcome{}, inputs: map[uint64][][]piece{},
		grants: map[model.Fence]grant{}, gpus: map[model.Fence]uint64{}, preempted: map[model.Fence]bool{},
		workers:     map[model.WorkerID]bool{},
		failedItems: map[model.Fence]failedItem{},
	}
}

// fail records the first fault.
func (b *checker) fail(format string, args ...any) {
	if b.fault == nil {
		b.fault = fmt.Errorf("after %v: "+format, append([]any{b.w.now}, args...)...)
		b.w.trace("FAULT: %v", b.fault)
	}
}

// checkEntry checks a log entry that was just written to the store.
func (b *checker) checkEntry(n consensus.EntryNumber, data []byte) {
	e, err := consensus.DecodeEntry(data)
	switch {
	case err != nil:
		b.fail("entry %d can't be read: %v", n, err)
		return
	case n <= b.last && (e.Kind == consensus.KindTermStart || bytes.Equal(data, b.entries[n-1])):
		// Ignore an entry from a stale candidate, and an entry that is written twice.
		return
	case n != b.last+1:
		b.fail("entry %d is written after entry %d", n, b.last)
	}
	b.last = n
	b.entries = append(b.entries, data)
	if e.Kind == consensus.KindTermStart {
		b.writer = e.WriterAddress
		b.terms = append(b.terms, state.TermStart{Number: model.Term(e.Term), FactsBefore: b.durable.FactCount})
		b.w.announceLeader(e)
		return
	}
	b.w.note("entry", uint64(n), uint64(len(e.Facts)))
	for _, data := range e.Facts {
		if f := apply(b, b.durable, data); b.fault == nil {
			b.checkFact(f)
		}
	}
	// Skip this check after a fault, because the model has then skipped facts.
	if b.fault == nil {
		b.checkStored()
	}
	if e.Kind == consensus.KindSnapshotPoint {
		b.snapshots[n] = b.durable.EncodeSnapshot()
	}
}

// checkSnapshot checks a snapshot against the log.
func (b *checker) checkSnapshot(s *consensus.Snapshot) {
	if !bytes.Equal(s.State, b.snapshots[s.Number]) {
		b.fail("the snapshot of entry %d differs from the log", s.Number)
	}
	delete(b.snapshots, s.Number)
}

// checkLeaderState checks that a new leader's state equals the state in the log. It skips a leader that is already
// deposed.
func (b *checker) checkLeaderState(c *coordinator) {
	if c.name == b.writer && !bytes.Equal(c.replica.State.EncodeSnapshot(), b.durable.EncodeSnapshot()) {
		b.fail("%s leads from a state that differs from the log", c.name)
	}
}

func (b *checker) checkFact(f state.Fact) {
	b.w.note(reflect.TypeOf(f).Elem().Name())
	id := jobOf(f)
	if job := b.durable.Job(id); job != nil && job.Phase.HasEnded() {
		b.jobs[id].expires = job.EndedAt.Add(cmp.Or(job.Settings.Retention.AsDuration(), b.w.params.ledger.JobRetention))
		b.jobs[id].causes = job.Failure.GetReasonNotes()
	}
	switch f := f.(type) {
	case *facts.WorkerJoined:
		b.workers[model.WorkerID(f.Worker)] = true
		b.checkWorkers()
	case *facts.WorkerForgotten:
		delete(b.workers, model.WorkerID(f.Worker))
		b.checkWorkers()
	case *facts.JobAdded:
		b.jobs[b.durable.LastJobID] = &jobModel{def: b.w.defOf(f.Spec), halves: map[model.Position]bool{}}
		if earlier := b.jobs[model.JobID(f.Settings.ContinuedJob)]; earlier != nil {
			b.w.note("continued job")
			earlier.continuedBy = b.durable.LastJobID
		}
	case *facts.JobProgressDropped:
		if j := b.jobs[id]; j.before != nil {
			j.restore()
			j.done = true
		}
	case *facts.RangeDone:
		b.checkOnlyRun(id)
		b.checkDone(b.jobs[id], f)
		b.checkEnd(id)
	case *facts.RangeSplit:
		if j := b.jobs[id]; scans(j.plan, int(f.Range.Stage)) {
			start, _ := boundsOf(j.plan, int(f.Range.Stage))
			for _, at := range f.SplitPoints {
				j.halves[start+model.Position(at)] = at%b.w.params.recordWidth == 0
			}
		}
	case *facts.JobReopened:
		b.checkReopened(id, f)
	case *facts.RangeCrashed:
		b.checkCrash(id, f)
	case *facts.JobRestarted:
		b.checkRestart(id, f)
	case *facts.JobEnded:
		j := b.jobs[id]
		j.overlong = j.inputCount() > b.w.params.ledger.MaxOutputsReadPerStage
		if f.SuspendsRetry {
			j.suspended = new(*j)
		}
		if j.before != nil && !j.sending() {
			j.restore()
		}
		b.checkEnd(id)
	case *facts.JobForgotten:
		switch j, pruned := b.jobs[id], len(b.jobs) > b.w.params.ledger.MaxEndedJobs; {
		case pruned || j.removed:
		case model.Time(f.At) < j.expires:
			b.fail("job %d is forgotten before its keep time is over", id)
		case j.reading:
			b.fail("job %d is forgotten under its reader", id)
		}
	}
}

// checkReopened updates the model for the retry of a job.
func (b *checker) checkReopened(id model.JobID, f *facts.JobReopened) {
	job := b.durable.Job(id)
	if f.Revision != nil && !proto.Equal(job.Settings, f.Revision.Settings) {
		b.fail("job %d lacks the changes of its retry", id)
	}
	if f.DiscardFailedRetry {
		b.jobs[id].suspended = nil
	}
	b.reopened(b.jobs[id], job.ProgressBeforeRetry != nil && job.ResultStageIndex() == 0)
	b.jobs[id].flow()
	for i, t := range b.jobs[id].stages {
		b.jobs[id].stages[i].earlier = len(t.done)
	}
	b.jobs[id].crashes = 0
	b.runs[id] = slices.DeleteFunc(b.runs[id], func(r *run) bool { return r.fence.RequiredFacts < b.durable.FactCount })
}

// restore undoes a retry of dead letters.
func (j *jobModel) restore() {
	j.stages = j.before
	j.plan = j.planBefore
}

// checkWorkers checks the state's list of workers. Comparing replicas can't find a fault here,
// because all of them apply facts with the same code.
func (b *checker) checkWorkers() {
	if want := slices.Sorted(maps.Keys(b.workers)); !slices.Equal(b.durable.KnownWorkers, want) {
		b.fail("the state has the workers %v, want %v", b.durable.KnownWorkers, want)
	}
}

// checkDone checks that a range is done only once. It also checks that the attempt's inputs were the winning
// outputs: the outputs of the attempts that the log has accepted.
func (b *checker) checkDone(j *jobModel, f *facts.RangeDone) {
	r := model.RangeFromProto(f.Range)
	if r.Stage == 0 {
		b.planned(j, f)
		return
	}
	if scans(j.plan, r.Stage) && (!j.mayCut(r.Stage, r.From) || !j.mayCut(r.Stage, r.To)) {
		b.fail("%v is done, but its files can't be cut there", r)
	}
	b.checkRepeated(j, f)
	b.checkHeld(j, f)
	t, pieces := &j.stages[r.Stage-1], b.piecesOf(f.Output)
	if f.Kind == model.KindMerge {
		if model.HasKeySortedOutput(j.plan.Stages[r.Stage-1]) {
			b.w.note("keyed merge")
		}
		if want := t.between(r.From, r.To); !slices.Equal(pieces, want) {
			b.fail("merge of %v: got %v, want %v", r, pieces, want)
		}
		return
	}
	if f.Kind == model.KindDeadLetter {
		b.checkDeadLettered(j, r, pieces)
	} else if j.plan.Stages[r.Stage-1].Output != workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED &&
		(len(pieces) != 1 || !b.hasRightInput(j, r, pieces[0])) {
		b.fail("%v was not computed from the winning inputs: %+v", r, pieces)
	}
	i, _ := slices.BinarySearchFunc(t.done, r.From, func(x doneRange, at model.Position) int { return int(x.to - at - 1) })
	if i < len(t.done) && t.done[i].from < r.To {
		b.fail("%v is done twice: it overlaps [%d,%d)", r, t.done[i].from, t.done[i].to)
	}
	t.done = slices.Insert(t.done, i, doneRange{r.From, r.To, pieces, f.Output.GetRecords(), f.Kind == model.KindDeadLetter})
	b.checkOrder(j, r)
	j.flow()
	switch limit := j.plan.Stages[r.Stage-1].PrefixLimit; {
	case model.RepeatStep(j.plan.Stages[r.Stage-1]) != nil:
		if b.nextRound(j, f) {
			return
		}
	case f.Plan != nil:
		b.w.note("replan")
		j.setTail(r.Stage, f.Plan.Stages)
	case limit != nil:
		j.cutOff(r.Stage, *limit)
	case f.IsLast:
		t.width = r.To
	default:
		b.checkCounters(j, r.Job)
	}
	if t.complete() {
		j.numberResults(r.Stage)
		b.checkStageEnd(j, r)
	}
}

// checkDeadLettered checks that dead-lettered records are flawed, or have used all their attempts.
func (b *checker) checkDeadLettered(j *jobModel, r model.Range, pieces []piece) {
	from, to := b.records(j, r.Stage, r.From, r.To)
	if to-from == 1 && j.def.calls.failed[from] && len(pieces) == 0 {
		return
	}
	tried := tries(slices.DeleteFunc(slices.Clone(b.validRuns(r.Job)), func(x *run) bool {
		return x.Stage != r.Stage || x.From >= r.To || x.To <= r.From
	}), model.KindProcess, failing)
	enough := tried >= min(b.attempts(r.Job), 2)
	if len(pieces) > 0 || j.def.flawIn(from, to) == nil && (to-from > 1 || !enough) {
		b.fail("%v is wrongly dead-lettered after %d failures, with output %v", r, tried, pieces)
	}
	if b.w.params.onlyOutages && j.def.flawIn(from, to) == nil && !j.def.runsOnce() {
		b.checkOutage(r)
	}
}

// checkOutage checks a good record that is dead-lettered. If no batch succeeded while the record was failing, an
// outage may be the cause. The record must then get another attempt after the next batch succeeds. Successes are
// ignored once the lease that dead-letters the record has started, because under a LIMIT the later batches wait for
// that lease.
func (b *checker) checkOutage(r model.Range) {
	// The leader learns of an outcome late, by at most this delay.
	runs := b.validRuns(r.Job)
	delay := b.w.params.latency
	first := b.w.now
	last := moment(0)
	deadLettered := moment(0)
	for _, x := range runs {
		if x.Stage != r.Stage || x.From >= r.To || x.To <= r.From {
			continue
		}
		if x.kind == model.KindDeadLetter {
			deadLettered = max(deadLettered, x.began)
			continue
		}
		last = max(last, cmp.Or(x.ended, b.w.now))
		if x.class == model.ClassRetryable {
			first = min(first, x.ended)
		} else {
			first = min(first, x.began)
		}
	}
	succeeded := func(from, to moment) bool {
		return slices.ContainsFunc(runs, func(x *run) bool {
			return x.Stage == r.Stage && x.kind == model.KindProcess && model.IsSuccess(x.class) && from <= x.ended && x.ended <= to
		})
	}
	if !succeeded(first-delay, last+delay) && succeeded(last+delay, deadLettered) {
		b.fail("%v failed only during an outage, and is dead-lettered without another attempt", r)
	}
}

// attempts returns how many attempts a job's batch may have.
func (b *checker) attempts(job model.JobID) int {
	if most := int(b.durable.Job(job).Settings.MaxAttempts); most > 0 {
		return most
	}
	return 4
}

// fileAt returns the file that contains a source position, and the offset in that file. The file is nil if the
// position is the end of the source.
func (j *jobModel) fileAt(at model.Position) (*workpb.Fragment, int64) {
	for i := range j.plan.Fragments {
		if f := j.plan.Fragments[i]; int64(at) < f.Extent {
			return f, int64(at)
		} else {
			at -= model.Position(f.Extent)
		}
	}
	return nil, 0
}

// mayCut reports whether a position of a scanning stage may be the boundary of a batch.
func (j *jobModel) mayCut(stage int, at model.Position) bool {
	start, _ := boundsOf(j.plan, stage)
	at += start
	f, offset := j.fileAt(at)
	if offset == 0 || j.halves[at] || j.plan.Stages[stage-1].Calls.GetMayStop() {
		return true
	}
	cut := j.plan.Stages[stage-1].Cut
	anywhere := len(f.Cuts) == 0 || f.Unit == workpb.Unit_UNIT_ROWS && cut.GetRule().IsLate()
	return !f.Whole && !cut.GetWholeFiles() && (anywhere || slices.Contains(f.Cuts, offset))
}

// hasRightInput reports whether a piece was computed from the right input for its range.
func (b *checker) hasRightInput(j *jobModel, r model.Range, p piece) bool {
	if overRecords(j.plan, r.Stage) {
		from, to := b.records(j, r.Stage, r.From, r.To)
		return p.Read == dice(j.stages[r.Stage-1].input[from:to]...) && int(p.From) == from && int(p.To) == to
	}
	read := j.inputHash(r.Stage)
	if !scans(j.plan, r.Stage) {
		return p.Read == read && model.Position(p.From) == r.From && model.Position(p.To) == r.To
	}
	from, to := b.records(j, r.Stage, r.From, r.To)
	if j.plan.Stages[0].Cut.GetSerial() && r.From > 0 {
		read = sumOf(j.stages[0].between(r.From-1, r.From))
	}
	old := b.jobs[model.JobID(b.durable.Job(r.Job).Settings.ReplacedJob)]
	continues := r.From == 0 && old != nil && old.stages != nil &&
		slices.ContainsFunc(old.stages[0].done, func(x doneRange) bool { return p.Read == sumOf(x.pieces) })
	return (p.Read == read || continues) && int(p.From) == from && int(p.To) == to
}

func (b *checker) piecesOf(o *workpb.Output) []piece {
	list, exists := b.w.store.read(o)
	if !exists {
		b.fail("%s is not in the store", o.Object)
	}
	return list
}

// checkEnd checks a job that may have just ended.
func (b *checker) checkEnd(id model.JobID) {
	j := b.jobs[id]
	job := b.durable.Job(id)
	if j.over || !job.Phase.HasEnded() {
		return
	}
	j.over = true
	j.done = job.Phase == state.PhaseDone
	j.took = job.EndedAt.Sub(job.SubmittedAt)
	b.w.note(fmt.Sprint("phase ", job.Phase), uint64(id))
	j.ended = job.EndedAt
	if !j.done && b.endsWithPartner(job) {
		return
	}
	switch job.Phase {
	case state.PhaseDone:
		for i := range j.stages {
			if !j.stages[i].complete() && !j.def.planOnly {
				b.fail("job %d is done, but its stage %d is not", id, i+1)
			}
		}
	case state.PhaseFailed:
		if class := job.Failure.Class; class != model.ClassInputMissing && class != model.ClassIneligible && !b.mayFail(j, job) {
			b.fail("job %d fails for no reason: %+v", id, job.Failure)
		}
	case state.PhaseCancelled:
		if j.def.cancelAt == 0 && !b.replaced(id) && !b.w.params.ledger.InProcessWorker {
			b.fail("job %d is cancelled without a request", id)
		}
	}
}

// replaced reports whether a later job has replaced a job.
func (b *checker) replaced(id model.JobID) bool {
	writer := cmp.Or(b.durable.Job(id).Settings.WriterJob, uint64(id))
	for by, j := range b.jobs {
		if job := b.durable.Job(by); by > id && job != nil &&
			job.Settings.WriterJob == writer && j.stages != nil && len(j.stages[0].done) > 0 {
			return true
		}
	}
	return false
}

// mayFail reports whether a job has a reason to fail.
func (b *checker) mayFail(j *jobModel, job *state.Job) bool {
	d := j.def
	s := job.Settings
	if job.Failure.Class == model.ClassCrashed {
		return j.crashes >= 3
	}
	if job.Failure.Class == model.ClassDiskFull && b.w.inProcess != nil {
		// `run` fails instead of waiting for room. checkUnrunnable has already checked that no other host has
		// room.
		return true
	}
	bad := d.skipped[len(d.skipped)-1] + len(d.flaws)
	stage := int(job.Failure.Range.GetStage())
	records := d.records
	badHere := bad
	var c *workpb.CutPolicy
	if scans(job.Plan, stage) {
		start, end := boundsOf(j.plan, stage)
		from, to := b.w.recordsOf(start, end)
		elsewhere := slices.DeleteFunc(slices.Clone(d.flaws), func(f flaw) bool { return from <= f.record && f.record < to })
		c = job.Plan.Stages[stage-1].Cut
		records = to - from
		badHere = d.skipped[to] - d.skipped[from] + len(d.flaws) - len(elsewhere)
	}
	if (len(d.flaws) > 0 || d.memory > 0) && (c.GetRule() == workpb.CutRule_CUT_RULE_ONE || c.GetSeen() && job.BadRecordLimit().None()) {
		// The job's batches can't be split, so the failing record can't be isolated.
		return true
	}
	switch {
	case job.Failure.Detail.GetMessage() == "gone":
		return false
	case job.Failure.Detail.GetMessage() == "misfit" && job.Failure.Reason == ledger.ReasonFailedPermanently:
		return j.streamed(stage) || j.before != nil
	case j.overlong && job.Failure.Class == model.ClassFatal:
		return true
	case d.runsOnce() && job.Failure.Class == model.ClassExpired: // its only attempt was interrupted
		return true
	case s.Limits.GetDeadline() != nil && job.EndedAt >= job.SubmittedAt.Add(s.Limits.GetDeadline().AsDuration()):
		return true
	case uint64(bad+d.failedCalls()) > job.BadRecordLimit().Of(float64(d.records)), b.mayFailByCalls(j, job):
		return true
	case badHere+d.failedCalls() >= records, // no batch of the stage can succeed
		job.Failure.Class == model.ClassExpired && b.w.lost >= int(b.w.params.ledger.MaxConsecutiveLosses):
		return true
	}
	runs := b.validRuns(job.ID)
	if j.stages == nil && len(runs) >= 2 && slices.ContainsFunc(runs, func(r *run) bool { return r.class == model.ClassKilledTime }) {
		return true // planning timed out
	}
	if failed := slices.DeleteFunc(slices.Clone(runs), func(r *run) bool { return !failing(r.class) }); hasRecords(j.plan, stage) &&
		len(j.stages[stage-1].done) <= j.stages[stage-1].earlier && len(failed) > b.w.params.ledger.BreakerFailureThreshold {
		return true // many attempts failed, and none succeeded
	}
	return max(tries(runs, model.KindProcess, failing), tries(runs, model.KindMerge, failing)) >= b.attempts(job.ID) ||
		s.Limits.GetRetryBudget() > 0 && len(runs) > int(s.Limits.GetRetryBudget())
}

// streamed reports whether the client gets rows while a stage runs.
func (j *jobModel) streamed(stage int) bool {
	return j.def.settings.ReadOnce && stage == len(j.plan.Stages) && j.plan.Stages[stage-1].Cut.GetRule() != workpb.CutRule_CUT_RULE_ONE
}

// validRuns returns a job's attempts, except for attempts whose facts were lost in a failover.
func (b *checker) validRuns(job model.JobID) []*run {
	b.runs[job] = slices.DeleteFunc(b.runs[job], func(r *run) bool { return b.void(r.fence) })
	return b.runs[job]
}

// void reports whether a failover has invalidated a lease. This happens if the lease depends on facts that were
// not durable when a later term began.
func (b *checker) void(f model.Fence) bool {
	return slices.ContainsFunc(b.terms, func(t state.TermStart) bool { return t.Number > f.Term && t.FactsBefore < f.RequiredFacts })
}

// failing reports whether an outcome of class c counts as a failed attempt.
func failing(c model.OutcomeClass) bool {
	return !model.IsSuccess(c) && c != model.ClassReturned && c != model.ClassCancelled &&
		c != model.ClassExpired && c != model.ClassCrashed
}

// tries counts, for each position, the attempts whose class satisfies the function ended. It returns the highest
// count.
func tries(runs []*run, kind model.LeaseKind, ended func(model.OutcomeClass) bool) (most int) {
	type edge struct {
		stage, by int
		at        model.Position
	}
	var edges []edge
	for _, r := range runs {
		if ended(r.class) && (r.kind == model.KindMerge) == (kind == model.KindMerge) {
			edges = append(edges, edge{r.Stage, 1, r.From}, edge{r.Stage, -1, r.To})
		}
	}
	slices.SortFunc(edges, func(a, b edge) int {
		return cmp.Or(cmp.Compare(a.stage, b.stage), cmp.Compare(a.at, b.at), cmp.Compare(a.by, b.by))
	})
	n := 0
	for _, e := range edges {
		n += e.by
		most = max(most, n)
	}
	return most
}

// checkForgotten checks that the leader has forgotten a job only after the job has ended.
func (b *checker) checkForgotten(c *client) {
	j := b.jobs[c.id]
	if j == nil || !j.over {
		b.fail("job %d was accepted, but is forgotten before its end", c.id)
	}
	c.over = true
}

// checkResult checks that the result that a client has read equals the outputs that the log has accepted.
func (b *checker) checkResult(c *client) {
	job := b.durable.Job(c.id)
	if job == nil || job.Phase != state.PhaseDone || job.ResultStage() == nil {
		return
	}
	t := &b.jobs[c.id].stages[job.ResultStageIndex()-1]
	if want := t.between(0, t.width); !slices.Equal(c.result, want) {
		b.fail("the result of job %d is %v, want %v", c.id, c.result, want)
	}
}
