package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// task is a batch that is cut and not done.
type task struct {
	work     *work
	kind     plan.Kind
	from, to plan.Position
	number   uint32
	uncut    bool // it is a free range, and stands for the first batch in it

	phase   taskPhase // only enter changes it
	lease   *lease    // set only in taskLeased, and always there
	retryAt plan.Time // set only in taskDelayed, and always there

	slots    slotRule
	isolated bool // it may crash workers, so it runs alone
	excluded exclusions
	doubt    *doubt // about the host of its first failure; shared with its parts; may be nil
	history
	bisection
}

// history is the record of a task's attempts.
type history struct {
	tries        uint32 // leases so far
	spent        uint32 // attempts spent in the task's current kind
	lost         uint32 // how often in a row the task was lost with its worker
	crashes      uint32 // how often its worker crashed
	lastErr      attemptError
	firstFailure plan.Time // of the task or its original batch; 0 if it has not failed
	lastCall     bool      // the task is one record whose calls have used up their retries
	ran          bool      // the task has started, and may not start again

	noRoom    attemptError // the last failure, if it was a full disk; ignores workers that couldn't start it
	fullSince plan.Time    // when it first waited for room; 0 if it never has

	firstRetry  uint32 // see Lease.first_retry
	retryLogged uint64 // the number of facts up to and including the one that postponed this retry

	takesAtLeast time.Duration // a lower bound, from attempts that were cut off when their workers left
}

// bisection is a task's place in the search for a bad record.
type bisection struct {
	partOf          uint32 // the number of the original batch; 0 if the task is not a part
	inherited       uint32 // attempts spent before the task was split off
	processFailures uint32 // attempts spent before its kind changed
	indivisible     bool   // a worker found no place to cut it
}

// slotRule says how many slots a task's leases take. A task's rule only ever increases.
type slotRule uint8

const (
	usualSlots slotRule = iota // one slot, or all free ones if the batch spreads
	oneSlot                    // the batch was preempted, and no longer spreads
	allSlots                   // the batch needs all of a worker's memory
)

// taskPhase is where a task is in its life. The package comment has a picture.
type taskPhase uint8

const (
	taskUndecided taskPhase = iota // it is new, or its lease has ended; the same step moves it on
	taskReady                      // it waits for a worker, in work.ready
	taskLeased                     // a worker attempts it
	taskDelayed                    // it waits for taskDue at retryAt
	taskSuspect                    // it has no attempt left, and waits to see whether other batches succeed
	taskParked                     // it would fail the job, and waits to see whether the job needs it
	taskDropped                    // it has left work.tasks; timers and duplicate leases may still point to it
)

func (p taskPhase) String() string {
	return [...]string{"undecided", "ready", "leased", "delayed", "suspect", "parked", "dropped"}[p]
}

// transitions lists the phases that may follow each phase.
//
// A waiting task becomes leased when a worker attaches with a lease for it (adopt). It is dropped when a late
// attempt wins its range, or its stage ends. A task that has used its only attempt becomes delayed instead of
// ready (makeReady).
var transitions = [...][]taskPhase{
	taskUndecided: {taskReady, taskLeased, taskDelayed, taskSuspect, taskParked, taskDropped},
	taskReady:     {taskLeased, taskDelayed, taskParked, taskDropped}, // delayed or parked: checkExcluded
	taskLeased:    {taskUndecided},
	taskDelayed:   {taskReady, taskLeased, taskDelayed, taskSuspect, taskParked, taskDropped}, // suspect: abandon
	taskSuspect:   {taskReady, taskLeased, taskDelayed, taskUndecided, taskDropped},           // undecided: settleSuspects
	taskParked:    {taskReady, taskLeased, taskDelayed, taskDropped},
	taskDropped:   {},
}

// enter is the only place where a task changes its phase. It updates the stage's lists, and clears the fields of
// the old phase. The caller sets the lease or the retry time for the new phase.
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

// addTask cuts a batch. The caller decides its phase.
func (l *Ledger) addTask(k *work, from, to plan.Position) *task {
	k.job.batches++
	t := &task{work: k, kind: k.kind(), from: from, to: to, number: k.job.batches}
	for _, x := range k.duplicates { // continue the attempt numbers, which programs use in file names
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
		l.delay(t, 1) // abandon may end the job, so it runs in a later step
		return
	}
	t.enter(taskReady)
	l.newWork = true
}

// delay makes a task wait for taskDue.
func (l *Ledger) delay(t *task, d time.Duration) {
	t.enter(taskDelayed)
	t.retryAt = l.now.Add(d)
	l.schedule(t.retryAt, func() { l.taskDue(t) })
}

// taskDue handles the end of a task's delay, or of one of its exclusions.
func (l *Ledger) taskDue(t *task) {
	switch {
	case !t.pending() || t.retryAt > l.now:
		return
	case t.phase == taskReady: // a worker is no longer excluded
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
