package ledger

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/internal/bottleneck"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Ledger is a leader's state: the durable State and the volatile scheduling state.
type Ledger struct {
	cfg         Config
	state       *state.State
	log         model.LogID
	term        model.Term
	now         model.Time
	seed        uint64
	resumedAt   model.Time    // when the leader last resumed after a suspension
	idle        time.Duration // the total idle time of all slots
	recallAt    model.Time    // when waiting leases may next be recalled
	speculateAt model.Time    // the time of the next search for stragglers

	fleet   *workers.Fleet
	loads   map[*workers.Worker]*workerLoad
	crowded []*workers.Worker // the workers that have queued leases, sorted by name
	woken   []*workers.Worker // the workers that are offered leases at the end of the step
	newWork bool              // a batch may have become available to any worker
	awaited map[model.WorkerID]bool
	awaitBy model.Time // when the wait for the previous leader's workers ends
	// starts lists the attempts whose start an earlier leader has logged. It is kept until the grace period ends.
	starts []*facts.RangeStarted
	pools  []*pool // sorted by plainerFirst
	// samples holds the most recently attached worker for each set of labels, oldest first.
	samples []*workers.Worker
	dead    deadWorkers

	jobs         map[model.JobID]*job // live jobs
	past         []pastJob            // the latest ended jobs, the oldest first
	users        map[string]*user
	groups       map[string]*group
	waiting      []*share             // shares with queued jobs
	candidates   heapOf[*job]         // scratch space for the method turns
	blaming      map[model.JobID]bool // the live jobs that have had a failure; see fail_blame.go
	leases       map[model.Fence]*lease
	sharingSlots []*stage // the stages whose leases share their slots with slot sharers
	executing    []*stage // the stages that have executors
	lastGrant    model.Time
	lastLease    uint64 // the number of the last lease

	// findings holds the reasons why each job's finished stages were slow. An entry is kept until its job is
	// forgotten.
	findings map[model.JobID]bottleneck.Findings

	// storeFullUntil is the time up to which the store counts as full; see makeRoom.
	storeFullUntil model.Time

	timers   timers
	expiry   model.Time // the time of the next expiryDue
	memory   memoryUse
	readers  map[model.JobID]int // the number of open readers per job; no entry for 0
	prunable int                 // the number of ended jobs that count toward KeepJobs
	decision Decision
	initial  Decision    // the facts and orders from New, which the first step returns
	changed  model.JobID // the last job whose watchers were notified in this step
	totals   Totals
}

// Decision is the result of a step. It is valid until the next step.
type Decision struct {
	// Orders are carried out at once. If an order is lost, the worker's next attach makes up for it.
	Orders []Order
	// Facts must be appended to the log, in order. They are already applied to the ledger's state.
	Facts []state.Fact
	// Deferred orders are carried out when the facts of this step and all earlier steps are durable.
	Deferred []Order
	// Answer is set if the event was a request. The shell builds its reply at once, and sends it
	// when the deferred orders are carried out.
	Answer *Answer
	// Wake is the time at which the shell must pass a [Ticked] event to Step, unless another event comes first.
	Wake model.Time
}

// New returns the ledger for a leader's new term. The argument wall is the wall-clock time at which the term
// begins. New panics if the term is not higher than all earlier terms.
func New(cfg Config, s *state.State, log model.LogID, term model.Term, wall model.Time) *Ledger {
	if term <= s.CurrentTerm() {
		panic(fmt.Sprintf("ledger: term %d is not higher than %d", term, s.CurrentTerm()))
	}
	at := startTime(s, wall)
	l := &Ledger{
		cfg: cfg, state: s, log: log, term: term, now: at, expiry: model.Never,
		fleet:    workers.NewFleet(cfg.Fleet),
		loads:    map[*workers.Worker]*workerLoad{},
		awaited:  map[model.WorkerID]bool{},
		awaitBy:  at.Add(cfg.Grace),
		jobs:     map[model.JobID]*job{},
		users:    map[string]*user{},
		leases:   map[model.Fence]*lease{},
		findings: map[model.JobID]bottleneck.Findings{},
		groups:   map[string]*group{}, blaming: map[model.JobID]bool{}, memory: newMemoryUse(0), readers: map[model.JobID]int{},
	}
	l.timers.less = timer.before
	l.candidates.less = l.servedBefore
	for _, id := range s.KnownWorkers {
		// Don't wait for the previous leader's workers. In a local run, they ended along with the previous
		// process.
		if cfg.InProcessWorker {
			break
		}
		l.fleet.ExpectReconnect(id, at)
		l.awaited[id] = true
		l.scheduleCheck(l.fleet.Get(id))
	}
	for _, job := range s.Jobs {
		if job.Phase.HasEnded() {
			l.expireAt(l.usualExpiry(job))
			l.spillRest(job)
			l.countEnded(job, 1)
		} else {
			live := l.startJob(job)
			live.inheritRates(at)
			l.withhold(live)
			l.inheritStarts(live)
		}
	}
	if len(l.awaited) > 0 {
		l.schedule(l.awaitBy, l.endGrace)
	}
	// Record this fact only after the existing jobs are started, so that their leases don't depend on it.
	l.record(&facts.TermBegan{Term: uint64(term)})
	l.closeOldReaders()
	if cfg.InProcessWorker {
		for _, id := range slices.Sorted(maps.Keys(l.jobs)) {
			l.endInterrupted(l.jobs[id])
		}
	}
	if len(l.awaited) == 0 {
		l.interruptUnreported()
	}
	l.initial = l.decision
	l.decision = Decision{}
	return l
}

