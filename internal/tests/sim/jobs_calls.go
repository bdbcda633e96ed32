package sim

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/session"
)

// This file generates and runs stages of calls, which call the user's code for each record. A pipeline may have
// two such stages. Any other job has at most one: either its scan, or a stage that reads the scan's records.

// universalFunction is a function that all workers have.
const universalFunction = "function:f"

// callsDef defines the calls of a job. Records are numbered within their stage.
type callsDef struct {
	slowRecords           map[int]time.Duration // call durations, for the records that don't take jobDef.timePerRecord
	badRecords            map[int]bool          // the records whose calls fail until the job is fixed
	flakyFailuresByRecord map[int]uint32        // for each flaky record, how many of its first calls fail
	fixedCostPerBatch     time.Duration         // the time that a batch takes after its calls
	failedRecords         map[int]bool          // the records that have failed so far, for any reason
	skipCountByAttempt    map[uint64]int        // the number of failed invocations that each attempt has skipped, by attempt ID
}

// addCallStage gives a job with a linear plan a stage that calls the user's code for each record.
func (w *world) addCallStage(d *jobDef) {
	d.calls = callsDef{
		slowRecords:           map[int]time.Duration{},
		badRecords:            map[int]bool{},
		flakyFailuresByRecord: map[int]uint32{},
		failedRecords:         map[int]bool{},
		fixedCostPerBatch:     w.randDurationOrZero(0.1, 300*time.Millisecond),
	}

	d.timePerRecord = randElement(w, []time.Duration{time.Microsecond, time.Millisecond, d.timePerRecord})
	// Often remove the job's other faults, so that only its calls can fail.
	if w.chance(0.6) {
		d.poisonRecords = nil
		d.randomFailureRate = 0
		d.maxRecordsInMemory = 0
		d.badRecordsPerThousand = 0
		d.workerGroupLackingFile = 0
	}

	// The calls are made either by the scan, or by a new stage that reads the scan's records.
	s := d.plan.Stages[0]
	width := w.params.positionsPerRecord
	records := d.recordCount
	if w.chance(0.5) {
		s = w.insertRecordInputStage(d)
		width = 1
		records = max(records*d.outputRecordPercent/100, 1)
	}

	if w.chance(0.8) {
		s.Cut = &workpb.CutPolicy{}
	}
	s.Requires = append(s.Requires, universalFunction)
	s.Calls = &workpb.CallTraits{
		MayStop: w.chance(0.85) && s.Cut.Rule != workpb.CutRule_CUT_RULE_ONE, Positions: width * randElement(w, []int64{1, 1, 3}),
		Retries: cmp.Or(d.settings.MaxAttempts, 4) - 1, Shared: w.chance(0.4), Timed: !d.hasHangingRecord(),
	}
	if w.chance(0.3) {
		s.Invocations = &workpb.InvocationTraits{Combined: w.chance(0.5)}
	}
	if s.Calls.Shared {
		d.settings.Limits.Concurrency = randElement(w, []uint32{0, 1, 5, 70})
	}

	// Choose the records whose calls fail always, or only at first.
	for range w.randIntOrZero(0.6, 1, 6) {
		d.calls.badRecords[w.IntN(records)] = true
	}

	for range w.randIntOrZero(0.6, 1, 6) {
		d.calls.flakyFailuresByRecord[w.IntN(records)] = uint32(w.IntN(int(s.Calls.Retries) + 1))
	}
	// Add slow records only if no record hangs. The timeout for a hanging record would stop them too.
	if !d.hasHangingRecord() {
		for range w.randIntOrZero(0.6, 1, 4) {
			d.calls.slowRecords[w.IntN(records)] = w.randDuration(0, randElement(w, []time.Duration{
				time.Second, 5 * time.Second, 10 * time.Second, 2 * time.Minute,
			}))
		}
	}
}

// insertRecordInputStage inserts a stage whose positions are the records that the scan outputs. It returns the new
// stage.
func (w *world) insertRecordInputStage(d *jobDef) *workpb.StagePlan {
	scan := d.plan.Stages[0]
	s := &workpb.StagePlan{
		Name: "calls", Input: workpb.StageInput_STAGE_INPUT_RECORDS, Output: scan.Output, Combine: combineStepIf(w.chance(0.3)),
		Cut:   &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: int64(w.randInt(1, 30))},
		Reads: []*workpb.StageRead{{Stages: []uint32{1}, Mode: workpb.ReadMode_READ_MODE_FORWARD}},
	}
	if w.chance(0.3) {
		limit := int64(w.randInt(0, d.recordCount/2))
		s.PrefixLimit = &limit
	}
	scan.Output, d.plan.Stages = workpb.OutputKind_OUTPUT_KIND_ARROW, slices.Insert(d.plan.Stages, 1, s)
	return s
}

// hasRecordInput reports whether a stage's positions are the records of the scan. Stage 0 is planning.
func hasRecordInput(p *workpb.Plan, stage int) bool {
	return stage > 0 && stage <= len(p.Stages) && p.Stages[stage-1].Input == workpb.StageInput_STAGE_INPUT_RECORDS
}

// positionsMapToRecords reports whether a stage's positions correspond to records: the stage scans files, or reads the
// scan's records.
func positionsMapToRecords(p *workpb.Plan, stage int) bool {
	return isScanStage(p, stage) || hasRecordInput(p, stage)
}

