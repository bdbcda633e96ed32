package sim

import (
	"cmp"
	"fmt"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file generates and runs the jobs of SetupRetries. Each has a single stage, which runs a program or calls a
// function for every record. Such a record is called an item.

// itemKind is the way in which a job processes its items. It is 0 for the jobs of the other setups.
type itemKind uint8

const (
	functionCalls      itemKind = iota + 1 // a batch stops at a failed call
	programInvocations                     // a batch stops at a failed invocation
	programPerFile                         // a batch is one invocation, which only the ledger retries
	unstoppableBatch                       // a batch of invocations cannot stop early, so it skips a failed invocation or fails as a whole
)

// retriesUnset stands for a job that doesn't set --retries.
const retriesUnset = -1

// brokenHostFailureDelay is how long a broken host takes to fail an item.
const brokenHostFailureDelay = 10 * time.Millisecond

// addClient adds a client that submits a job.
func (w *world) addClient(d *jobDef) *client {
	d.clientIndex = len(w.clients)
	d.submissionKey = fmt.Sprint("key-", d.clientIndex)
	d.computeCumulativeCounts()
	c := &client{w: w, def: d}
	w.clients = append(w.clients, c)
	return c
}

// addItemJob adds a job whose items are all good, with the plan that the real planner would make.
func (w *world) addItemJob(kind itemKind, items, retries int, each time.Duration) *jobDef {
	s := &workpb.StagePlan{
		Name: "items", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_ARROW,
		Requires: []string{universalFunction}, Cut: &workpb.CutPolicy{}, Invocations: &workpb.InvocationTraits{},
		Calls: &workpb.CallTraits{MayStop: true, Positions: 1, Timed: true, Retries: uint32(max(retries, 0))},
	}

	switch kind {
	case functionCalls:
		s.Invocations = nil
		if retries == retriesUnset {
			s.Calls.Retries = 3
		}
	case programPerFile:
		s.Calls = nil
		s.Invocations.OfItems = true
		s.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Seen: true}
	case unstoppableBatch:
		s.Calls.MayStop = false
		s.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 3, Seen: true}
	}

	d := &jobDef{
		itemKind: kind, recordCount: items, outputRecordPercent: 100, timePerRecord: each, submitAt: 10 * time.Second,
		settings: &facts.JobSettings{MaxAttempts: uint32(retries + 1), Limits: &pb.Limits{}},
		calls:    callsDef{badRecords: map[int]bool{}, failedRecords: map[int]bool{}, skipCountByAttempt: map[uint64]int{}},
		plan: &workpb.Plan{
			Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(items)}},
			Stages:    []*workpb.StagePlan{s},
		},
	}
	w.addClient(d)
	return d
}

// addRandomItemJob adds a random job of items.
func (w *world) addRandomItemJob() {
	kind := randElement(w, []itemKind{functionCalls, programInvocations, programInvocations, programPerFile, unstoppableBatch})
	retries := randElement(w, []int{retriesUnset, retriesUnset, retriesUnset, 0, 1, 2})
	d := w.addItemJob(kind, w.randInt(1, 40), retries, randElement(w, []time.Duration{50 * time.Millisecond, time.Second, 4 * time.Second}))
	d.submitAt = w.randDuration(0, 20*time.Second)
	for range w.randIntOrZero(0.7, 1, randElement(w, []int{1, 3, 3, 2 * d.recordCount})) {
		d.calls.badRecords[w.IntN(d.recordCount)] = true
	}

	if w.chance(0.2) {
		d.calls.slowRecords = map[int]time.Duration{w.IntN(d.recordCount): w.randDuration(time.Minute, 3*time.Minute)}
	}
	// Skipped invocations are simulated only for jobs without --max-bad.
	if kind != unstoppableBatch && w.chance(0.4) {
		d.settings.MaxBad = &facts.BadRecordLimit{MaxRecords: uint64(randElement(w, []int{2, 100, 100}))}
	}
	if w.chance(0.1) {
		d.poisonRecords = []poisonRecord{{w.IntN(d.recordCount), poisonKillsWorker}}
		w.params.crashKillsSupervisor = true
	}
}

// simulateCall returns how long a call or an invocation takes if it starts now, and whether it fails.
func (k *worker) simulateCall(d *jobDef, record int) (took time.Duration, fails bool) {
	if k.brokenPeriod.contains(k.w.now) {
		k.w.recordEvent("call on a broken host")
		return brokenHostFailureDelay, true
	}
	return time.Duration(float64(cmp.Or(d.calls.slowRecords[record], d.timePerRecord)) / k.speedFactor),
		d.calls.badRecords[record] && !d.areFailuresFixed
}

// simulateUnstoppableBatch simulates the invocations of a batch that cannot stop early, and returns how long they take.
func (k *worker) simulateUnstoppableBatch(a *attempt) (total time.Duration) {
	d := a.def
	hasSuccess := false
	from, to := a.recordRange(k.w)
	for r := from; r < to; r++ {
		took, fails := k.simulateCall(d, r)
		total += took
		if !fails {
			hasSuccess = true
			continue
		}
		d.calls.failedRecords[r] = true

		// A failed invocation is skipped, unless the lease forbids that or the host may be to blame. In that case the
		// whole batch fails.
		maySkip := d.itemKind == unstoppableBatch && a.ExemptsFailedInvocations && (hasSuccess || !a.RetriesOnOtherHost)
		if !maySkip {
			a.hasFailedInvocation = true
			k.recordFailedItem(a, r)
			break
		}
		k.w.recordEvent("skipped invocation")
		d.calls.skipCountByAttempt[a.attemptID()]++
	}
	return total
}

// recordFailedItem records how often a real worker would have started the item at which an attempt fails.
func (k *worker) recordFailedItem(a *attempt, record int) {
	starts := 1
	if !a.IsLastCall && a.earlyStop.GetPostponedRetry() == nil {
		starts += int(a.callTraits().GetRetries() - a.FirstRetryNumber)
	}
	k.w.checker.failedItemByFence[a.Fence] = failedItem{record, starts}
}

// failedInvocationOutcome returns the outcome of a batch that a failed invocation has ended.
func (a *attempt) failedInvocationOutcome() *workpb.Outcome {
	o := failedOutcome(model.ClassRetryable, "the invocation fails")
	o.Failure.FailedInvocation = true
	if a.def.itemKind == unstoppableBatch {
		o.Class = model.ClassFatal // the worker has already made the retries
	}
	return o
}
