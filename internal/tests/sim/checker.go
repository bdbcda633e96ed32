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

// This file is the checker's entry point for the log. The simulated store passes it every entry that becomes durable:
//
//  1. checkLogEntry verifies the entry's number, and applies its facts to the checker's own copy of the state.
//  2. checkFact updates the model of the fact's job, and checks the fact against that model.
//  3. checkRangeDone checks that no range is done twice, and that its output derives from the accepted inputs.
//  4. checkJobEnd checks that the job's data, its limits or its user justify the way in which it has ended.
//
// Simulated outputs contain no records. An output is a list of chunks, each of which names its attempt and carries a
// hash of that attempt's input, so the checker can detect the use of an output that the log never accepted.
//
// Stages are numbered from 1, because stage 0 is planning, so stage n is at index n-1 of a plan and of a jobModel.

// checker is an independent, simple model. It reads the log in the store and knows the data, but
// none of the ledger's rules.
type checker struct {
	keyBoundsHashByAttempt map[uint64]uint64 // a hash of the input sizes, by attempt ID; see recordKeyBoundsHash

	w                    *world
	violation            error
	durableState         *state.State // the state after all entries in the store
	lastEntryNumber      consensus.EntryNumber
	logEntries           [][]byte
	expectedSnapshots    map[consensus.EntryNumber][]byte // the encoded state at each log entry that may get a snapshot
	lastLeaderName       string                           // the coordinator that began the last term
	termStarts           []state.TermStart                // each term, with the number of facts at its start
	knownWorkers         map[model.WorkerID]bool          // the workers that have joined, and are not forgotten
	jobs                 map[model.JobID]*jobModel
	attemptsByJob        map[model.JobID][]*attemptRecord
	shuffleMissesByJob   map[model.JobID]int           // for each job, the number of attempts that could not reach a shuffle server
	waitingSinceByJob    map[model.JobID]time.Duration // for each job, since when it waits beside a free worker
	deliveredLeases      map[model.Fence]bool
	grantsByFence        map[model.Fence]grantRecord
	gpuMaskByFence       map[model.Fence]uint64
	preemptedLeases      map[model.Fence]bool              // leases that were revoked at a time when preemption was allowed
	unackedOutcomes      map[session.Fence]*workpb.Outcome // outcomes that are not acknowledged yet
	inputChunksByAttempt map[uint64][][]outputChunk        // by attempt ID: the chunks that each read of the stage has received

	shapes shapeModel

	failedItemByFence   map[model.Fence]failedItem
	newestDriverByRange map[model.Range]uint64 // the highest attempt ID that has started for each batch of a stream
}

// jobModel is the checker's model of a job.
type jobModel struct {
	def    *jobDef
	plan   *workpb.Plan
	stages []stageModel // one for each stage of the plan
	// splitPoints holds the positions at which failed batches were split. They count from the start of the plan's first
	// file.
	splitPoints       map[model.Position]bool
	hasEnded          bool
	hasSucceeded      bool
	elapsed           time.Duration
	stagesBeforeRetry []stageModel // the stages as they were before a retry of dead letters
	// suspendedRetry is the state that a failed retry of dead letters has left. It is set only if the next retry
	// continues from there.
	suspendedRetry      *jobModel
	planBeforeRetry     *workpb.Plan
	hasRestartedToWiden bool // it has restarted with wider types
	shuffleLossCount    int
	blamedCrashCount    int        // the number of worker crashes that were blamed on the job
	expiresAt           model.Time // when the ended job may be deleted
	hasOutcomeBeenRead  bool       // its client has been sent the end of a result, or a failure
	wasResultHeld       bool       // the log has had a copy of the result for a waiting submission
	isRemovalRequested  bool       // its client has asked to remove it
	hasOpenResultReader bool       // its client has begun a slow read, and not finished it
	exceededInputLimit  bool       // when it ended, its current stage read more than MaxOutputsReadPerStage outputs

	failureNotes []*pb.Note // the notes that say why the job last ended

	endedAt        model.Time
	continuedByJob model.JobID
}

// grantRecord is a lease that a leader has sent.
type grantRecord struct {
	grantedAt            simTime
	user                 string
	priority             int32
	factCountAtLastReset uint64 // the number of facts at the job's last retry or restart
}

