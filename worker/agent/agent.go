// Package agent is the shell around a worker's session machine. It moves messages between the
// machine and the coordinator, runs attempts, and connects to the store. Package session decides
// when a lease starts and is reported, and package attempt how a batch is computed.
//
// This package is not part of the public API, and makes no compatibility promise.
package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/cluster/shuffle"
	"github.com/millrace/millrace/internal/engine/access/temp"
	_ "github.com/millrace/millrace/internal/engine/connectors/files" // the other connectors are drivers
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/worker/attempt"
	"github.com/millrace/millrace/worker/session"
)

// The agent has no goroutine of its own for the session machine. Instead, every goroutine that has an event for the
// machine calls runLocked, and then executes the machine's orders itself. A lease takes this path:
//
//  1. The connection's reader receives the grant, and steps the machine (handleResponse).
//  2. When a slot is free, the machine orders the lease to start, and a slot's goroutine runs it (runAttempt).
//  3. That goroutine reports the outcome to the machine, which orders a message for the connection's writer
//     (queueMessage).

// Agent is a worker. Its state changes only inside functions that are passed to runLocked.
type Agent struct {
	config         Config
	logger         *slog.Logger
	sessionMachine *session.Machine // nil before Run
	startedAt      time.Time        // time 0 of the session machine

	mu                    sync.Mutex         // held by runLocked
	funcsDeferredUntilRun []func()           // the functions that runLocked has deferred until Run
	ctx                   context.Context    // is cancelled when Run ends; nil before Run
	cancelRun             context.CancelFunc // ends ctx
	wakeTimer             *time.Timer        // carries out session.ScheduleWake
	goroutines            sync.WaitGroup     // the goroutines that shutDown waits for
	exitErr               error              // why the worker gave up; nil if it left after a drain

	drainCtx     context.Context // ends when a drain begins
	markDraining context.CancelFunc
	// localDrainCtx ends when Drain is called. Unlike drainCtx, it doesn't end when the coordinator orders a drain.
	localDrainCtx  context.Context
	markLocalDrain context.CancelFunc
	// interrupted is Config.Interrupted or its default; nil before Run.
	interrupted <-chan struct{}

	tempFolder     *temp.Folder
	storeRouter    *storeRouter       // nil if Config.StoreURL is set
	dataConn       *remote.LeaderConn // carries objects and streams' records to and from the leader
	store          store.Store
	shuffleServer  *shuffle.Server
	runner         *attempt.Runner
	sqlEngine      *sql.Engine
	queryPlanCache sqlsplit.Cache    // recently planned queries
	sandbox        *sandbox.Isolator // the sandbox for programs; nil if they run as the worker's user

	processPool      *processPool
	pythonEnvsByName map[string]python.Environment
	pythonFunctions  map[string]*python.DeployedFunction
	asyncDetector    python.AsyncDetector

	// callables are the functions that serve calls, by name. The map doesn't change once Run has begun.
	callables map[string]processor.Callable
	calls     callService

	sessionConn            *sessionConn         // nil before the first connection
	lastCoordinatorLogName []byte               // the log's name in the last attached session; nil before the first
	lastDisconnect         disconnectInfo       // why the last session ended
	jobsByNumber           map[uint64]*jobState // the jobs that the coordinator has sent
	attemptsByFence        map[session.Fence]*activeAttempt
	slotQueue              chan *activeAttempt // passes attempts to the goroutines that run them
	pendingCleanups        []*jobCleanup       // the unfinished cleanups of jobs that have ended or stopped

	resourceUsage     resourceUsage
	busySlotCount     atomic.Int64 // the number of slots that are running an attempt
	failureLog        failureLog
	storePrivacyCheck storePrivacyCheck
	// verifiedContextsByJob maps each job number to a list of verifiedJobContext, with the latest first.
	verifiedContextsByJob sync.Map
}

type activeAttempt struct {
	lease           *workpb.Lease
	job             *workpb.JobContext
	progress        attempt.ProgressTracker
	ctx             context.Context
	cancel          context.CancelCauseFunc
	cleanupsToAwait []*jobCleanup // cleanups that the attempt waits for

	// leaseTimeoutCtx is ctx with the lease's timeout added. It is set only while the runner runs the attempt.
	leaseTimeoutCtx    atomic.Pointer[context.Context]
	stuckAfterCancelAt time.Time // once the attempt is cancelled, its deadline for returning; see pollForStuckAttempt

	// streamExecutorConns is used if the attempt runs a stream's driver. It passes the driver the connections from
	// executors on this worker. prepareLocalStreamDriver creates the channel.
	streamExecutorConns chan io.ReadWriteCloser
}

