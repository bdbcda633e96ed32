package ledger

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// scope is what a failure keeps a worker from.
type scope uint8

const (
	fromNothing scope = iota
	fromBatch         // the batch, for the time of a lease
	fromInput         // the batch, as long as the worker's process lives
	fromStage         // the stage, as long as the worker's process lives
)

// leftover is what happens to a batch that every worker is kept from.
type leftover uint8

const (
	tryAgain leftover = iota // whoever failed it may have it again
	spend                    // the same, and an attempt is spent
	giveUp                   // its job fails
)

// failures says what each way to fail means. Every one has its row.
var failures = [plan.Classes]struct {
	ends     bool     // its job, at once
	spends   bool     // one of the attempts that a batch has
	certain  bool     // another attempt would fail likewise: it spends them all
	free     bool     // nothing, as long as that has not happened too often in a row
	halves   bool     // the batch may be cut in two
	alike    bool     // everything may fail so, when something is missing that all need
	excludes scope    // its worker from what
	left     leftover // what if nobody is left
	blames   bool     // its worker, where others do the same work
	said     why.Kind // why its worker does not get it, for people
}{
	plan.ClassUnspecified:  {},
	plan.ClassRetryable:    {spends: true, halves: true, alike: true, excludes: fromBatch, blames: true, said: why.Failed},
	plan.ClassFatal:        {ends: true},
	plan.ClassKilledMemory: {spends: true, halves: true, blames: true, said: why.Failed},
	plan.ClassKilledTime:   {spends: true, halves: true, excludes: fromBatch, blames: true, said: why.Failed},
	plan.ClassKilledSignal: {spends: true, halves: true, alike: true, excludes: fromBatch, blames: true, said: why.Failed},
	plan.ClassInputGone:    {excludes: fromInput, left: giveUp, said: why.NoInput},
	plan.ClassReturned:     {},
	plan.ClassCancelled:    {},
	plan.ClassNoRoom:       {excludes: fromBatch, left: spend, said: why.Full},
	plan.ClassUnable:       {excludes: fromStage, left: giveUp, said: why.Unable},
	plan.ClassBadData:      {spends: true, certain: true, halves: true, alike: true},
	plan.ClassExpired:      {spends: true, free: true, halves: true, excludes: fromBatch, said: why.Failed},
}

// complaint is what was said when a batch failed.
type complaint struct {
	class   plan.Class
	failure []byte // a worker's words
	reason  string // for people
	worker  plan.WorkerID
	attempt uint32 // whose words they are
}

// fail records a failed attempt, and decides what happens to its batch.
func (l *Ledger) fail(x *lease, o *plan.Outcome) {
	t, k, row := x.task, x.task.work, &failures[o.Class]
	if l.jobs[k.job.ID] != k.job || x.over {
		return
	}
	l.totals.Failed[o.Class]++
	if row.blames {
		l.blameWorker(x.worker, t)
	}
	t.remember(x.worker, o, l.now)
	l.exclude(t, x.worker, o)
	counted, kind := row.alike && t.countsForBreaker(), t.kind
	if counted {
		l.updateBreaker(t, o.Mark)
	}
	switch {
	case !counted || k.breaker.until == 0:
		spends := row.spends && (!row.free || t.lost > l.cfg.MaxLost)
		l.note(t, &state.RangeFailed{Fence: o.Fence, Range: t.rangeOf(), Class: o.Class, Detail: o.Failure, Spends: spends})
		l.goOn(t, o.Class, spends)
	case !k.job.Phase.Over() && !t.parked: // an outage costs no attempt
		l.makeReady(t)
	}
	if row.excludes == fromStage {
		l.strandStage(k)
	}
	if t.kind == plan.KindHalve && kind != plan.KindHalve {
		k.job.time.Bisected += l.cost(x, o)
	} else {
		k.job.time.Retried += l.cost(x, o)
	}
	l.touch(k.job)
}

// blameWorker counts a failure against a worker, unless the batch failed on another worker before.
func (l *Ledger) blameWorker(w *workers.Worker, t *task) {
	batch := batchOf{t.work.job.ID, t.origin()}
	if before := t.said.worker; before != "" && before != w.Worker {
		l.fleet.Excuse(w, batch)
		return
	}
	if quarantined := l.fleet.Fail(w, batch, t.work.othersDo(w), l.now); quarantined {
		l.handBack(w, "the worker is in quarantine")
		l.watch(w)
		l.changeWorker(w)
	}
}