// attemptRecord is an attempt that has started.
type attemptRecord struct {
	model.Range
	fence            model.Fence
	kind             model.LeaseKind
	outcomeClass     model.OutcomeClass // the outcome's class; ClassExpired until the outcome is known
	bytesRead        int64
	postponedRetry   *workpb.PostponedRetry // the retry that it leaves to a later attempt
	hasHangingRecord bool                   // its range has a record that hangs
	startedAt        simTime
	endedAt          simTime // 0 until its outcome is known

	missedShuffleServer bool // it could not fetch its input
}

// stageModel holds the done ranges of a stage, sorted by position.
type stageModel struct {
	positionCount         model.Position
	doneRanges            []doneRange
	inputRecordHashes     []uint64 // a hash of each input record, if the stage's positions are records
	hasWorkerLocalOutputs bool     // some outputs were written to workers
	isInputGrowing        bool     // the previous stage may still add input records
	completedRounds       uint32   // the rounds that the stage has completed
	rangesDoneBeforeRetry int      // how many ranges were done before the job's last retry
	// hasReopenedRanges means that a retry has reopened ranges that were dead-lettered. These ranges still count as
	// finished batches.
	hasReopenedRanges bool
}

// doneRange is a done range and its output.
type doneRange struct {
	from, to          model.Position
	outputChunks      []outputChunk
	outputRecordCount int64
	isDeadLettered    bool // its records were dead-lettered
}

func newChecker(w *world) *checker {
	return &checker{
		w:                    w,
		durableState:         state.New(),
		expectedSnapshots:    map[consensus.EntryNumber][]byte{},
		jobs:                 map[model.JobID]*jobModel{},
		attemptsByJob:        map[model.JobID][]*attemptRecord{},
		shuffleMissesByJob:   map[model.JobID]int{},
		waitingSinceByJob:    map[model.JobID]time.Duration{},
		deliveredLeases:      map[model.Fence]bool{},
		unackedOutcomes:      map[session.Fence]*workpb.Outcome{},
		inputChunksByAttempt: map[uint64][][]outputChunk{},
		grantsByFence:        map[model.Fence]grantRecord{},
		gpuMaskByFence:       map[model.Fence]uint64{},
		preemptedLeases:      map[model.Fence]bool{},
		knownWorkers:         map[model.WorkerID]bool{},
		failedItemByFence:    map[model.Fence]failedItem{},
		newestDriverByRange:  map[model.Range]uint64{},
	}
}

// reportViolation records the first violation.
func (ck *checker) reportViolation(format string, args ...any) {
	if ck.violation == nil {
		ck.violation = fmt.Errorf("after %v: "+format, append([]any{ck.w.now}, args...)...)
		ck.w.trace("FAULT: %v", ck.violation)
	}
}

// checkLogEntry checks a log entry that was just written to the store.
func (ck *checker) checkLogEntry(n consensus.EntryNumber, data []byte) {
	e, err := consensus.DecodeEntry(data)
	switch {
	case err != nil:
		ck.reportViolation("entry %d can't be read: %v", n, err)
		return
	case n <= ck.lastEntryNumber && (e.Kind == consensus.KindTermStart || bytes.Equal(data, ck.logEntries[n-1])):
		// Ignore an entry from a stale candidate, and an entry that is written twice.
		return
	case n != ck.lastEntryNumber+1:
		ck.reportViolation("entry %d is written after entry %d", n, ck.lastEntryNumber)
	}

	ck.lastEntryNumber = n
	ck.logEntries = append(ck.logEntries, data)
	if e.Kind == consensus.KindTermStart {
		ck.lastLeaderName = e.WriterAddress
		ck.termStarts = append(ck.termStarts, state.TermStart{Number: model.Term(e.Term), FactsBefore: ck.durableState.FactCount})
		ck.w.announceLeader(e)
		return
	}

	ck.w.recordEvent("entry", uint64(n), uint64(len(e.Facts)))
	for _, data := range e.Facts {
		if f := decodeAndApplyFact(ck, ck.durableState, data); ck.violation == nil {
			ck.checkFact(f)
		}
	}

	// Skip this check after a violation, because the model has then skipped facts.
	if ck.violation == nil {
		ck.checkSpecsAndFileListsKept()
		ck.checkQueuesKept()
	}
	if e.Kind == consensus.KindSnapshotPoint {
		ck.expectedSnapshots[n] = ck.durableState.EncodeSnapshot()
	}
}