// New makes a worker and its temporary folder, and removes the folders of crashed workers. Nothing runs yet,
// except for the processes of its Python functions. It gives up loading these when ctx ends.
func New(ctx context.Context, config Config) (*Agent, error) {
	config = config.withDefaults()
	err := config.Validate()
	if config.Dial == nil {
		err = errors.Join(err, errors.New("a worker needs a connection to its coordinator"))
	}
	if err != nil {
		return nil, err
	}

	folder, err := temp.Open(config.TempDir)
	if err != nil {
		return nil, err
	}
	if config.AttachPolicy == nil {
		config.AttachPolicy = attachToAnyPolicy{}
	}
	a := &Agent{
		config:          config,
		logger:          config.Logger.With("worker", config.Name),
		tempFolder:      folder,
		store:           config.Store,
		callables:       config.Functions.Callables(config.Slots, folder.Path()),
		jobsByNumber:    map[uint64]*jobState{},
		attemptsByFence: map[session.Fence]*activeAttempt{},
		slotQueue:       make(chan *activeAttempt, config.Slots),
	}
	a.drainCtx, a.markDraining = context.WithCancel(context.Background())
	a.localDrainCtx, a.markLocalDrain = context.WithCancel(context.Background())

	a.dataConn = a.newDataConn()
	if a.store == nil {
		a.storeRouter = a.newStoreRouter()
		a.store = a.storeRouter
	}
	if err := a.openSandbox(); err != nil {
		return nil, errors.Join(err, folder.Close())
	}
	if err := a.deployPythonFunctions(ctx); err != nil {
		return nil, errors.Join(err, folder.Close())
	}
	a.shuffleServer = a.newShuffleServer()
	a.initRunner()
	a.runner.AwaitRatePermit = a.awaitRatePermit
	return a, nil
}

// Drain asks the worker to leave, in response to a signal. Waiting batches go back to the coordinator. Running
// batches may continue for the given time; 0 means the default. If a running batch's program fails meanwhile, that
// batch goes back too.
func (a *Agent) Drain(gracePeriod time.Duration) {
	a.logger.Info("worker drains")
	a.runLocked(func() { a.stepSession(session.DrainRequested{GracePeriod: gracePeriod}) })
	a.markLocalDrain()
}

// BusySlots returns how many slots are running an attempt.
func (a *Agent) BusySlots() int64 { return a.busySlotCount.Load() }

// TempBytes returns the size of the worker's temporary files.
func (a *Agent) TempBytes() int64 { return a.tempFolder.UsedBytes() }

// Run works until the worker has drained, the coordinator has refused it permanently, or ctx ends. It returns when
// everything it started has ended and its temporary files are gone.
func (a *Agent) Run(parent context.Context) error {
	if a.config.Supervisor != nil {
		stop := make(chan struct{})
		var watcher sync.WaitGroup
		watcher.Go(func() { a.watchForStuckAttempts(stop) })
		defer watcher.Wait()
		// Stop the watcher only after shutDown, which may wait for a stuck attempt.
		defer close(stop)
	}

	for range a.config.Slots {
		go a.runSlotLoop()
	}

	a.mu.Lock()
	a.startedAt = activeclock.Now()
	sessionConfig := a.config.sessionConfig(a.startedAt)
	sessionConfig.ServesCalls = len(a.callables) > 0
	a.sessionMachine = session.New(sessionConfig)
	a.interrupted = cmp.Or(a.config.Interrupted, parent.Done())
	a.ctx, a.cancelRun = context.WithCancel(parent)
	a.wakeTimer = time.AfterFunc(0, func() { a.runLocked(a.tickSession) })
	defer a.wakeTimer.Stop()
	a.startServingCalls()
	a.goroutines.Go(a.migrateOutputsBeforeExit)
	a.goroutines.Go(func() { a.sandbox.RunEtcRefreshLoop(a.ctx) })
	for _, fn := range a.funcsDeferredUntilRun {
		fn()
	}
	a.mu.Unlock()

	<-a.ctx.Done()
	a.mu.Lock() // taking the lock waits for a call of runLocked that is still running
	exitErr := a.exitErr
	a.mu.Unlock()
	return errors.Join(parent.Err(), exitErr, a.shutDown())
}

