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

// This file contains the state machine's entry points. New builds a ledger from the durable state when a term begins,
// and Step then consumes one event at a time. The code that a step calls performs no I/O. Instead it adds to the step's
// Decision through logFact, emit and emitWhenDurable, and the shell carries that out.

// Ledger is a leader's state: the durable State and the volatile scheduling state.
type Ledger struct {
	cfg               Config
	state             *state.State
	logID             model.LogID
	leaderTerm        model.Term
	now               model.Time
	seed              uint64
	pauses            []leaderPause // the leader's recent pauses, the oldest first
	totalIdleSlotTime time.Duration // the total idle time of all slots
	nextLeaseRecallAt model.Time    // when queued leases may next be recalled
	nextSpeculationAt model.Time    // the time of the next search for stragglers

	fleet                       *workers.Fleet
	loadsByWorker               map[*workers.Worker]*workerLoad
	backloggedWorkers           []*workers.Worker // the workers that have queued leases, sorted by name
	workersToOfferLeases        []*workers.Worker // the workers that are offered leases at the end of the step
	needsOfferToAllWorkers      bool              // a batch may have become available to any worker
	repeatedOffers              repeatedOffers
	workersAwaitedAfterFailover map[model.WorkerID]bool
	failoverGraceEndsAt         model.Time // when the wait for the previous leader's workers ends
	// inheritedAtMostOnceAttempts lists the attempts whose start an earlier leader has logged. It is kept until the
	// grace period ends.
	inheritedAtMostOnceAttempts []*facts.RangeStarted
	pools                       []*pool // sorted by compareLeastSpecialized
	// latestWorkerPerLabelSet holds the most recently attached worker for each set of labels, oldest first.
	latestWorkerPerLabelSet []*workers.Worker
	deadWorkers             deadWorkerList

	liveJobs                 map[model.JobID]*job
	endedJobHistories        []endedJobHistory // the latest ended jobs, the oldest first
	usersByName              map[string]*user
	workerGroupsByKey        map[string]*workerGroup
	fairSharesWithQueuedJobs []*fairShare         // shares with queued jobs
	jobOrderScratchHeap      sliceHeap[*job]      // scratch space for queuedJobsForWorker
	atypicalJobs             map[*job]bool        // the queued jobs for which isAtypical is true
	activeUnqueuedJobs       map[*job]bool        // the live jobs that are neither queued nor on hold (isOnHold)
	jobsWithLocalOutputs     map[*job]bool        // the live jobs that may have outputs on workers' disks
	visitCount               int                  // how many jobs and keys the searches have examined; tests bound it
	jobsWithFailedAttempts   map[model.JobID]bool // the live jobs that have had a failure; see fail_blame.go
	leasesByFence            map[model.Fence]*lease
	slotSharingStages        []*stage // the stages whose leases share their slots with slot sharers
	stagesWithExecutors      []*stage // the stages that have executors
	lastGrantAt              model.Time
	lastLeaseNumber          uint64 // the number of the last lease

	// bottlenecksByJob holds the reasons why each job's finished stages were slow. An entry is kept until its job is
	// forgotten.
	bottlenecksByJob map[model.JobID]bottleneck.Findings

	shapes shapeCache // see job_shapes.go

	// queueSpillsInProgress counts the unfinished spills of streams' queues. A key has only a job and a stage.
	queueSpillsInProgress map[model.Range]int

	// storeFullUntil is the time up to which the store counts as full; see evictJobsPastRetention.
	storeFullUntil model.Time

	// These fields belong to job_held_results.go.
	waitingSubmissionCountByJob map[model.JobID]int // no entry for 0
	isHeldResultExpiryScheduled bool
	termStartedAt               model.Time

	endedJobs     endedJobList
	forgottenKeys forgottenKeyIndex

	timers           timerHeap
	nextJobExpiryAt  model.Time // the time of the next forgetExpiredJobs
	jobMemory        jobMemoryUsage
	readerCountByJob map[model.JobID]int // the number of open readers per job; no entry for 0
	prunableJobCount int                 // the number of ended jobs that count toward MaxEndedJobs
	decision         Decision
	initialDecision  Decision    // the facts and orders from New, which the first step returns
	lastNotifiedJob  model.JobID // the last job whose watchers were notified in this step
	counters         Counters
}