// remember adds a failed attempt to the task's history.
func (t *task) remember(w *workers.Worker, o *plan.Outcome, now plan.Time) {
	row := &failures[o.Class]
	t.ran = t.ran || t.runsOnce() && row.left != giveUp // with giveUp, the program could not start
	if row.free {
		t.lost++
		t.alone = t.alone || t.lost >= aloneAfter
	} else {
		t.lost = 0
	}
	if said := (complaint{o.Class, o.Failure, o.Reason, w.Worker, t.tries}); t.kind < plan.KindHalve || row.ends {
		if t.single && !row.ends {
			said.failure, said.attempt = t.said.failure, t.said.attempt // the earlier error names the record
		}
		t.said = said
	}
	t.timed = t.timed || o.Class == plan.ClassKilledTime
	t.since = cmp.Or(t.since, now)
}

// goOn decides whether a failed batch ends its job, is halved, or is retried.
func (l *Ledger) goOn(t *task, class plan.Class, spends bool) {
	switch row := &failures[class]; {
	case row.ends, class == plan.ClassNoRoom && l.cfg.LoneWorker: // there is no other disk
		l.lastFailure(t, FailedForGood)
	case spends && t.work.job.overBudget():
		l.lastFailure(t, spentReason(t)+", and the job has used up its retry budget")
	case t.usedUp():
		l.abandon(t)
	case row.halves && l.halves(t):
		l.become(t, plan.KindHalve)
	default:
		l.retry(t, spends)
	}
}

// retry schedules another attempt at a batch that keeps its range, if it has an attempt left.
func (l *Ledger) retry(t *task, spends bool) {
	switch {
	case t.said.class == plan.ClassKilledMemory && !t.alone:
		t.alone = true // it gets all of a worker's memory
		l.makeReady(t)
	case !spends:
		l.makeReady(t)
	case l.isSpent(t):
		l.convict(t)
	default:
		l.backOff(t)
	}
	l.strand(t)
}

// note writes a failure down. Of merges nothing is durable: what they read is
// still there.
func (l *Ledger) note(t *task, f *state.RangeFailed) {
	if f.Spends {
		t.spent++
	}
	if t.work.kind != plan.KindMerge && (f.Spends || len(f.Detail) > 0) {
		l.fact(f)
	}
}

// batchOf names a batch, and all parts of it alike.
type batchOf struct {
	job    plan.JobID
	number uint32
}

// origin is the number of the batch that a task is, or was a part of.
func (t *task) origin() uint32 {
	if t.partOf > 0 {
		return t.partOf
	}
	return t.number
}

// othersDo says whether another worker has done a batch of a stage since one has
// begun to fail all that it gets.
func (k *work) othersDo(w *workers.Worker) bool {
	for _, s := range k.lately {
		if s.worker != nil && s.worker != w && s.at >= w.Failing() {
			return true
		}
	}
	return false
}

// handBack asks a worker for all that waits there.
func (l *Ledger) handBack(w *workers.Worker, reason string) {
	for _, x := range l.hands[w].leases {
		if !x.started && !x.recalled && w.Attached {
			x.recalled = true
			l.order(Revoke{w.Worker, w.Session, x.fence, true, reason})
		}
	}
}

// exclude keeps a worker from what it has failed.
func (l *Ledger) exclude(t *task, w *workers.Worker, o *plan.Outcome) {
	row := &failures[o.Class]
	x := exclusion{worker: w.Worker, incarnation: w.Incarnation, until: plan.Never, fence: o.Fence, class: o.Class, said: o.Reason}
	switch row.excludes {
	case fromBatch:
		x.until = l.now.Add(l.cfg.Fleet.Lease)
		l.keepOut(t, x)
	case fromInput:
		l.keepOut(t, x)
	case fromStage:
		t.work.excluded.add(x)
		l.excluding[t.work.job.ID] = true
	}
}

// keepOut keeps a worker from a batch, and has that looked at when its time is over.
func (l *Ledger) keepOut(t *task, x exclusion) {
	t.excluded.add(x)
	l.excluding[t.work.job.ID] = true
	if x.until != plan.Never {
		l.at(x.until, taskDue{t})
	}
}

// attempts is how many a batch has.
func (j *job) attempts() uint32 {
	if most := j.Settings.MaxAttempts; most > 0 {
		return most
	}
	return 4
}

// lostStreams is how often in a row a stream may be lost with its worker: more workers die while it
// runs than while a batch does.
const lostStreams = 10