// checkSnapshot checks a snapshot against the log.
func (ck *checker) checkSnapshot(s *consensus.Snapshot) {
	if !bytes.Equal(s.State, ck.expectedSnapshots[s.Number]) {
		ck.reportViolation("the snapshot of entry %d differs from the log", s.Number)
	}
	delete(ck.expectedSnapshots, s.Number)
}

// checkLeaderState checks that a new leader's state equals the state in the log. It skips a leader that is already
// deposed.
func (ck *checker) checkLeaderState(c *coordinator) {
	if c.name == ck.lastLeaderName && !bytes.Equal(c.replica.State.EncodeSnapshot(), ck.durableState.EncodeSnapshot()) {
		ck.reportViolation("%s leads from a state that differs from the log", c.name)
	}
}

// checkFact updates the model for a fact that has just been applied to durableState, and checks the fact.
func (ck *checker) checkFact(f state.Fact) {
	ck.w.recordEvent(reflect.TypeOf(f).Elem().Name())
	id := jobIDOfFact(f)
	if job := ck.durableState.Job(id); job != nil && job.Phase.HasEnded() {
		ck.jobs[id].expiresAt = job.EndedAt.Add(cmp.Or(job.Settings.Retention.AsDuration(), ck.w.params.ledger.JobRetention))
		ck.jobs[id].failureNotes = job.Failure.GetReasonNotes()
	}
	if j := ck.jobs[id]; j != nil && j.def.queues != nil {
		j.def.queues.checkFact(f, ck.durableState.Job(id))
	}
	ck.expireReusablePlans(f)

	switch f := f.(type) {
	case *facts.WorkerJoined:
		ck.knownWorkers[model.WorkerID(f.Worker)] = true
		ck.checkKnownWorkers()
	case *facts.WorkerForgotten:
		delete(ck.knownWorkers, model.WorkerID(f.Worker))
		ck.checkKnownWorkers()
	case *facts.JobAdded:
		ck.jobs[ck.durableState.LastJobID] = &jobModel{def: ck.w.jobDefForSpec(f.Spec), splitPoints: map[model.Position]bool{}}
		if earlier := ck.jobs[model.JobID(f.Settings.ContinuedJob)]; earlier != nil {
			ck.w.recordEvent("continued job")
			earlier.continuedByJob = ck.durableState.LastJobID
		}
	case *facts.JobProgressDropped:
		if j := ck.jobs[id]; j.stagesBeforeRetry != nil {
			j.rollBackRetry()
			j.hasSucceeded = true
		}
	case *facts.RangeDone:
		ck.checkBookmarkIsExclusive(id)
		ck.checkRangeDone(ck.jobs[id], f)
		ck.checkJobEnd(id)
	case *facts.RangeSplit:
		if j := ck.jobs[id]; isScanStage(j.plan, int(f.Range.Stage)) {
			start, _ := scanPositionRange(j.plan, int(f.Range.Stage))
			for _, at := range f.SplitPoints {
				j.splitPoints[start+model.Position(at)] = at%ck.w.params.positionsPerRecord == 0
			}
		}
	case *facts.JobReopened:
		ck.checkJobReopened(id, f)
	case *facts.RangeCrashed:
		ck.checkCrashBlame(id, f)
	case *facts.JobRestarted:
		ck.checkJobRestart(id, f)
	case *facts.JobEnded:
		j := ck.jobs[id]
		j.exceededInputLimit = j.maxOutputsReadByStage() > ck.w.params.ledger.MaxOutputsReadPerStage
		if f.SuspendsRetry {
			j.suspendedRetry = new(*j)
		}
		if j.stagesBeforeRetry != nil && !j.isSendingResult() {
			j.rollBackRetry()
		}
		ck.checkJobEnd(id)
	case *facts.ResultHeld:
		ck.checkResultHeld(f)
	case *facts.JobForgotten:
		switch j, pruned := ck.jobs[id], len(ck.jobs) > ck.w.params.ledger.MaxEndedJobs; {
		// A job may be forgotten early if its client has removed it. If too many jobs have ended, it may also be
		// forgotten early, unless it has a result that its client is waiting to read.
		case j.isRemovalRequested:
		case pruned && !(j.def.settings.AwaitsReader && j.hasSucceeded && !j.hasOutcomeBeenRead):
		case model.Time(f.At) < j.expiresAt:
			ck.reportViolation("job %d is forgotten before its keep time is over", id)
		case j.hasOpenResultReader:
			ck.reportViolation("job %d is forgotten under its reader", id)
		}
	}
}