// shutDown waits for the running attempts, and shuts the agent down. The attempts are already cancelled, because
// a.ctx has ended.
func (a *Agent) shutDown() error {
	// Close the logs first, while the store is still connected.
	a.runner.JobLogs.Close()
	a.closeSessionConn()
	close(a.slotQueue)
	// End the processes of all jobs now, so that the waits below overlap.
	a.processPool.EndIdleProcesses()
	for _, f := range a.pythonFunctions {
		a.goroutines.Go(f.Close)
	}
	a.goroutines.Wait()

	a.cleanUpAtExit()
	a.shuffleServer.Close()
	err := a.runner.Close()
	a.processPool.Close()
	a.dataConn.Close()
	return errors.Join(err, a.sqlEngine.Close(), a.storeRouter.Close(), a.tempFolder.Close())
}

// runLocked calls fn under the agent's mutex, and then sends the messages that fn has queued. Before Run, it saves fn
// for later, and after Run has ended, it drops fn. The function runs on the caller's goroutine, so that a slot can
// start its next lease without waking another goroutine.
func (a *Agent) runLocked(fn func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ctx == nil {
		a.funcsDeferredUntilRun = append(a.funcsDeferredUntilRun, fn)
	} else if a.ctx.Err() == nil {
		fn()
		a.sessionConn.flush()
	}
}

// stepSession passes an event to the session machine, and executes the resulting orders. The caller holds the mutex.
func (a *Agent) stepSession(event session.Event) {
	if a.calls.takeActivity() {
		a.sessionMachine.Step(a.sessionTime(), 0, session.CallsServed{})
	}
	for _, order := range a.sessionMachine.Step(a.sessionTime(), rand.Uint64(), event) {
		a.executeOrder(order)
	}

	if !a.sessionMachine.IsAttached() {
		a.dataConn.EndSession()
	}
	if a.sessionMachine.IsDraining() {
		a.markDraining()
	}
	a.calls.followSession(a.ctx, a.sessionMachine)
}

// sessionTime returns the current time on the session machine's clock.
func (a *Agent) sessionTime() session.Time { return session.Time(activeclock.Since(a.startedAt)) }

func (a *Agent) executeOrder(order session.Order) {
	switch order := order.(type) {
	case session.OpenConnection:
		a.openSessionConn(order.Session)
	case session.SendRequest:
		a.queueMessage(order.Request)
	case session.SendHeartbeat:
		a.queueHeartbeat(order)
	case session.StartLease:
		a.startAttempt(order.Lease)
	case session.HurryLease:
		a.hurryAttempt(order)
	case session.KillLease:
		a.cancelAttempt(order)
	case session.DiscardOutput:
		a.discardRefusedOutputs(order.Outcome)
	case session.ExitAfterDrain:
		a.recordExitReason(order.Reason)
		a.cancelRun()
	case session.ExitAfterAttachRefused:
		a.exitErr = a.lastDisconnect.err
		a.cancelRun()
	case session.ScheduleWake:
		a.wakeTimer.Reset(max(0, order.At.Sub(a.sessionTime())))
	default:
		panic(fmt.Sprintf("agent: unknown order %T", order))
	}
}

// ErrNoCoordinator means that no coordinator has accepted the worker within Config.IdleTimeout of its start. Run's
// error wraps it.
var ErrNoCoordinator = errors.New("no coordinator accepted the worker")

// recordExitReason logs why the worker leaves. If the worker has never attached to a coordinator, it sets the error
// for Run to return instead.
func (a *Agent) recordExitReason(reason session.ExitReason) {
	switch reason {
	case session.ExitRequested: // the request needs no explanation
	case session.ExitNeverAttached:
		a.exitErr = fmt.Errorf("%w within %v (%s)", ErrNoCoordinator, a.config.IdleTimeout, a.lastDisconnect.lastErrorMessage())
	default:
		a.logger.Info("worker leaves: "+string(reason), "unacknowledged", a.sessionMachine.UnackedOutcomeCount())
	}
}