// Decision is the result of a step. It is valid until the next step.
type Decision struct {
	// Orders are carried out at once. If an order is lost, the worker's next attach makes up for it.
	Orders []Order
	// Facts must be appended to the log, in order. They are already applied to the ledger's state.
	Facts []state.Fact
	// DeferredOrders are carried out when the facts of this step and all earlier steps are durable.
	DeferredOrders []Order
	// Response is set if the event was a request. The shell builds its reply at once, and sends it
	// when the deferred orders are carried out.
	Response *Response
	// WakeAt is the time at which the shell must pass a [Ticked] event to Step, unless another event comes first.
	WakeAt model.Time
}

// newEmptyLedger returns a ledger over the given state that has neither live jobs nor workers yet.
func newEmptyLedger(cfg Config, s *state.State, log model.LogID, term model.Term, at model.Time) *Ledger {
	l := &Ledger{
		cfg:                         cfg,
		state:                       s,
		logID:                       log,
		leaderTerm:                  term,
		now:                         at,
		nextJobExpiryAt:             model.Never,
		fleet:                       workers.NewFleet(cfg.Fleet),
		loadsByWorker:               map[*workers.Worker]*workerLoad{},
		workersAwaitedAfterFailover: map[model.WorkerID]bool{},
		failoverGraceEndsAt:         at.Add(cfg.FailoverGrace),
		liveJobs:                    map[model.JobID]*job{},
		usersByName:                 map[string]*user{},
		leasesByFence:               map[model.Fence]*lease{},
		bottlenecksByJob:            map[model.JobID]bottleneck.Findings{},
		workerGroupsByKey:           map[string]*workerGroup{},
		atypicalJobs:                map[*job]bool{},
		activeUnqueuedJobs:          map[*job]bool{},
		jobsWithLocalOutputs:        map[*job]bool{},
		jobsWithFailedAttempts:      map[model.JobID]bool{},
		jobMemory:                   newJobMemoryUsage(),
		waitingSubmissionCountByJob: map[model.JobID]int{},
		termStartedAt:               at,
		readerCountByJob:            map[model.JobID]int{},
		queueSpillsInProgress:       map[model.Range]int{},
	}
	l.timers.less = timer.firesBefore
	l.jobOrderScratchHeap.less = l.isServedBefore
	return l
}

// New returns the ledger for a leader's new term. The argument wall is the wall-clock time at which the term
// begins. New panics if the term is not higher than all earlier terms.
func New(cfg Config, s *state.State, log model.LogID, term model.Term, wall model.Time) *Ledger {
	if term <= s.CurrentTerm() {
		panic(fmt.Sprintf("ledger: term %d is not higher than %d", term, s.CurrentTerm()))
	}

	at := termStartTime(s, wall)
	l := newEmptyLedger(cfg, s, log, term, at)
	l.forgottenKeys = newForgottenKeyIndex(s)

	// The previous leader's workers may still hold leases, so expect them to reconnect. In a local run, however, they
	// ended along with the previous process.
	if !cfg.InProcessWorker {
		for _, id := range s.KnownWorkers {
			l.fleet.ExpectReconnect(id, at)
			l.workersAwaitedAfterFailover[id] = true
			l.scheduleWorkerCheck(l.fleet.Get(id))
		}
	}

	// Rebuild the volatile state of the jobs.
	for _, job := range s.Jobs {
		l.jobMemory.recountJob(s, job.ID)
		if job.Phase.HasEnded() {
			l.scheduleJobExpiry(l.defaultJobExpiry(job))
			l.endedJobs.add(job)
			l.spillEndedJobOutputs(job)
			l.adjustPrunableJobCount(job, 1)
		} else {
			live := l.startJob(job)
			live.delayFirstPermits(at)
			if job.Plan != nil {
				l.beginDelay(live)
				l.requeueJob(live)
			}
			l.holdBackRangesAfterFailover(live)
			l.inheritAtMostOnceAttempts(live)
		}
	}
	if l.forgottenKeys.keyCount > 0 {
		l.scheduleJobExpiry(at.Add(keyExpiryInterval))
	}
	if len(l.workersAwaitedAfterFailover) > 0 {
		l.setTimer(l.failoverGraceEndsAt, l.endFailoverGrace)
	}

	// Record this fact only after the existing jobs are started, so that their leases don't depend on it.
	l.logFact(&facts.TermBegan{Term: uint64(term), JobIdSalt: cfg.JobIDSalt, At: int64(at)})

	// Clean up what can't have survived the previous leader.
	l.closeReadersFromPreviousTerm()
	l.scheduleHeldResultExpiry()
	if cfg.InProcessWorker {
		for _, id := range slices.Sorted(maps.Keys(l.liveJobs)) {
			l.endInterruptedLocalJob(l.liveJobs[id])
		}
	}
	if len(l.workersAwaitedAfterFailover) == 0 {
		l.failAttemptsLostInFailover()
	}

	l.initialDecision = l.decision
	l.decision = Decision{}
	return l
}