// checkJobReopened updates the model for the retry of a job.
func (ck *checker) checkJobReopened(id model.JobID, f *facts.JobReopened) {
	job := ck.durableState.Job(id)
	if f.Revision != nil && !proto.Equal(job.Settings, f.Revision.Settings) {
		ck.reportViolation("job %d lacks the changes of its retry", id)
	}
	if f.DiscardFailedRetry {
		ck.jobs[id].suspendedRetry = nil
	}

	ck.reopenJobModel(ck.jobs[id], job.ProgressBeforeRetry != nil && job.ResultStageIndex() == 0)
	ck.jobs[id].propagatePipelineRecords()
	for i, t := range ck.jobs[id].stages {
		ck.jobs[id].stages[i].rangesDoneBeforeRetry = len(t.doneRanges)
	}

	// Crashes and attempts from before the retry can't justify another failure.
	ck.jobs[id].blamedCrashCount = 0
	ck.attemptsByJob[id] = slices.DeleteFunc(ck.attemptsByJob[id], func(r *attemptRecord) bool {
		return r.fence.RequiredFacts < ck.durableState.FactCount
	})
}

// rollBackRetry undoes a retry of dead letters.
func (j *jobModel) rollBackRetry() {
	j.stages = j.stagesBeforeRetry
	j.plan = j.planBeforeRetry
}

// checkKnownWorkers checks the state's list of workers. Comparing replicas can't find a bug here,
// because all of them apply facts with the same code.
func (ck *checker) checkKnownWorkers() {
	if want := slices.Sorted(maps.Keys(ck.knownWorkers)); !slices.Equal(ck.durableState.KnownWorkers, want) {
		ck.reportViolation("the state has the workers %v, want %v", ck.durableState.KnownWorkers, want)
	}
}

// checkRangeDone checks that a range is done only once. It also checks that the attempt's inputs were the winning
// outputs: the outputs of the attempts that the log has accepted.
func (ck *checker) checkRangeDone(j *jobModel, f *facts.RangeDone) {
	r := model.RangeFromProto(f.Range)
	if r.Stage == 0 {
		ck.recordPlan(j, f)
		return
	}
	if isScanStage(j.plan, r.Stage) && (!j.isValidBatchBoundary(r.Stage, r.From) || !j.isValidBatchBoundary(r.Stage, r.To)) {
		ck.reportViolation("%v is done, but its files can't be cut there", r)
	}
	ck.checkRepeatedRecordCount(j, f)
	ck.checkWorkerLocalOutput(j, f)

	// A merge must reproduce the accepted outputs of its range, and finishes no new range.
	t, chunks := &j.stages[r.Stage-1], ck.mustReadChunks(f.Output)
	if f.Kind == model.KindMerge {
		if model.HasKeySortedOutput(j.plan.Stages[r.Stage-1]) {
			ck.w.recordEvent("keyed merge")
		}
		if want := t.outputsInRange(r.From, r.To); !slices.Equal(chunks, want) {
			ck.reportViolation("merge of %v: got %v, want %v", r, chunks, want)
		}
		return
	}

	// Unless its records were dead-lettered, a batch with an output must produce one chunk, from the expected input.
	if f.Kind == model.KindDeadLetter {
		ck.checkDeadLettered(j, r, chunks)
	} else if j.plan.Stages[r.Stage-1].Output != workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED &&
		(len(chunks) != 1 || !ck.hasExpectedInput(j, r, chunks[0])) {
		ck.reportViolation("%v was not computed from the winning inputs: %+v", r, chunks)
	} else if j.plan.Stages[r.Stage-1].Cut.GetSerial() {
		ck.checkDriverIsNewest("checkpoints", r, chunks[0].AttemptID)
	}

	// Find the first done range that ends after r.From. No other can be the first to overlap r.
	i, _ := slices.BinarySearchFunc(t.doneRanges, r.From, func(x doneRange, at model.Position) int { return int(x.to - at - 1) })
	if i < len(t.doneRanges) && t.doneRanges[i].from < r.To {
		ck.reportViolation("%v is done twice: it overlaps [%d,%d)", r, t.doneRanges[i].from, t.doneRanges[i].to)
	}
	t.doneRanges = slices.Insert(t.doneRanges, i, doneRange{r.From, r.To, chunks, f.Output.GetRecords(), f.Kind == model.KindDeadLetter})
	ck.checkStageOrder(j, r)
	j.propagatePipelineRecords()

	// The range may also change the job's shape: it can start a round, replace later stages, or end its stage early.
	switch limit := j.plan.Stages[r.Stage-1].PrefixLimit; {
	case model.RepeatStep(j.plan.Stages[r.Stage-1]) != nil:
		if ck.tryStartNextRound(j, f) {
			return
		}
	case f.Plan != nil:
		ck.w.recordEvent("replan")
		j.replaceStagesAfter(r.Stage, f.Plan.Stages)
	case limit != nil:
		j.endStageAtLimit(r.Stage, *limit)
	case f.IsLast:
		t.positionCount = r.To
	default:
		ck.checkCounters(j, r.Job)
	}

	if t.isComplete() {
		j.setNextStageInput(r.Stage)
		ck.checkStageEnd(j, r)
	}
}

