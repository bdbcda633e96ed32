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

// function is a function that all workers have.
const function = "function:f"

// callsDef defines the calls of a job. Records are numbered within their stage.
type callsDef struct {
	slow     map[int]time.Duration // call durations, for the records that don't take jobDef.perRecord
	bad      map[int]bool          // the records whose calls fail until the job is fixed
	flaky    map[int]uint32        // for each flaky record, how many of its first calls fail
	perBatch time.Duration         // the time that a batch takes after its calls
	failed   map[int]bool          // the records that have failed so far, for any reason
	skipped  map[uint64]int        // the number of failed invocations that each attempt has skipped, by attempt ID
}

// addCalls gives a job with a linear plan a stage that calls the user's code for each record.
func (w *world) addCalls(d *jobDef) {
	d.calls = callsDef{
		slow:     map[int]time.Duration{},
		bad:      map[int]bool{},
		flaky:    map[int]uint32{},
		failed:   map[int]bool{},
		perBatch: w.maybeDuration(0.1, 300*time.Millisecond),
	}
	d.perRecord = one(w, []time.Duration{time.Microsecond, time.Millisecond, d.perRecord})
	// Often remove the job's other faults, so that only its calls can fail.
	if w.chance(0.6) {
		d.flaws = nil
		d.flaky = 0
		d.memory = 0
		d.bad = 0
		d.hidden = 0
	}
	s := d.plan.Stages[0]
	width := w.params.recordWidth
	records := d.records
	if w.chance(0.5) {
		s = w.addOverRecords(d)
		width = 1
		records = max(records*d.passing/100, 1)
	}
	if w.chance(0.8) {
		s.Cut = &workpb.CutPolicy{}
	}
	s.Requires = append(s.Requires, function)
	s.Calls = &workpb.CallTraits{
		MayStop: w.chance(0.85) && s.Cut.Rule != workpb.CutRule_CUT_RULE_ONE, Positions: width * one(w, []int64{1, 1, 3}),
		Retries: cmp.Or(d.settings.MaxAttempts, 4) - 1, Shared: w.chance(0.4), Timed: !d.hangs(),
	}
	if w.chance(0.3) {
		s.Invocations = &workpb.InvocationTraits{Combined: w.chance(0.5)}
	}
	if s.Calls.Shared {
		d.settings.Limits.Concurrency = one(w, []uint32{0, 1, 5, 70})
	}
	for range w.maybeNumber(0.6, 1, 6) {
		d.calls.bad[w.IntN(records)] = true
	}
	for range w.maybeNumber(0.6, 1, 6) {
		d.calls.flaky[w.IntN(records)] = uint32(w.IntN(int(s.Calls.Retries) + 1))
	}
	// Add slow records only if no record hangs. The timeout for a hanging record would stop them too.
	if !d.hangs() {
		for range w.maybeNumber(0.6, 1, 4) {
			d.calls.slow[w.IntN(records)] = w.between(0, one(w, []time.Duration{
				time.Second, 5 * time.Second, 10 * time.Second, 2 * time.Minute,
			}))
		}
	}
}

// addOverRecords inserts a stage whose positions are the records that the scan outputs. It returns the new stage.
func (w *world) addOverRecords(d *jobDef) *workpb.StagePlan {
	scan := d.plan.Stages[0]
	s := &workpb.StagePlan{
		Name: "calls", Input: workpb.StageInput_STAGE_INPUT_RECORDS, Output: scan.Output, Combine: combiner(w.chance(0.3)),
		Cut:   &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: int64(w.pick(1, 30))},
		Reads: []*workpb.StageRead{{Stages: []uint32{1}, Mode: workpb.ReadMode_READ_MODE_FORWARD}},
	}
	if w.chance(0.3) {
		limit := int64(w.pick(0, d.records/2))
		s.PrefixLimit = &limit
	}
	scan.Output, d.plan.Stages = workpb.OutputKind_OUTPUT_KIND_ARROW, slices.Insert(d.plan.Stages, 1, s)
	return s
}

// overRecords reports whether a stage's positions are the records of the scan. Stage 0 is planning.
func overRecords(p *workpb.Plan, stage int) bool {
	return stage > 0 && stage <= len(p.Stages) && p.Stages[stage-1].Input == workpb.StageInput_STAGE_INPUT_RECORDS
}

// hasRecords reports whether a stage's positions correspond to records: the stage scans files, or reads the scan's
// records.
func hasRecords(p *workpb.Plan, stage int) bool { return scans(p, stage) || overRecords(p, stage) }