// leastCommits is how often files are looked for at least that are to be put in place, and
// leastPlacings how often they are put there: for some minutes, since what was there before
// may be half gone.
const leastCommits, leastPlacings = 4, 20

// isSpent says whether a batch has failed as often as it may, or so that another attempt
// would be in vain. One of the source that was lost too often in a row was alone then.
// What failed only as a part of others may be good: it has a second attempt.
func (l *Ledger) isSpent(t *task) bool {
	row, most := &failures[t.said.class], t.work.job.attempts()
	switch {
	case t.work.job.placing():
		return t.spent >= max(most, leastPlacings)
	case t.work.commits():
		return t.spent >= max(most, leastCommits)
	case t.kind == plan.KindPlan && t.said.class == plan.ClassKilledTime:
		return t.spent >= timedPlans
	case !t.ofSource():
		return t.spent >= most
	case t.work.isSerial() && t.work.job.Settings.MaxAttempts == 0: // what never ends waits for what it needs
		return row.certain || row.free && t.lost >= lostStreams
	}
	return row.certain || row.free && t.lost > l.cfg.MaxLost || t.spent >= max(most, t.inherited+min(most, 2))
}

// overBudget says whether more attempts have failed than may in the whole job.
func (j *job) overBudget() bool {
	return j.Settings.RetryBudget > 0 && uint64(j.Retries-j.EarlierRetries) > j.Settings.RetryBudget
}

// FailedForGood is why a job ends of which an attempt said that no other could do
// better: what it said is the whole reason.
const FailedForGood = "a batch failed for good"

func spentReason(t *task) string {
	times := ""
	if t.spent > 1 {
		times = fmt.Sprintf(" %d times", t.spent)
	}
	if t.said.class == plan.ClassExpired {
		return fmt.Sprintf("a batch failed%s: its last worker (%s) stopped responding or was lost while running it; the batch may be crashing workers", times, t.said.worker)
	}
	if t.said.class == plan.ClassKilledTime && len(t.said.failure) == 0 && t.said.reason != "" { // the ledger has ended it
		times += ": " + t.said.reason
	}
	return "a batch failed" + times
}

// lastFailure ends a job by a batch that failed for the last time: by what was
// first said of it, for that is mostly the cause, but where the record was found that
// breaks it. A batch that may turn out not to be needed waits until that is known.
func (l *Ledger) lastFailure(t *task, reason string) {
	if t.unneeded() {
		l.park(t)
		return
	}
	k, said := t.work, &t.said
	fault := state.Fault{Class: said.class, Reason: reason, Detail: said.failure, Spent: t.spent >= k.job.attempts() || k.job.overBudget()}
	t.blame(&fault)
	told := func(c plan.Class) bool { return failures[c].left == giveUp && !l.cfg.LoneWorker } // by the reason
	x := k.durable.Failed.Get(t.from, t.to)
	if x != nil && len(x.Value.Detail) > 0 && said.class != plan.ClassFatal && !told(said.class) && !told(x.Value.Class) && !t.single {
		fault.Class, fault.Detail, fault.Attempt = x.Value.Class, x.Value.Detail, 1
	}
	l.endJob(k.job, state.PhaseFailed, fault)
}

// unneeded says whether a batch may turn out not to be needed.
func (t *task) unneeded() bool {
	k := t.work
	return k.plan != nil && k.plan.PrefixLimit != nil && t.from > k.durable.Front
}

// unpark tries a batch again that failed for the last time, now that its job
// depends on it.
func (l *Ledger) unpark(k *work) {
	if i := k.tasks.After(k.durable.Front); i < len(k.tasks.List) {
		if t := k.tasks.List[i].Value; t.parked && !t.suspect && t.from == k.durable.Front {
			l.makeReady(t)
		}
	}
}

// blame names a batch that ends its job.
func (t *task) blame(f *state.Fault) {
	f.Kind, f.Range, f.Batch, f.Attempt, f.Inputs = t.purpose(), t.rangeOf(), t.number, max(t.said.attempt, 1), t.source()
}

// purpose is what a batch is there for, whatever is done to find out what breaks it.
func (t *task) purpose() plan.Kind {
	if t.kind >= plan.KindHalve {
		return plan.KindProcess
	}
	return t.kind
}

// maxInputs is how much of a failed batch's input is kept, to run it once more.
const maxInputs = 100

