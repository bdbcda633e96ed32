package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// task is a batch that has been cut from its stage's input, and is not done yet.
type task struct {
	work     *work
	kind     plan.Kind
	from, to plan.Position
	number   uint32
	// uncut marks a placeholder task. It stands for the first batch of a free range, which has not been cut yet.
	uncut bool

	phase   taskPhase // changed only by the method enter
	lease   *lease    // set if and only if the phase is taskLeased
	retryAt plan.Time // set if and only if the phase is taskDelayed

	slots    slotRule
	isolated bool // the batch may crash workers, so it runs alone
	excluded exclusions
	// doubt is the suspicion against the host on which the batch first failed, or nil. If the batch is split, its
	// parts share the doubt.
	doubt *doubt
	history
	bisection
}

// history is the record of a task's attempts.
type history struct {
	tries        uint32 // the number of leases so far
	spent        uint32 // the attempts spent since the task's kind last changed
	lost         uint32 // how many times in a row the task has lost its worker
	crashes      uint32 // how often its worker crashed
	lastErr      attemptError
	firstFailure plan.Time // when the task or its original batch first failed; 0 for never
	lastCall     bool      // the task is one record whose calls have used up their retries
	ran          bool      // the task has started, and may not start again

	// noRoom is the task's last failure, if that failure was a full disk. A later failure clears it, unless the
	// worker couldn't even start the task.
	noRoom    attemptError
	fullSince plan.Time // when the task first waited for disk space; 0 for never

	firstRetry uint32 // the retry number that the next lease starts at; see Lease.first_retry
	// retryLogged is the number of facts up to and including the fact that postponed this retry.
	retryLogged uint64

	// takesAtLeast is a lower bound on the batch's duration. It comes from attempts that were cut off when their
	// workers left.
	takesAtLeast time.Duration
}

// bisection is a task's state in the search for a bad record, which repeatedly halves a failed batch.
type bisection struct {
	partOf          uint32 // the number of the original batch; 0 if the task is not a part
	inherited       uint32 // attempts spent before the task was split off
	processFailures uint32 // attempts spent on processing, before the search began
	indivisible     bool   // a worker found no place at which to split the batch
}

// slotRule says how many slots a task's leases take. A task can only move to a higher slotRule, never back.
type slotRule uint8

const (
	usualSlots slotRule = iota // one slot, or all free slots if the batch can use them (see spreads)
	oneSlot                    // the batch was preempted, and now gets only one slot
	allSlots                   // the batch needs all of a worker's memory
)

// taskPhase is the state of a task in its life cycle. The package comment has a diagram.
type taskPhase uint8

const (
	// The task is new, or its lease has just ended. It leaves this phase within the same step.
	taskUndecided taskPhase = iota
	// The task is in work.ready, and waits for a worker.
	taskReady
	// A worker is attempting the task.
	taskLeased
	// The task is backing off until retryAt, when taskDue runs.
	taskDelayed
	// The task has no attempt left. It waits to see whether other batches succeed, which would rule out an outage.
	taskSuspect
	// The task has failed for good. It fails the job only if the job's LIMIT turns out to need it.
	taskParked
	// The task has left work.tasks. Timers and duplicate leases may still point to it.
	taskDropped
)

func (p taskPhase) String() string {
	return [...]string{"undecided", "ready", "leased", "delayed", "suspect", "parked", "dropped"}[p]
}

// transitions lists the phases that may follow each phase.
//
// Some transitions are unusual. A waiting task becomes leased when a worker attaches that already has a lease for
// it (see adopt). A waiting task is dropped when a late attempt finishes its range, or when its stage ends. A task
// that has used its only attempt becomes delayed instead of ready (see makeReady).
var transitions = [...][]taskPhase{
	taskUndecided: {taskReady, taskLeased, taskDelayed, taskSuspect, taskParked, taskDropped},
	taskReady:     {taskLeased, taskDelayed, taskParked, taskDropped}, // checkExcluded may delay or park a ready task
	taskLeased:    {taskUndecided},
	// The function abandon may turn a delayed task into a suspect.
	taskDelayed: {taskReady, taskLeased, taskDelayed, taskSuspect, taskParked, taskDropped},
	// The function settleSuspects makes a suspect undecided.
	taskSuspect: {taskReady, taskLeased, taskDelayed, taskUndecided, taskDropped},
	taskParked:  {taskReady, taskLeased, taskDelayed, taskDropped},
	taskDropped: {},
}