// Now returns the time of the last step. Before the first step, it returns the ledger's start time, which may
// differ from the wall clock. The shell must compute later times by adding the elapsed time to it.
func (l *Ledger) Now() model.Time { return l.now }

// State returns the durable state. The caller must not change it.
func (l *Ledger) State() *state.State { return l.state }

// CountHeartbeatingWorkers returns how many workers are attached and send their heartbeats. It visits every worker.
func (l *Ledger) CountHeartbeatingWorkers(at model.Time) int { return l.fleet.CountLiveSessions(at) }

// Step handles an event at the given time, with a fresh random seed, and returns what the shell must do.
func (l *Ledger) Step(at model.Time, seed uint64, e Event) Decision {
	l.beginStep(at, seed)
	l.fireTimers()
	l.handleEvent(e)
	l.grantLeases()
	l.placeStreamDrivers()
	l.preemptForWaitingUsers()
	l.recallQueuedLeases()
	l.speculateOnStragglers()
	l.decision.WakeAt = l.timers.nextFireTime()
	return l.decision
}

// beginStep starts a new Decision, and advances the ledger's time.
func (l *Ledger) beginStep(at model.Time, seed uint64) {
	clear(l.decision.Orders)
	clear(l.decision.DeferredOrders)
	// Reuse the slices, except for Facts, which the log still uses.
	l.decision = Decision{
		Orders:         append(l.decision.Orders[:0], l.initialDecision.Orders...),
		DeferredOrders: append(l.decision.DeferredOrders[:0], l.initialDecision.DeferredOrders...),
		Facts:          l.initialDecision.Facts,
	}
	l.initialDecision = Decision{}
	l.lastNotifiedJob = 0
	l.shapes.reusesInStep = 0

	l.recordPauseIfLate(at)

	// Never move the time backwards. A new leader's clock may be behind the previous leader's clock.
	if at > l.now {
		l.totalIdleSlotTime += at.Sub(l.now) * time.Duration(l.fleet.FreeSlots)
		l.now = at
	}
	l.seed = seed
}

// logFact applies a fact to the state, and adds it to the step's Decision, so that the shell logs it.
func (l *Ledger) logFact(f state.Fact) {
	if err := l.state.Apply(f); err != nil {
		panic("ledger: " + err.Error())
	}
	l.decision.Facts = append(l.decision.Facts, f)
	l.addFactToCounters(f)
	l.jobMemory.recountJob(l.state, l.state.JobChangedBy(f))
}

// emit adds an order that the shell carries out at once.
func (l *Ledger) emit(o Order) { l.decision.Orders = append(l.decision.Orders, o) }

// emitWhenDurable adds an order that the shell delays until the facts of this step and all earlier steps are durable.
func (l *Ledger) emitWhenDurable(o Order) {
	l.decision.DeferredOrders = append(l.decision.DeferredOrders, o)
}