// source returns what a batch reads of the source: the first of it.
func (t *task) source() (inputs []state.Input) {
	k := t.work
	if k.stage != 1 || t.kind == plan.KindMerge {
		return nil
	}
	splits := k.job.Layout().Splits(t.from, t.to)
	for _, s := range splits[:min(len(splits), maxInputs)] {
		inputs = append(inputs, state.Input{Fragment: k.job.Plan.Fragments[s.Fragment].Payload, From: s.From, To: s.To})
	}
	return inputs
}

// backOff has a batch wait before it is tried again, the longer the more often it
// has failed; but for a part of one that had failed as often as it may.
func (l *Ledger) backOff(t *task) {
	wait := l.cfg.BackoffMax
	if n := max(t.spent, 1) - 1; t.inherited >= t.work.job.attempts() {
		wait = l.cfg.BackoffMin
	} else if t.work.isSerial() { // all that comes waits for it
		wait = min(l.cfg.BackoffMin<<min(n, 5), wait)
	} else if n < 16 {
		wait = min(l.cfg.BackoffMin<<n, wait)
	}
	l.waitFor(t, l.jitter(wait))
}

// waitFor has taskDue look at a batch after a time.
func (l *Ledger) waitFor(t *task, d time.Duration) {
	t.retryAt = l.now.Add(d)
	l.at(t.retryAt, taskDue{t})
}

// jitter returns a part of a time, drawn from the step's seed (the finalizer of
// SplitMix64).
func (l *Ledger) jitter(d time.Duration) time.Duration {
	l.seed += 0x9e3779b97f4a7c15
	z := l.seed
	z = (z ^ z>>30) * 0xbf58476d1ce4e5b9
	z = (z ^ z>>27) * 0x94d049bb133111eb
	return time.Duration((z^z>>31)%uint64(d)) + 1
}

// taskDue looks at a batch whose back-off is over, or that a worker may have
// again.
func (l *Ledger) taskDue(t *task) {
	k := t.work
	if !k.has(t) || t.lease != nil || t.parked {
		return
	}
	switch {
	case t.retryAt > l.now:
		return
	case t.usedUp():
		l.abandon(t)
	default:
		l.makeReady(t)
	}
	l.touch(k.job)
}

// strandAll applies strand to all jobs that have excluded a worker. Call it when a worker is
// no longer available.
func (l *Ledger) strandAll() {
	for _, id := range slices.Sorted(maps.Keys(l.excluding)) {
		l.strandStage(l.jobs[id].work)
	}
}

func (l *Ledger) strandStage(k *work) {
	for i := 0; i < len(k.tasks.List); i++ { // the list is emptied if the job ends
		l.strand(k.tasks.List[i].Value)
	}
}

// strand handles a waiting batch from which every possible worker is excluded. The mildest of
// its exclusions decides what happens.
func (l *Ledger) strand(t *task) {
	k := t.work
	if t.lease != nil || t.parked || len(t.excluded)+len(k.excluded) == 0 || !k.has(t) {
		return
	}
	left, class, fence := giveUp, plan.ClassUnable, plan.Fence{}
	for _, x := range slices.Concat(t.excluded, k.excluded) {
		if row := failures[x.class]; row.left < left || row.left == left && x.class == plan.ClassInputGone {
			left, class = row.left, x.class
		}
		if failures[x.class].left == left {
			fence = x.fence // the latest attempt, which its worker may report again
		}
	}
	if l.hope(t, left != tryAgain) {
		return
	}
	if left == giveUp {
		t.said = complaint{class: class}
		l.lastFailure(t, l.nobody(t))
		return
	}
	t.excluded = slices.DeleteFunc(t.excluded, func(x exclusion) bool { return failures[x.class].left == left })
	l.look = true
	if left == spend {
		l.note(t, &state.RangeFailed{Fence: fence, Range: t.rangeOf(), Class: class, Spends: true})
		if l.isSpent(t) {
			t.said = complaint{class: class}
			l.lastFailure(t, "there is no room for a batch on any worker's disk")
			return
		}
		k.unready(t)
		l.backOff(t)
	}
}

// hope says whether a worker may come to do a batch, those that are away included or not.
func (l *Ledger) hope(t *task, away bool) bool {
	return l.fleet.Some(func(w *workers.Worker) bool {
		if !w.Expected || w.Draining || w.Cordoned || !w.Attached && !away {
			return false
		}
		return w.Session == 0 || l.suits(t, w).Kind == why.Nothing // what one can that was not here yet nobody knows
	})
}

// nobody says why no worker can do a batch.
func (l *Ledger) nobody(t *task) string {
	if l.cfg.LoneWorker {
		return FailedForGood
	}
	return "no eligible worker can run it: " + said(l.unfit(t))
}