// enter changes a task's phase, and is the only function that does so. It updates the stage's lists, and clears
// the fields of the old phase. The caller sets the lease or the retry time for the new phase.
func (t *task) enter(next taskPhase) {
	if !slices.Contains(transitions[t.phase], next) {
		panic(fmt.Sprintf("ledger: batch %d of job %d is %v, and can't become %v", t.number, t.work.job.ID, t.phase, next))
	}
	k := t.work
	if t.phase == taskReady {
		i := k.readyIndex(t)
		k.ready = slices.Delete(k.ready, i, i+1)
	}
	t.phase, t.lease, t.retryAt = next, nil, 0
	switch next {
	case taskReady:
		k.ready = slices.Insert(k.ready, k.readyIndex(t), t)
	case taskSuspect:
		k.suspects = true
	case taskDropped:
		i := k.tasks.After(t.from)
		k.tasks.Remove(i, i+1)
	}
}

// readyIndex returns the task's place in the list of ready tasks.
func (k *work) readyIndex(t *task) int {
	i, _ := slices.BinarySearchFunc(k.ready, t, func(a, b *task) int { return cmp.Compare(a.from, b.from) })
	return i
}

// pending reports whether the task waits only for a worker, or for its delay to pass.
func (t *task) pending() bool { return t.phase == taskReady || t.phase == taskDelayed }

// waitsForOthers reports whether the task waits for the outcomes of other batches.
func (t *task) waitsForOthers() bool { return t.phase == taskSuspect || t.phase == taskParked }

// addTask cuts a batch from the stage's free positions, and returns its task. The caller must then set the task's
// phase.
func (l *Ledger) addTask(k *work, from, to plan.Position) *task {
	k.job.batches++
	t := &task{work: k, kind: k.kind(), from: from, to: to, number: k.job.batches}
	// If a duplicate lease still runs on this range, continue from its attempt number. Programs use that number in
	// file names, so it must not repeat.
	for _, x := range k.duplicates {
		if x.task.from < to && from < x.task.to {
			t.tries = max(t.tries, x.task.tries)
		}
	}
	k.free.Cut(from, to)
	k.tasks.Put(from, to, t)
	return t
}

// makeReady offers a task to the workers, unless it has had its only attempt.
func (l *Ledger) makeReady(t *task) {
	if t.usedUp() {
		// Let taskDue call abandon in a later step, because abandon may end the job.
		l.delay(t, 1)
		return
	}
	t.enter(taskReady)
	l.newWork = true
}

// delay makes a task wait for the given duration, after which taskDue handles it.
func (l *Ledger) delay(t *task, d time.Duration) {
	t.enter(taskDelayed)
	t.retryAt = l.now.Add(d)
	l.schedule(t.retryAt, func() { l.taskDue(t) })
}

// taskDue runs when a task's delay ends, or when a worker's exclusion from the task ends.
func (l *Ledger) taskDue(t *task) {
	switch {
	case !t.pending() || t.retryAt > l.now:
		return
	// A worker's exclusion has ended, so that worker may now take the task.
	case t.phase == taskReady:
		l.newWork = true
	case t.usedUp():
		l.abandon(t)
	default:
		l.makeReady(t)
	}
	l.requeue(t.work.job)
}

// rangeOf returns the task's range.
func (t *task) rangeOf() plan.Range {
	return plan.Range{Job: t.work.job.ID, Stage: t.work.stage, From: t.from, To: t.to}
}