func (l *Ledger) setResponse(id model.JobID, code ResponseCode) {
	l.decision.Response = &Response{Code: code, Job: id}
}

// notifyJobChanged notifies a job's watchers. Consecutive calls for the same job within a step send only one
// notification.
func (l *Ledger) notifyJobChanged(id model.JobID) {
	if l.lastNotifiedJob != id {
		l.lastNotifiedJob = id
		l.emitWhenDurable(NotifyJobChanged{Job: id})
	}
}

// handleEvent passes an event to its handler. A response that concerns no job has the job ID 0.
func (l *Ledger) handleEvent(e Event) {
	switch e := e.(type) {
	case JobSubmitted:
		l.decision.Response = l.handleJobSubmitted(e)
	case UploadProgressed:
		l.handleUploadProgressed(e)
	case FilesUploaded:
		l.setResponse(e.Job, l.handleFilesUploaded(e))
	case JobCancelled:
		l.setResponse(e.Job, l.handleJobCancelled(e))
	case JobUpdated:
		l.setResponse(e.Job, l.handleJobUpdated(e))
	case JobPaused:
		l.setResponse(e.Job, l.handleJobPaused(e))
	case JobRemoved:
		l.setResponse(e.Job, l.handleJobRemoved(e))
	case DeadLettersDropped:
		l.setResponse(e.Job, l.handleDeadLettersDropped(e))
	case JobRetried:
		if code := l.handleJobRetried(e); code == ResponseBookmarkInUse {
			l.setResponse(l.liveJobUsingBookmark(l.state.Job(e.Job).Settings), code)
		} else {
			l.setResponse(e.Job, code)
		}
	case SubmissionWaitBegan:
		l.handleSubmissionWaitBegan(e)
	case SubmissionWaitAbandoned:
		l.handleSubmissionWaitAbandoned(e)
	case ReaderOpened:
		l.handleReaderOpened(e)
	case ReaderClosed:
		l.handleReaderClosed(e)
	case ResultSent:
		l.handleResultSent(e)
	case ResultConsumed:
		l.handleResultConsumed(e)

	case AppendRequested:
		l.decision.Response = l.handleAppendRequested(e)
	case CommitRequested:
		l.decision.Response = l.handleCommitRequested(e)
	case ResultsConfirmed:
		l.setResponse(e.Job, l.handleResultsConfirmed(e))

	case OutputSpilled:
		l.handleOutputSpilled(e)
	case NameBanned:
		l.logFact(&facts.BanSet{Name: e.Name, Banned: e.Banned})
	case LivenessChanged:
		l.logFact(&facts.LivenessSet{HasStandby: e.HasStandby, LacksWorkers: e.LacksWorkers, HeardWorkers: int64(e.HeardWorkers)})
	case WorkersCordoned:
		l.setResponse(0, l.handleWorkersCordoned(e))
	case PoolReported:
		l.setResponse(0, l.handlePoolReported(e))
	case PoolScaled:
		l.handlePoolScaled(e)
	case WorkerDrainRequested:
		l.handleWorkerDrainRequested(e)

	case WorkerAttached:
		l.handleWorkerAttached(e)
	case SessionLost:
		l.handleSessionLost(e)
	case WorkerPortClosed:
		l.handleWorkerPortClosed(e)
	case GossipStateChanged:
		l.handleGossipStateChanged(e)
	case HeartbeatReceived:
		l.handleHeartbeat(e)
	case CreditGranted:
		l.handleCreditGranted(e)
	case PermitsRequested:
		l.handlePermitsRequested(e)
	case OutcomesReported:
		l.handleOutcomesReported(e)
	case OutputsMigrated:
		l.handleOutputsMigrated(e)
	case WorkerDrainStarted:
		l.handleWorkerDrainStarted(e)

	case WallClockRead:
		l.handleWallClockRead(e)
	case StoreFilled:
		l.markStoreFull()
	case Ticked:
		// Step has already fired the timers.
	default:
		panic(fmt.Sprintf("ledger: unknown event %T", e))
	}
}
