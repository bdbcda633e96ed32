package coordinator

import (
	"context"
	"encoding/binary"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/dispatch"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/relay"
)

// The leader connects the ledger, which is a pure state machine, to the clock and the network. An event, such as the
// outcome of a batch, travels as follows, entirely within the event loop:
//
//  1. applyEvent passes the event to the dispatcher.
//  2. The dispatcher calls StepLedger, which runs the ledger with the current time and a random seed. The ledger
//     returns facts, which are state changes for the log, and orders, which are actions for the leader to perform.
//  3. The dispatcher calls ExecuteOrder for each order. It defers those that depend on facts, such as an
//     acknowledgement, until the facts are durable.
//  4. At the end of the loop's round, flushLogAndSessions starts the log write and sends the workers' messages.

// leader is the state of a coordinator during one term as the leader. Any goroutine may use the first group of
// fields and the budgets. Only the event loop may use the other fields.
type leader struct {
	c      *Coordinator
	logger *slog.Logger
	// leaderTermCtx is cancelled when the term ends. Its cause is the error to return to calls.
	leaderTermCtx context.Context
	endLeaderTerm context.CancelCauseFunc
	idCodec       jobIDCodec
	jobOwners     sync.Map // maps each model.JobID to its ownership
	// bookmarkOwners caches the owners of the bookmarks that workers have accessed, by bookmark ID.
	bookmarkOwners sync.Map
	// jobSecrets maps a model.JobID to its redact.Secrets. It caches the secrets of the jobs that a web page has
	// shown.
	jobSecrets       sync.Map
	housekeeper      *storeHousekeeper
	leaderTermFence  model.Fence // this log and term, with no lease number
	logName          gossip.LogName
	termStartedAt    model.Time
	lastInheritedJob model.JobID // the last job that was submitted before this term
	healthyPeriod    atomic.Pointer[leaderHealthyPeriod]
	relayServer      relay.Server
	callRouter       *callRouter

	ledger           *ledger.Ledger
	now              model.Time // the ledger's time
	clockAdvancedAt  time.Time  // the clock reading when the field now was last advanced
	heardWorkers     int        // how many workers sent heartbeats as of workersCountedAt
	workersCountedAt model.Time
	lastGapAt        model.Time // when the leader last left a gap in the log
	wakeTimer        *time.Timer
	wakeAt           model.Time // when the timer fires

	dispatcher *dispatch.Dispatcher

	sessions map[model.WorkerID]*session
	// attachingSession is the session that is being attached. It is set while the ledger handles the Attach message.
	attachingSession       *session
	sessionsToFlush        []*session // the sessions with unsent orders
	workerInfos            workerTable
	machinesByHostName     machinesByHostName
	slotUsageHistory       slotUsageHistory
	workerCrashCount       int64                    // worker crashes in this term
	sessionRefusalLogLimit connlimit.LogLimiter     // limits log lines, since a refused worker keeps retrying
	gossipMembers          map[string]gossip.Member // shared with eventLoop
	// workersAwaitedForCalls has the previous leader's workers that have not attached. It is nil once calls await none.
	workersAwaitedForCalls map[model.WorkerID]bool

	jobs               map[model.JobID]*jobEntry
	waitingSubmissions map[model.JobID][]*submissionWait
	// Limits for streams that watch jobs, read results and upload files.
	watcherBudget, readerBudget, uploaderBudget *admission.Budget
}