// calls returns the call settings of an attempt's stage, or nil if the attempt makes no calls.
func (a *attempt) calls() *workpb.CallTraits {
	if a.Kind != model.KindProcess {
		return nil
	}
	return a.plan.Stages[a.Range.Stage-1].Calls
}

// hasInvocations reports whether the calls of an attempt's stage are invocations of a program.
func (a *attempt) hasInvocations() bool {
	return a.Range.Stage > 0 && a.plan.Stages[a.Range.Stage-1].Invocations != nil
}

// positionOf returns the position at which a record begins in an attempt's stage.
func (a *attempt) positionOf(w *world, record int) int64 {
	if overRecords(a.plan, a.Range.Stage) {
		return int64(record)
	}
	return int64(record)*w.params.recordWidth + int64(a.Range.From-a.start())
}

// makeCalls simulates an attempt's calls, and returns how long the attempt takes. If the attempt stops early,
// makeCalls records the position in the attempt.
func (k *worker) makeCalls(a *attempt) (took time.Duration) {
	d := a.def
	mayStop := a.calls().MayStop
	from, to := a.records(k.w)
	for r := from; r < to && a.stop == nil && a.returnsFrom == 0; r++ {
		if a.TimeLimitForNewCalls != nil && took > a.TimeLimitForNewCalls.AsDuration() {
			k.w.note("hand back")
			a.stop = &workpb.EarlyStop{Position: a.positionOf(k.w, r)}
			break
		}
		lasts, bad := k.call(d, r)
		took += lasts
		next := min(a.positionOf(k.w, r+1), int64(a.Range.To))
		if late := a.TimeLimitForNewCalls.AsDuration() + lateAfter; a.MayReturnRecords && took > late && next < int64(a.Range.To) {
			a.returnsFrom = next
			k.later(late, func() { k.returnRecords(a) })
		}
		outage := k.w.down && d.remote
		retry := k.postponed(a, r, bad || outage)
		if mayStop && (bad || outage || retry != nil) {
			k.w.note("failed call")
			d.calls.failed[r] = true
			a.stop = &workpb.EarlyStop{Position: a.positionOf(k.w, r), FailedTo: next, PostponedRetry: retry, Failure: &pb.Failure{Message: "the call fails"}}
			a.stop.Failure.FailedInvocation = a.hasInvocations()
			k.noteFailedItem(a, r)
		}
	}
	return took + d.calls.perBatch
}

// lateAfter is how long an attempt waits for a slow call after its time for calls is up. The attempt then gives up
// the records that follow the slow call.
const lateAfter = 100 * time.Millisecond

// returnRecords gives up the records that follow an attempt's slow call.
func (k *worker) returnRecords(a *attempt) {
	if slices.Contains(k.attempts, a) {
		k.w.note("release")
		k.returnedFrom[a.Fence] = a.returnsFrom
		k.step(session.UrgentProgressMade{})
	}
}

// postponed decides whether an attempt leaves the retry of a record's call to a later attempt. It returns that
// retry, or nil if this attempt makes all calls for the record.
func (k *worker) postponed(a *attempt, record int, alwaysFails bool) *workpb.PostponedRetry {
	failing := a.def.calls.flaky[record]
	if alwaysFails {
		failing = a.calls().Retries
	}
	if !a.MayPostponeRetry || a.IsLastCall || a.FirstRetryNumber >= failing {
		return nil
	}
	k.w.note("postponed retry")
	return &workpb.PostponedRetry{Number: a.FirstRetryNumber + 1, Backoff: durationpb.New(k.w.between(0, time.Second))}
}

// callOnRecords runs a batch of a stage that makes a call for each record of the scan's output.
func (k *worker) callOnRecords(a *attempt) *workpb.Outcome {
	list, exists := k.read(a, a.Inputs)
	if !exists {
		return failure(model.ClassFatal, "gone")
	}
	from, to := a.records(k.w)
	own := a.def.resultsIn(list)[from-int(a.InputsFrom) : to-int(a.InputsFrom)]
	o := &workpb.Outcome{
		Class:    model.ClassDone,
		Counters: &pb.Counters{RecordsIn: int64(to - from), RecordsOut: int64(a.def.passed[to] - a.def.passed[from])},
	}
	k.output(a, o, []piece{{Read: dice(own...), From: uint32(from), To: uint32(to), Attempt: a.attemptID()}})
	return o
}

// resultsIn returns one hash for each record in the given outputs of the scan.
func (d *jobDef) resultsIn(list []piece) (results []uint64) {
	for _, p := range list {
		for n := d.passed[p.From]; n < d.passed[p.To]; n++ {
			results = append(results, dice(p.Attempt, uint64(n)))
		}
	}
	return results
}