// Now returns the time of the last step. Before the first step, it returns the ledger's start time, which may
// differ from the wall clock. The shell must compute later times by adding the elapsed time to it.
func (l *Ledger) Now() model.Time { return l.now }

// State returns the durable state. The caller must not change it.
func (l *Ledger) State() *state.State { return l.state }

// HearsWorkers reports whether any worker is attached and sends its heartbeats.
func (l *Ledger) HearsWorkers(at model.Time) bool {
	return l.fleet.AnyWorker(func(worker *workers.Worker) bool { return worker.HasLiveSession(at) })
}

// Step handles an event at the given time, with a fresh random seed, and returns what the shell must do.
func (l *Ledger) Step(at model.Time, seed uint64, e Event) Decision {
	l.begin(at, seed)
	l.fireTimers()
	l.handle(e)
	l.match()
	l.placeDrivers()
	l.preempt()
	l.recall()
	l.speculate()
	l.decision.Wake = l.timers.next()
	return l.decision
}

func (l *Ledger) begin(at model.Time, seed uint64) {
	clear(l.decision.Orders)
	clear(l.decision.Deferred)
	// Reuse the slices, except for Facts, which the log still uses.
	l.decision = Decision{
		Orders:   append(l.decision.Orders[:0], l.initial.Orders...),
		Deferred: append(l.decision.Deferred[:0], l.initial.Deferred...),
		Facts:    l.initial.Facts,
	}
	l.initial = Decision{}
	l.changed = 0
	// A step that comes much later than its timer means that the leader was suspended. Use max because a timer may
	// be set in the past.
	if wake := max(l.timers.next(), l.now); l.cfg.StandStill > 0 && at.Sub(wake) > l.cfg.StandStill {
		l.resumedAt = at // the workers' heartbeats are still unread, so extend their leases
	}
	// Never move the time backwards. A new leader's clock may be behind the previous leader's clock.
	if at > l.now {
		l.idle += at.Sub(l.now) * time.Duration(l.fleet.FreeSlots)
		l.now = at
	}
	l.seed = seed
}

// catchingUp reports whether the leader has just resumed after a suspension. The workers' progress reports and
// outcomes may then still be unread.
func (l *Ledger) catchingUp() bool {
	return l.resumedAt > 0 && l.now < l.resumedAt.Add(l.cfg.Fleet.LeaseDuration)
}

// record applies a fact to the state, and adds it to the step's Decision, so that the shell logs it.
func (l *Ledger) record(f state.Fact) {
	if err := l.state.Apply(f); err != nil {
		panic("ledger: " + err.Error())
	}
	l.decision.Facts = append(l.decision.Facts, f)
	l.count(f)
}

func (l *Ledger) order(o Order)      { l.decision.Orders = append(l.decision.Orders, o) }
func (l *Ledger) deferOrder(o Order) { l.decision.Deferred = append(l.decision.Deferred, o) }

func (l *Ledger) answer(id model.JobID, code AnswerCode) {
	l.decision.Answer = &Answer{Code: code, Job: id}
}

// notifyJob notifies a job's watchers. Consecutive calls for the same job within a step send only one
// notification.
func (l *Ledger) notifyJob(id model.JobID) {
	if l.changed != id {
		l.changed = id
		l.deferOrder(Changed{id})
	}
}

func (l *Ledger) handle(e Event) {
	switch e := e.(type) {
	case JobSubmitted:
		l.decision.Answer = l.jobSubmitted(e)
	case FileArriving:
		l.fileArriving(e)
	case FilesUploaded:
		l.answer(e.Job, l.filesUploaded(e))
	case JobCancelled:
		l.answer(e.Job, l.jobCancelled(e))
	case JobPaused:
		l.answer(e.Job, l.jobPaused(e))
	case JobRemoved:
		l.answer(e.Job, l.jobRemoved(e))
	case LettersDropped:
		l.answer(e.Job, l.lettersDropped(e))
	case JobRetried:
		if code := l.jobRetried(e); code == AnswerBusy {
			l.answer(l.conflictingJob(l.state.Job(e.Job).Settings), code)
		} else {
			l.answer(e.Job, code)
		}
	case ReaderOpened:
		l.readerOpened(e)
	case ReaderClosed:
		l.readerClosed(e)
	case ResultSent:
		l.resultSent(e)
	case ResultConsumed:
		l.resultConsumed(e)
	case OutputSpilled:
		l.outputSpilled(e)
	case NameBanned:
		l.record(&facts.BanSet{Name: e.Name, Banned: e.Banned})
	case LivenessChanged:
		l.record(&facts.LivenessSet{HasStandby: e.HasStandby, LacksWorkers: e.LacksWorkers})
	case WorkersCordoned:
		l.answer(0, l.workersCordoned(e))
	case PoolReported:
		l.answer(0, l.poolReported(e))
	case PoolScaled:
		l.poolScaled(e)
	case WorkersDrained:
		l.workersDrained(e)
	case WorkerAttached:
		l.workerAttached(e)
	case SessionLost:
		l.sessionLost(e)
	case WorkerPortClosed:
		l.workerPortClosed(e)
	case Gossiped:
		l.gossiped(e)
	case Heartbeat:
		l.heartbeat(e)
	case CreditGranted:
		l.creditGranted(e)
	case PermitsAsked:
		l.permitsAsked(e)
	case OutcomesReported:
		l.outcomesReported(e)
	case Migrated:
		l.migrated(e)
	case WorkerDraining:
		l.workerDraining(e)
	case ClockRead:
		l.clockRead(e)
	case StoreFilled:
		l.storeFilled()
	case Ticked:
	default:
		panic(fmt.Sprintf("ledger: unknown event %T", e))
	}
}