// callTraits returns the call settings of an attempt's stage, or nil if the attempt makes no calls.
func (a *attempt) callTraits() *workpb.CallTraits {
	if a.Kind != model.KindProcess {
		return nil
	}
	return a.plan.Stages[a.Range.Stage-1].Calls
}

// hasInvocations reports whether the calls of an attempt's stage are invocations of a program.
func (a *attempt) hasInvocations() bool {
	return a.Range.Stage > 0 && a.plan.Stages[a.Range.Stage-1].Invocations != nil
}

// recordPosition returns the position at which a record begins in an attempt's stage.
func (a *attempt) recordPosition(w *world, record int) int64 {
	if hasRecordInput(a.plan, a.Range.Stage) {
		return int64(record)
	}
	return int64(record)*w.params.positionsPerRecord + int64(a.Range.From-a.sourceStartPosition())
}

// simulateCalls simulates an attempt's calls, and returns how long the attempt takes. If the attempt stops early,
// simulateCalls records the position in the attempt.
func (k *worker) simulateCalls(a *attempt) (took time.Duration) {
	d := a.def
	mayStop := a.callTraits().MayStop
	from, to := a.recordRange(k.w)
	for r := from; r < to && a.earlyStop == nil && a.returnRangeFrom == 0; r++ {
		if a.TimeLimitForNewCalls != nil && took > a.TimeLimitForNewCalls.AsDuration() {
			k.w.recordEvent("hand back")
			a.earlyStop = &workpb.EarlyStop{Position: a.recordPosition(k.w, r)}
			break
		}
		lasts, bad := k.simulateCall(d, r)
		took += lasts
		next := min(a.recordPosition(k.w, r+1), int64(a.Range.To))

		// If this call runs well past the time limit, the attempt returns the later records while it still runs.
		if late := a.TimeLimitForNewCalls.AsDuration() + slowCallGracePeriod; a.MayReturnRecords && took > late &&
			next < int64(a.Range.To) {
			a.returnRangeFrom = next
			k.scheduleInProcess(late, func() { k.returnUnstartedRecords(a) })
		}

		// A failed call or a postponed retry ends the attempt at this record.
		outage := k.w.isRemoteServiceDown && d.usesRemoteService
		retry := k.maybePostponeRetry(a, r, bad || outage)
		if mayStop && (bad || outage || retry != nil) {
			k.w.recordEvent("failed call")
			d.calls.failedRecords[r] = true
			a.earlyStop = &workpb.EarlyStop{
				Position: a.recordPosition(k.w, r), FailedTo: next, PostponedRetry: retry, Failure: &pb.Failure{Message: "the call fails"},
			}
			a.earlyStop.Failure.FailedInvocation = a.hasInvocations()
			k.recordFailedItem(a, r)
		}
	}
	return took + d.calls.fixedCostPerBatch
}

// slowCallGracePeriod is how long an attempt waits for a slow call after its time for calls is up. The attempt then
// gives up the records that follow the slow call.
const slowCallGracePeriod = 100 * time.Millisecond

// returnUnstartedRecords gives up the records that follow an attempt's slow call.
func (k *worker) returnUnstartedRecords(a *attempt) {
	if slices.Contains(k.attempts, a) {
		k.w.recordEvent("release")
		k.returnedFromByFence[a.Fence] = a.returnRangeFrom
		k.stepSession(session.UrgentProgressMade{})
	}
}

// maybePostponeRetry decides whether an attempt leaves the retry of a record's call to a later attempt. It returns that
// retry, or nil if this attempt makes all calls for the record.
func (k *worker) maybePostponeRetry(a *attempt, record int, alwaysFails bool) *workpb.PostponedRetry {
	failing := a.def.calls.flakyFailuresByRecord[record]
	if alwaysFails {
		failing = a.callTraits().Retries
	}
	if !a.MayPostponeRetry || a.IsLastCall || a.FirstRetryNumber >= failing {
		return nil
	}
	k.w.recordEvent("postponed retry")
	return &workpb.PostponedRetry{Number: a.FirstRetryNumber + 1, Backoff: durationpb.New(k.w.randDuration(0, time.Second))}
}

// runRecordInputBatch runs a batch of a stage that makes a call for each record of the scan's output.
func (k *worker) runRecordInputBatch(a *attempt) *workpb.Outcome {
	list, exists := k.readOutputChunks(a, a.Inputs)
	if !exists {
		return failedOutcome(model.ClassFatal, "gone")
	}
	from, to := a.recordRange(k.w)
	own := a.def.outputRecordHashes(list)[from-int(a.InputsFrom) : to-int(a.InputsFrom)]
	o := &workpb.Outcome{
		Class:    model.ClassDone,
		Counters: &pb.Counters{RecordsIn: int64(to - from), RecordsOut: int64(a.def.cumulativeOutputs[to] - a.def.cumulativeOutputs[from])},
	}
	k.writeOutput(a, o, []outputChunk{{InputHash: hashUint64s(own...), From: uint32(from), To: uint32(to), AttemptID: a.attemptID()}})
	return o
}

// outputRecordHashes returns one hash for each record in the given outputs of the scan.
func (d *jobDef) outputRecordHashes(list []outputChunk) (results []uint64) {
	for _, p := range list {
		for n := d.cumulativeOutputs[p.From]; n < d.cumulativeOutputs[p.To]; n++ {
			results = append(results, hashUint64s(p.AttemptID, uint64(n)))
		}
	}
	return results
}