// newLeader builds a ledger from the replica's state, and begins the given term with it.
func newLeader(loop *eventLoop, leading consensus.BecameLeader) *leader {
	config := &loop.c.config
	inherited := loop.standbyReplica.State
	logID := model.LogID(binary.BigEndian.Uint64(leading.LogName[:]))
	term := model.Term(leading.Term)

	l := &leader{
		c:                loop.c,
		logger:           loop.logger,
		leaderTermFence:  model.Fence{LogID: logID, Term: term},
		logName:          leading.LogName,
		lastInheritedJob: inherited.LastJobID,
		wakeTimer:        loop.wakeTimer,
		sessions:         make(map[model.WorkerID]*session),
		workerInfos:      workerTable{},
		gossipMembers:    loop.gossipMembers,
		jobs:             make(map[model.JobID]*jobEntry),

		waitingSubmissions: make(map[model.JobID][]*submissionWait),

		watcherBudget:  admission.NewBudget(int64(config.MaxJobWatchers), "too many calls watch or wait for jobs"),
		readerBudget:   admission.NewBudget(int64(config.MaxResultReaders), "too many calls read results"),
		uploaderBudget: admission.NewBudget(int64(config.MaxResultReaders), "too many calls upload files"),
	}
	for _, job := range inherited.Jobs {
		l.jobOwners.Store(job.ID, ownershipFromSettings(job.Settings))
	}
	l.leaderTermCtx, l.endLeaderTerm = context.WithCancelCause(context.Background())
	l.callRouter = newCallRouter(l.leaderTermCtx, config)
	l.awaitWorkersForCalls(inherited.KnownWorkers)
	l.housekeeper = newStoreHousekeeper(l)
	l.healthyPeriod.Store(newHealthyPeriod(l.leaderTermCtx))
	for _, job := range inherited.Jobs {
		if job.Settings.IsStream {
			l.housekeeper.sweepStreamQueues(job)
		}
	}

	// Count the durable facts before the new ledger, which modifies the inherited state, can add its own.
	durableFacts := inherited.FactCount
	ledgerConfig := config.ledgerConfig()
	ledgerConfig.JobIDSalt = rand.Uint32()
	l.ledger = ledger.New(ledgerConfig, inherited, logID, term, loop.c.wallTimeIgnoringForwardJumps())
	l.idCodec = newJobIDCodec(leading.LogName, l.ledger.State())
	l.idCodec.fixedPrefix = config.JobIDPrefix
	var durableLog dispatch.Log // must be a nil interface, and not a nil pointer, if there is no log
	if loop.durableLog != nil {
		durableLog = loop.durableLog
	}
	l.dispatcher = dispatch.New(l.ledger, durableFacts, durableLog, l)

	// Start the ledger's clock. The first tick also sets the timer.
	l.now = l.ledger.Now()
	l.clockAdvancedAt = activeclock.Now()
	l.advanceClock()
	l.termStartedAt = l.now
	l.applyEvent(ledger.Ticked{})

	l.housekeeper.sweepMissedDeletions()
	return l
}

// advanceClock advances the ledger's time by the time that has elapsed since the previous call. It runs once for each
// round of calls. A change of the wall clock doesn't affect the ledger's time, only the times shown to users.
func (l *leader) advanceClock() {
	now := activeclock.Now()
	l.now = l.now.Add(now.Sub(l.clockAdvancedAt))
	l.clockAdvancedAt = now

	wall := l.c.config.wallTime(time.Now())
	if !l.ledger.HasWallClockJumped(l.now, wall) {
		return
	}
	l.applyEvent(ledger.WallClockRead{WallTime: wall})
	// Don't warn in a local run, where suspending the process with Ctrl-Z also looks like a clock change.
	if !l.c.config.InProcessWorker {
		l.logger.Warn("the clock was set, or differs from the previous leader's: keep times and deadlines count only the time that has passed",
			"skew", l.ledger.State().ClockSkew.Round(time.Second))
	}
}

// wallTimeIgnoringForwardJumps returns the wall-clock time, but ignores any forward jump of the clock since the process
// started.
func (c *Coordinator) wallTimeIgnoringForwardJumps() model.Time {
	now := time.Now()
	return min(c.config.wallTime(now), c.startedAtWallTime.Add(now.Sub(c.startedAt)))
}

// applyEvent is the only way to pass an event to the ledger. It must not be called while an order is being carried out.
func (l *leader) applyEvent(e ledger.Event) *ledger.Response { return l.dispatcher.HandleEvent(e) }

// StepLedger passes an event from the dispatcher to the ledger, and sets the timer for the next tick.
func (l *leader) StepLedger(event ledger.Event) ledger.Decision {
	decision := l.ledger.Step(l.now, rand.Uint64(), event)

	// Reset the timer if the ledger wants a different time, or if the timer fired too early for the ledger. The latter
	// happens after Ctrl-Z, because the timer keeps running while the process is suspended.
	_, isTick := event.(ledger.Ticked)
	firedEarly := isTick && decision.WakeAt > l.now
	if firedEarly || decision.WakeAt != l.wakeAt {
		l.wakeAt = decision.WakeAt
		l.wakeTimer.Reset(max(0, decision.WakeAt.Sub(l.now)))
	}
	return decision
}

// IsJobFollowed reports whether a client's stream waits for changes to a job.
func (l *leader) IsJobFollowed(id model.JobID) bool {
	j := l.jobs[id]
	return j != nil && (len(j.subscribers) > 0 || len(j.watchers.streams) > 0)
}

// flushLogAndSessions ends a round of the event loop: it starts the log write and sends the workers' messages.
func (l *leader) flushLogAndSessions() {
	l.dispatcher.FlushDeferredOrders()
	l.flushSessions()
}
