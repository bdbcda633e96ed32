// Package ledger decides who gets what, and what a failure means: cutting,
// leasing, retrying, sharing and ending of jobs. It is deterministic and does no
// I/O: time and randomness are arguments, and what it wants done comes back from
// [Ledger.Step], its one door.
//
// A fact changes the [state.State] at once, and every replica that reads it in
// the log alike. What others may rely on is a promise: the shell keeps it back
// until every fact before it is durable. What may be lost (who is attached, which
// leases are out, how fast everybody is) is the leader's alone; a new leader
// learns it from the workers.
//
// Who asks "may this run there, and if not, why?" finds the answer in fit, "when is
// a lease given back?" in end, "what does this failure mean?" in the table
// failures, "how large is the next batch?" in package cut.
package ledger

import (
	"fmt"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// Ledger is the leader's side: a State, and what may be lost.
type Ledger struct {
	cfg      Config
	state    *state.State
	log      plan.LogID
	term     plan.Term
	now      plan.Time
	seed     uint64
	thawed   plan.Time     // when it had last stood still
	idle     time.Duration // that slots had nothing to do, all together
	recallAt plan.Time     // when waiting leases may next be recalled
	raceAt   plan.Time     // when leases are next looked through for slow ones

	fleet   *workers.Fleet
	hands   map[*workers.Worker]*hands
	crowded []*workers.Worker // leases wait for a slot there; by name
	woken   []*workers.Worker // to be asked at the end of the step
	look    bool              // something may fit now that did not: all are asked
	awaited map[plan.WorkerID]bool
	awaitBy plan.Time // until when they are waited for

	jobs       map[plan.JobID]*job // that have not ended
	users      map[string]*user
	pools      map[string]*pool
	waiting    []*share            // shares with queued jobs
	candidates heapOf[*job]        // scratch space of turns
	excluding  map[plan.JobID]bool // jobs whose current stage has excluded a worker
	leases     map[plan.Fence]*lease
	lastGrant  plan.Time
	duplicated int    // leases whose ranges other batches also process
	last       uint64 // the number of the last lease

	timers   timers
	expiry   plan.Time // when ended jobs are looked through
	held     holding
	prunable int // ended jobs that are not pinned
	decision Decision
	early    Decision   // of New, for the first step
	changed  plan.JobID // told last in this step
	totals   Totals
}

// Decision is what a step wants done. It is good until the next one.
type Decision struct {
	// Orders are carried out at once. One that is lost on its way to a worker is
	// made good by the worker's next attach.
	Orders []Order
	// Facts go to the log, in order. They are applied already.
	Facts []state.Fact
	// Promises are carried out when all facts up to here, of this step and of those
	// before, are durable.
	Promises []Order
	// Wake is when to step with [Ticked] if nothing else happens before.
	Wake plan.Time
}

// New returns the ledger of a leader that begins a term over a state. It panics
// when cfg does not check, or the term is not higher than every one before.
func New(cfg Config, s *state.State, log plan.LogID, term plan.Term, at plan.Time) *Ledger {
	if err := cfg.Check(); err != nil {
		panic(fmt.Sprintf("ledger: %v", err))
	}
	if term <= s.Term() {
		panic(fmt.Sprintf("ledger: term %d is not higher than %d", term, s.Term()))
	}
	for _, j := range s.Jobs { // whose clock may have been ahead
		at = max(at, j.Submitted, j.Ended)
	}
	l := &Ledger{
		cfg: cfg, state: s, log: log, term: term, now: at, expiry: plan.Never,
		fleet: workers.New(cfg.Fleet), hands: map[*workers.Worker]*hands{}, awaited: map[plan.WorkerID]bool{}, awaitBy: at.Add(cfg.Grace),
		jobs: map[plan.JobID]*job{}, users: map[string]*user{}, leases: map[plan.Fence]*lease{},
		pools: map[string]*pool{}, excluding: map[plan.JobID]bool{}, held: newHolding(0),
	}
	l.timers.less, l.candidates.less = timer.before, l.servedBefore
	for _, id := range s.Workers {
		l.fleet.Expect(id, at)
		l.awaited[id] = true
		l.watch(l.fleet.Get(id))
	}
	for _, j := range s.Jobs {
		if j.Phase.Over() {
			l.expireAt(l.expires(j))
			l.packRest(j)
			l.countEnded(j, 1)
		} else {
			l.takeUp(j)
		}
	}
	if len(l.awaited) > 0 {
		l.at(l.awaitBy, awaitedDue{})
	}
	l.fact(&state.TermBegan{Term: term}) // what is leased of the jobs above does not rest on it
	l.early, l.decision = l.decision, Decision{}
	return l
}

// Now is the time of the last step; at first that of the state, whose clock may have been ahead.
func (l *Ledger) Now() plan.Time { return l.now }

// State returns the durable part, to be read and not changed.
func (l *Ledger) State() *state.State { return l.state }

// Step takes what happened, at a time and with a random seed of its own, and
// returns what to do.
func (l *Ledger) Step(at plan.Time, seed uint64, e Event) Decision {
	l.begin(at, seed)
	for d := l.timers.due(l.now); d != nil; d = l.timers.due(l.now) {
		l.take(d) // a deadline is an event like others, and comes before them
	}
	l.take(e)
	l.match()
	l.preempt()
	l.recall()
	l.race()
	l.decision.Wake = l.timers.next()
	return l.decision
}

func (l *Ledger) begin(at plan.Time, seed uint64) {
	clear(l.decision.Orders)
	clear(l.decision.Promises)
	l.decision = Decision{Orders: append(l.decision.Orders[:0], l.early.Orders...), Promises: l.decision.Promises[:0], Facts: l.early.Facts} // the log keeps those before
	l.early, l.changed = Decision{}, 0
	if wake := l.timers.next(); l.cfg.StandStill > 0 && at.Sub(wake) > l.cfg.StandStill {
		l.thawed = at // what workers said meanwhile is still to be heard
	}
	if at > l.now { // a new leader's clock may lag the old one's
		l.idle += at.Sub(l.now) * time.Duration(l.fleet.Free)
		l.now = at
	}
	l.seed = seed
}

// fact makes something true for good.
func (l *Ledger) fact(f state.Fact) {
	if err := l.state.Apply(f); err != nil {
		panic("ledger: " + err.Error())
	}
	l.decision.Facts = append(l.decision.Facts, f)
	l.count(f)
}

func (l *Ledger) order(o Order)   { l.decision.Orders = append(l.decision.Orders, o) }
func (l *Ledger) promise(o Order) { l.decision.Promises = append(l.decision.Promises, o) }

// change tells those who watch a job, once a step for the same one.
func (l *Ledger) change(id plan.JobID) {
	if l.changed != id {
		l.changed = id
		l.promise(Changed{id})
	}
}

func (l *Ledger) take(e Event) {
	switch e := e.(type) {
	case JobSubmitted:
		l.jobSubmitted(e)
	case FileArriving:
		l.fileArriving(e)
	case FilesUploaded:
		l.filesUploaded(e)
	case JobCancelled:
		l.jobCancelled(e)
	case JobPaused:
		l.jobPaused(e)
	case JobRemoved:
		l.jobRemoved(e)
	case LettersDropped:
		l.lettersDropped(e)
	case JobRetried:
		l.jobRetried(e)
	case ResultSent:
		l.resultSent(e)
	case ResultConsumed:
		l.resultConsumed(e)
	case OutputPacked:
		l.outputPacked(e)
	case NameBanned:
		l.fact(&state.BanSet{Name: e.Name, Banned: e.Banned})
	case WorkersCordoned:
		l.workersCordoned(e)
	case WorkersDrained:
		l.workersDrained(e)
	case WorkerAttached:
		l.workerAttached(e)
	case SessionLost:
		l.sessionLost(e)
	case WorkerRefused:
		l.workerRefused(e)
	case Gossiped:
		l.gossiped(e)
	case Heartbeat:
		l.heartbeat(e)
	case CreditGranted:
		l.creditGranted(e)
	case OutcomeReported:
		l.outcomeReported(e)
	case WorkerDraining:
		l.workerDraining(e)
	case Ticked:
	default:
		l.takeDue(e)
	}
}

// takeDue takes an event that time has brought.
func (l *Ledger) takeDue(e Event) {
	switch e := e.(type) {
	case workerDue:
		l.workerDue(e.worker)
	case taskDue:
		l.taskDue(e.task)
	case jobDue:
		l.jobDue(e.job)
	case uploadDue:
		l.uploadDue(e.job)
	case hopeDue:
		l.hopeDue(e.job)
	case awaitedDue:
		l.gathered()
	case expiryDue:
		l.expiryDue()
	default:
		panic(fmt.Sprintf("ledger: unknown event %T", e))
	}
}