// checkDeadLettered checks that dead-lettered records are poison records, or have used all their attempts.
func (ck *checker) checkDeadLettered(j *jobModel, r model.Range, chunks []outputChunk) {
	from, to := ck.recordRange(j, r.Stage, r.From, r.To)
	if to-from == 1 && j.def.calls.failedRecords[from] && len(chunks) == 0 {
		return
	}

	// A batch without a poison record must be down to a single record, which has failed twice if it may be retried.
	failures := maxAttemptsAtAnyPosition(slices.DeleteFunc(slices.Clone(ck.pruneAndListAttempts(r.Job)), func(x *attemptRecord) bool {
		return x.Stage != r.Stage || x.From >= r.To || x.To <= r.From
	}), model.KindProcess, isFailedAttempt)
	enough := failures >= min(ck.maxAttempts(r.Job), 2)
	if len(chunks) > 0 || j.def.firstPoisonRecordIn(from, to) == nil && (to-from > 1 || !enough) {
		ck.reportViolation("%v is wrongly dead-lettered after %d failures, with output %v", r, failures, chunks)
	}
	if ck.w.params.hasOnlyServiceOutages && j.def.firstPoisonRecordIn(from, to) == nil && !j.def.forbidsRetries() {
		ck.checkRetriedAfterOutage(r)
	}
}

// checkRetriedAfterOutage checks a good record that is dead-lettered. If no batch succeeded while the record was
// failing, an outage may be the cause. The record must then get another attempt after the next batch succeeds.
// Successes are ignored once the lease that dead-letters the record has started, because under a LIMIT the later
// batches wait for that lease.
func (ck *checker) checkRetriedAfterOutage(r model.Range) {
	// Find the period in which the record was failing. The leader learns of each outcome late, by at most delay.
	attempts := ck.pruneAndListAttempts(r.Job)
	delay := ck.w.params.maxNetworkLatency
	first := ck.w.now
	last := simTime(0)
	deadLettered := simTime(0)
	for _, x := range attempts {
		if x.Stage != r.Stage || x.From >= r.To || x.To <= r.From {
			continue
		}
		if x.kind == model.KindDeadLetter {
			deadLettered = max(deadLettered, x.startedAt)
			continue
		}
		last = max(last, cmp.Or(x.endedAt, ck.w.now))
		if x.outcomeClass == model.ClassRetryable {
			first = min(first, x.endedAt)
		} else {
			first = min(first, x.startedAt)
		}
	}

	succeeded := func(from, to simTime) bool {
		return slices.ContainsFunc(attempts, func(x *attemptRecord) bool {
			return x.Stage == r.Stage && x.kind == model.KindProcess && model.IsSuccess(x.outcomeClass) &&
				from <= x.endedAt && x.endedAt <= to
		})
	}
	if !succeeded(first-delay, last+delay) && succeeded(last+delay, deadLettered) {
		ck.reportViolation("%v failed only during an outage, and is dead-lettered without another attempt", r)
	}
}

