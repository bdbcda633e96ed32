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

// This file generates and runs the jobs of the Retries setup. Each has a single stage, which runs a program or calls a
// function for every record. Such a record is called an item.

// itemKind is the way in which a job processes its items. It is 0 for the jobs of the other setups.
type itemKind uint8

const (
	functionCalls      itemKind = iota + 1 // a batch stops at a failed call
	programInvocations                     // a batch stops at a failed invocation
	programPerFile                         // a batch is one invocation, which only the ledger retries
	unstoppableBatch                       // a batch of invocations cannot stop early, so it skips a failed invocation or fails as a whole
)

// defaultRetries stands for a job that doesn't set --retries.
const defaultRetries = -1

// failTime is how long a broken host takes to fail an item.
const failTime = 10 * time.Millisecond

// addClient adds a client that submits a job.
func (w *world) addClient(d *jobDef) *client {
	d.number = len(w.clients)
	d.key = fmt.Sprint("key-", d.number)
	d.count()
	c := &client{w: w, def: d}
	w.clients = append(w.clients, c)
	return c
}

// addItems adds a job whose items are all good, with the plan that the real planner would make.
func (w *world) addItems(kind itemKind, items, retries int, each time.Duration) *jobDef {
	s := &workpb.StagePlan{
		Name: "items", Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_ARROW,
		Requires: []string{function}, Cut: &workpb.CutPolicy{}, Invocations: &workpb.InvocationTraits{},
		Calls: &workpb.CallTraits{MayStop: true, Positions: 1, Timed: true, Retries: uint32(max(retries, 0))},
	}
	switch kind {
	case functionCalls:
		s.Invocations = nil
		if retries == defaultRetries {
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
		items: kind, records: items, passing: 100, perRecord: each, submitAt: 10 * time.Second,
		settings: &facts.JobSettings{MaxAttempts: uint32(retries + 1), Limits: &pb.Limits{}},
		calls:    callsDef{bad: map[int]bool{}, failed: map[int]bool{}, skipped: map[uint64]int{}},
		plan: &workpb.Plan{
			Fragments: []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: int64(items)}},
			Stages:    []*workpb.StagePlan{s},
		},
	}
	w.addClient(d)
	return d
}

// drawItems adds a random job of items.
func (w *world) drawItems() {
	kind := one(w, []itemKind{functionCalls, programInvocations, programInvocations, programPerFile, unstoppableBatch})
	retries := one(w, []int{defaultRetries, defaultRetries, defaultRetries, 0, 1, 2})
	d := w.addItems(kind, w.pick(1, 40), retries, one(w, []time.Duration{50 * time.Millisecond, time.Second, 4 * time.Second}))
	d.submitAt = w.between(0, 20*time.Second)
	for range w.maybeNumber(0.7, 1, one(w, []int{1, 3, 3, 2 * d.records})) {
		d.calls.bad[w.IntN(d.records)] = true
	}
	if w.chance(0.2) {
		d.calls.slow = map[int]time.Duration{w.IntN(d.records): w.between(time.Minute, 3*time.Minute)}
	}
	// Skipped invocations are simulated only for jobs without --max-bad.
	if kind != unstoppableBatch && w.chance(0.4) {
		d.settings.MaxBad = &facts.BadRecordLimit{MaxRecords: uint64(one(w, []int{2, 100, 100}))}
	}
	if w.chance(0.1) {
		d.flaws = []flaw{{w.IntN(d.records), kills}}
		w.params.losesSupervisors = true
	}
}

// call returns how long a call or an invocation takes if it starts now, and whether it fails.
func (k *worker) call(d *jobDef, record int) (took time.Duration, fails bool) {
	if k.failsItems.contains(k.w.now) {
		k.w.note("call on a broken host")
		return failTime, true
	}
	return time.Duration(float64(cmp.Or(d.calls.slow[record], d.perRecord)) / k.speed), d.calls.bad[record] && !d.fixed
}

// runWholeBatch simulates the invocations of a batch that cannot stop early, and returns how long they take.
func (k *worker) runWholeBatch(a *attempt) (total time.Duration) {
	d := a.def
	hasSuccess := false
	from, to := a.records(k.w)
	for r := from; r < to; r++ {
		took, fails := k.call(d, r)
		total += took
		if !fails {
			hasSuccess = true
			continue
		}
		d.calls.failed[r] = true
		maySkip := d.items == unstoppableBatch && a.ExemptsFailedInvocations && (hasSuccess || !a.RetriesOnOtherHost)
		if !maySkip {
			a.failedInvocation = true
			k.noteFailedItem(a, r)
			break
		}
		k.w.note("skipped invocation")
		d.calls.skipped[a.attemptID()]++
	}
	return total
}

// noteFailedItem records how often a real worker would have started the item at which an attempt fails.
func (k *worker) noteFailedItem(a *attempt, record int) {
	starts := 1
	if !a.IsLastCall && a.stop.GetPostponedRetry() == nil {
		starts += int(a.calls().GetRetries() - a.FirstRetryNumber)
	}
	k.w.checker.failedItems[a.Fence] = failedItem{record, starts}
}

// invocationFailure returns the outcome of a batch that a failed invocation has ended.
func (a *attempt) invocationFailure() *workpb.Outcome {
	o := failure(model.ClassRetryable, "the invocation fails")
	o.Failure.FailedInvocation = true
	if a.def.items == unstoppableBatch {
		o.Class = model.ClassFatal // the worker has already made the retries
	}
	return o
}