// maxAttempts returns how many attempts a job's batch may have.
func (ck *checker) maxAttempts(job model.JobID) int {
	if limit := int(ck.durableState.Job(job).Settings.MaxAttempts); limit > 0 {
		return limit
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

// isValidBatchBoundary reports whether a batch of a scanning stage may begin or end at a position. That is always so at
// the start of a file, where a failed batch was split, and where calls may stop early. Elsewhere, the file must be
// divisible, and the position must be one of its split points unless it can be split anywhere.
func (j *jobModel) isValidBatchBoundary(stage int, at model.Position) bool {
	start, _ := scanPositionRange(j.plan, stage)
	at += start
	f, offset := j.fileAt(at)
	if offset == 0 || j.splitPoints[at] || j.plan.Stages[stage-1].Calls.GetMayStop() {
		return true
	}
	cut := j.plan.Stages[stage-1].Cut
	anywhere := len(f.Cuts) == 0 || f.Unit == workpb.Unit_UNIT_ROWS && cut.GetRule().IsLate()
	return !f.Whole && !cut.GetWholeFiles() && (anywhere || slices.Contains(f.Cuts, offset))
}

// hasExpectedInput reports whether a chunk was computed from the right input for its range.
func (ck *checker) hasExpectedInput(j *jobModel, r model.Range, chunk outputChunk) bool {
	if hasRecordInput(j.plan, r.Stage) {
		from, to := ck.recordRange(j, r.Stage, r.From, r.To)
		return chunk.InputHash == hashUint64s(j.stages[r.Stage-1].inputRecordHashes[from:to]...) &&
			int(chunk.From) == from && int(chunk.To) == to
	}

	wantHash := j.expectedInputHash(r.Stage)
	if !isScanStage(j.plan, r.Stage) {
		return chunk.InputHash == wantHash && model.Position(chunk.From) == r.From && model.Position(chunk.To) == r.To
	}

	from, to := ck.recordRange(j, r.Stage, r.From, r.To)
	// A stream's batch continues from the previous batch's checkpoint, and its first batch may continue from a
	// checkpoint of the job that it replaces.
	if j.plan.Stages[0].Cut.GetSerial() && r.From > 0 {
		wantHash = hashChunks(j.stages[0].outputsInRange(r.From-1, r.From))
	}
	old := ck.jobs[model.JobID(ck.durableState.Job(r.Job).Settings.ReplacedJob)]
	continues := r.From == 0 && old != nil && old.stages != nil &&
		slices.ContainsFunc(old.stages[0].doneRanges, func(x doneRange) bool { return chunk.InputHash == hashChunks(x.outputChunks) })
	return (chunk.InputHash == wantHash || continues) && int(chunk.From) == from && int(chunk.To) == to
}

func (ck *checker) mustReadChunks(o *workpb.Output) []outputChunk {
	list, exists := ck.w.store.readChunks(o)
	if !exists {
		ck.reportViolation("%s is not in the store", o.Object)
	}
	return list
}

// checkJobEnd checks a job that may have just ended.
func (ck *checker) checkJobEnd(id model.JobID) {
	j := ck.jobs[id]
	job := ck.durableState.Job(id)
	if j.hasEnded || !job.Phase.HasEnded() {
		return
	}

	j.hasEnded = true
	j.hasSucceeded = job.Phase == state.PhaseDone
	j.elapsed = job.EndedAt.Sub(job.SubmittedAt)
	ck.w.recordEvent(fmt.Sprint("phase ", job.Phase), uint64(id))
	j.endedAt = job.EndedAt
	if !j.hasSucceeded && ck.endedWithContinuationPeer(job) {
		return
	}

	switch job.Phase {
	case state.PhaseDone:
		for i := range j.stages {
			if !j.stages[i].isComplete() && !j.def.planOnly {
				ck.reportViolation("job %d is done, but its stage %d is not", id, i+1)
			}
		}
	case state.PhaseFailed:
		// checkJobIsUnrunnable has already checked the failures for missing input and ineligible workers.
		if class := job.Failure.Class; class != model.ClassInputMissing && class != model.ClassIneligible &&
			!ck.isJobFailureJustified(j, job) {
			ck.reportViolation("job %d fails for no reason: %+v", id, job.Failure)
		}
	case state.PhaseCancelled:
		if j.def.cancelAt == 0 && !ck.isJobReplaced(id) && !ck.w.params.ledger.InProcessWorker {
			ck.reportViolation("job %d is cancelled without a request", id)
		}
	}
}

// isJobReplaced reports whether a later job has replaced a job.
func (ck *checker) isJobReplaced(id model.JobID) bool {
	writer := cmp.Or(ck.durableState.Job(id).Settings.WriterJob, uint64(id))
	for by, j := range ck.jobs {
		if job := ck.durableState.Job(by); by > id && job != nil &&
			job.Settings.WriterJob == writer && j.stages != nil && len(j.stages[0].doneRanges) > 0 {
			return true
		}
	}
	return false
}

// isJobFailureJustified reports whether a job has a reason to fail.
func (ck *checker) isJobFailureJustified(j *jobModel, job *state.Job) bool {
	d := j.def
	s := job.Settings
	if job.Failure.Class == model.ClassCrashed {
		return j.blamedCrashCount >= 3
	}
	if job.Failure.Class == model.ClassDiskFull && ck.w.inProcessWorker != nil {
		// `run` fails instead of waiting for disk space. checkJobIsUnrunnable has already checked that no other host
		// has any.
		return true
	}

	// Count the bad records of the whole job (bad) and of the failed stage (badInStage).
	bad := d.cumulativeSkips[len(d.cumulativeSkips)-1] + len(d.poisonRecords)
	stage := int(job.Failure.Range.GetStage())
	records := d.recordCount
	badInStage := bad
	var cutPolicy *workpb.CutPolicy
	if isScanStage(job.Plan, stage) {
		start, end := scanPositionRange(j.plan, stage)
		from, to := ck.w.sourceRecordRange(start, end)
		elsewhere := slices.DeleteFunc(slices.Clone(d.poisonRecords), func(f poisonRecord) bool {
			return from <= f.recordIndex && f.recordIndex < to
		})
		cutPolicy = job.Plan.Stages[stage-1].Cut
		records = to - from
		badInStage = d.cumulativeSkips[to] - d.cumulativeSkips[from] + len(d.poisonRecords) - len(elsewhere)
	}
	if (len(d.poisonRecords) > 0 || d.maxRecordsInMemory > 0) &&
		(cutPolicy.GetRule() == workpb.CutRule_CUT_RULE_ONE || cutPolicy.GetSeen() && job.BadRecordLimit().AllowsNone()) {
		// The job's batches can't be split, so the failing record can't be isolated.
		return true
	}

	switch {
	// An input was deleted while the job needed it, which is never justified.
	case job.Failure.Detail.GetMessage() == "gone":
		return false
	// A type mismatch is final only if the job can't restart with wider types.
	case job.Failure.Detail.GetMessage() == "misfit" && job.Failure.Reason == ledger.ReasonFailedPermanently:
		return j.streamsRowsToClient(stage) || j.stagesBeforeRetry != nil
	case job.Failure.Detail.GetMessage() == brokenDriverMessage, j.exceededInputLimit && job.Failure.Class == model.ClassFatal:
		return true
	case d.forbidsRetries() && job.Failure.Class == model.ClassExpired: // its only attempt was interrupted
		return true
	case s.Limits.GetDeadline() != nil && job.EndedAt >= job.SubmittedAt.Add(s.Limits.GetDeadline().AsDuration()):
		return true
	// The job has more bad records than it allows.
	case uint64(bad+d.maxFailedCallCount()) > job.BadRecordLimit().AllowedCount(float64(d.recordCount)),
		ck.callsJustifyJobFailure(j, job):
		return true
	case badInStage+d.maxFailedCallCount() >= records, // no batch of the stage can succeed
		job.Failure.Class == model.ClassExpired && ck.w.processFailureCount >= int(ck.w.params.ledger.MaxConsecutiveLosses):
		return true
	}

	// The remaining reasons depend on the job's attempts.
	runs := ck.pruneAndListAttempts(job.ID)
	if j.stages == nil && len(runs) >= 2 &&
		slices.ContainsFunc(runs, func(r *attemptRecord) bool { return r.outcomeClass == model.ClassKilledTime }) {
		return true // planning timed out
	}
	if failed := slices.DeleteFunc(slices.Clone(runs), func(r *attemptRecord) bool {
		return !isFailedAttempt(r.outcomeClass)
	}); positionsMapToRecords(j.plan, stage) &&
		len(j.stages[stage-1].doneRanges) <= j.stages[stage-1].rangesDoneBeforeRetry &&
		len(failed) > ck.w.params.ledger.BreakerFailureThreshold {
		return true // many attempts failed, and none succeeded
	}

	// Otherwise a batch must have used all its attempts, or the job its retry budget.
	return max(maxAttemptsAtAnyPosition(runs, model.KindProcess, isFailedAttempt),
		maxAttemptsAtAnyPosition(runs, model.KindMerge, isFailedAttempt)) >= ck.maxAttempts(job.ID) ||
		s.Limits.GetRetryBudget() > 0 && len(runs) > int(s.Limits.GetRetryBudget())
}

// streamsRowsToClient reports whether the client gets rows while a stage runs.
func (j *jobModel) streamsRowsToClient(stage int) bool {
	return j.def.settings.ReadOnce && stage == len(j.plan.Stages) && j.plan.Stages[stage-1].Cut.GetRule() != workpb.CutRule_CUT_RULE_ONE
}

// pruneAndListAttempts returns a job's attempts, except for attempts whose facts were lost in a failover.
func (ck *checker) pruneAndListAttempts(job model.JobID) []*attemptRecord {
	ck.attemptsByJob[job] = slices.DeleteFunc(ck.attemptsByJob[job], func(r *attemptRecord) bool {
		return ck.isLeaseVoidedByFailover(r.fence)
	})
	return ck.attemptsByJob[job]
}

// isLeaseVoidedByFailover reports whether a failover has invalidated a lease. This happens if the lease depends on
// facts that were not durable when a later term began.
func (ck *checker) isLeaseVoidedByFailover(f model.Fence) bool {
	return slices.ContainsFunc(ck.termStarts, func(t state.TermStart) bool { return t.Number > f.Term && t.FactsBefore < f.RequiredFacts })
}

// isFailedAttempt reports whether an outcome of class c counts as a failed attempt.
func isFailedAttempt(c model.OutcomeClass) bool {
	return !model.IsSuccess(c) && c != model.ClassReturned && c != model.ClassCancelled &&
		c != model.ClassExpired && c != model.ClassCrashed
}

// maxAttemptsAtAnyPosition returns the largest number of attempts that cover a single position, among those whose
// outcome satisfies countsClass. It counts merges if kind is KindMerge, and otherwise everything except merges.
func maxAttemptsAtAnyPosition(attempts []*attemptRecord, kind model.LeaseKind, countsClass func(model.OutcomeClass) bool) (maxCount int) {
	type edge struct {
		stage, by int
		at        model.Position
	}
	var edges []edge
	for _, r := range attempts {
		if countsClass(r.outcomeClass) && (r.kind == model.KindMerge) == (kind == model.KindMerge) {
			edges = append(edges, edge{r.Stage, 1, r.From}, edge{r.Stage, -1, r.To})
		}
	}

	// Sweep over the starts (+1) and ends (-1) of the ranges. Ends sort first, so adjacent ranges don't overlap.
	slices.SortFunc(edges, func(a, b edge) int {
		return cmp.Or(cmp.Compare(a.stage, b.stage), cmp.Compare(a.at, b.at), cmp.Compare(a.by, b.by))
	})
	n := 0
	for _, e := range edges {
		n += e.by
		maxCount = max(maxCount, n)
	}
	return maxCount
}

// checkForgottenJobEnded checks that the leader has forgotten a job only after the job has ended.
func (ck *checker) checkForgottenJobEnded(c *client) {
	j := ck.jobs[c.jobID]
	if j == nil || !j.hasEnded {
		ck.reportViolation("job %d was accepted, but is forgotten before its end", c.jobID)
	}
	c.isFinished = true
}

// checkReceivedOutputs checks what a client has received so far, up to a position. It must be exactly what the log has
// accepted for that range, so that no output has arrived twice, and a failover can undo none.
func (ck *checker) checkReceivedOutputs(c *client, stage int) {
	job := ck.durableState.Job(c.jobID)
	if job == nil || job.FactCountAtLastReset != c.resultVersion {
		return // a deposed leader has sent parts of an earlier run
	}
	if stages := ck.jobs[c.jobID].stages; stage > len(stages) {
		ck.reportViolation("the client of job %d has outputs of stage %d, which is not in the log", c.jobID, stage)
	} else if want := stages[stage-1].outputsInRange(0, c.resultReadPosition); !slices.Equal(c.result, want) {
		ck.reportViolation("the client of job %d has received %v, but the log has %v", c.jobID, c.result, want)
	}
}

// checkClientResult checks that the result that a client has read equals the outputs that the log has accepted.
func (ck *checker) checkClientResult(c *client) {
	job := ck.durableState.Job(c.jobID)
	if job == nil || job.Phase != state.PhaseDone || job.ResultStage() == nil {
		return
	}
	t := &ck.jobs[c.jobID].stages[job.ResultStageIndex()-1]
	if want := t.outputsInRange(0, t.positionCount); !slices.Equal(c.result, want) {
		ck.reportViolation("the result of job %d is %v, want %v", c.jobID, c.result, want)
	}
}
