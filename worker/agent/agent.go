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

	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/cluster/shuffle"
	_ "github.com/millrace/millrace/internal/engine/connectors" // register the connectors
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
	"github.com/millrace/millrace/internal/engine/processors/python"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/temp"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/worker/attempt"
	"github.com/millrace/millrace/worker/session"
)

// Agent is a worker. Its state changes only inside functions that are passed to the method post.
type Agent struct {
	config  Config
	log     *slog.Logger
	machine *session.Machine // nil before Run
	started time.Time        // time 0 of the session machine

	mu      sync.Mutex         // held by post
	early   []func()           // the functions that were posted before Run
	ctx     context.Context    // is cancelled when Run ends; nil before Run
	leave   context.CancelFunc // ends ctx
	wake    *time.Timer
	workers sync.WaitGroup // the goroutines that close waits for
	fault   error          // why the worker gave up; nil if it left after a drain

	draining     context.Context // ends when a drain begins
	noteDraining context.CancelFunc
	// signalled ends when Drain is called. Unlike draining, it doesn't end when the coordinator orders a drain.
	signalled  context.Context
	noteSignal context.CancelFunc
	// interrupted is Config.Interrupted or its default; nil before Run.
	interrupted <-chan struct{}

	temp          *temp.Folder
	access        *access // nil if Config.StoreURL is set
	store         store.Store
	shuffleServer *shuffle.Server
	runner        *attempt.Runner
	engine        *sql.Engine
	derived       derive.Memo // recently planned queries
	box           *box.Box    // the sandbox for programs; nil if they run as the worker's user

	processes *processPool
	pythons   map[string]python.Environment // by name

	link     *link                // nil before the first connection
	logName  []byte               // the log of the last attached session; nil before the first
	lost     lost                 // why the last session ended
	known    map[uint64]*knownJob // the jobs that the coordinator has sent, by job number
	running  map[session.Fence]*running
	slots    chan *running // passes attempts to the goroutines that run them
	cleanups []*cleanup    // the unfinished cleanups of jobs that have ended or stopped

	usage    usage
	busy     atomic.Int64 // the number of slots that are running an attempt
	failures failureLog
	private  privateStore
	// verified maps each job number to a list of verifiedContext, with the latest first.
	verified sync.Map
}

// running is an attempt in progress.
type running struct {
	lease  *workpb.Lease
	job    *workpb.JobContext
	live   attempt.Live
	ctx    context.Context
	cancel context.CancelCauseFunc
	after  []*cleanup // cleanups that the attempt waits for

	// watched is ctx with the lease's timeout added. It is set only while the runner runs the attempt.
	watched atomic.Pointer[context.Context]
	stopBy  time.Time // once the attempt is cancelled, its deadline for returning; see findStuck

	// executors is used if the attempt runs a stream's driver. It passes the driver the connections from executors
	// on this worker. driverOf creates the channel.
	executors chan io.ReadWriteCloser
}

// New makes a worker and its temporary folder, and removes the folders of crashed workers. Nothing
// runs yet.
func New(config Config) (*Agent, error) {
	config = config.withDefaults()
	err := config.Check()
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
	if config.Cluster == nil {
		config.Cluster = anyCluster{}
	}
	a := &Agent{
		config: config, log: config.Logger.With("worker", config.Name),
		temp: folder, store: config.Store, known: map[uint64]*knownJob{},
		running: map[session.Fence]*running{}, slots: make(chan *running, config.Slots),
	}
	a.draining, a.noteDraining = context.WithCancel(context.Background())
	a.signalled, a.noteSignal = context.WithCancel(context.Background())
	if a.store == nil {
		a.access = a.newAccess()
		a.store = a.access
	}
	if err := a.openSandbox(); err != nil {
		return nil, errors.Join(err, folder.Close())
	}
	a.shuffleServer = a.newShuffleServer()
	a.makeRunner()
	a.runner.Permit = a.permit
	return a, nil
}

// Drain asks the worker to leave, in response to a signal. Waiting batches go back to the coordinator. Running
// batches may continue for the given time; 0 means the default. If a running batch's program fails meanwhile, that
// batch goes back too.
func (a *Agent) Drain(within time.Duration) {
	a.log.Info("worker drains")
	a.post(func() { a.step(session.DrainAsked{Within: within}) })
	a.noteSignal()
}

// BusySlots returns how many slots are running an attempt.
func (a *Agent) BusySlots() int64 { return a.busy.Load() }

// TempBytes returns the size of the worker's temporary files.
func (a *Agent) TempBytes() int64 { return a.temp.Bytes() }

// Run works until the worker has drained, the coordinator has refused it permanently, or ctx ends. It returns when
// everything it started has ended and its temporary files are gone.
func (a *Agent) Run(parent context.Context) error {
	if a.config.Supervisor != nil {
		stop := make(chan struct{})
		var watcher sync.WaitGroup
		watcher.Go(func() { a.watchAttempts(stop) })
		defer watcher.Wait()
		// Stop the watcher only after a.close, which may wait for a stuck attempt.
		defer close(stop)
	}
	for range a.config.Slots {
		go a.runSlot()
	}
	a.mu.Lock()
	a.started = awake.Now()
	a.machine = session.New(a.config.session(a.started))
	a.interrupted = cmp.Or(a.config.Interrupted, parent.Done())
	a.ctx, a.leave = context.WithCancel(parent)
	a.wake = time.AfterFunc(0, func() { a.post(a.tick) })
	defer a.wake.Stop()
	a.workers.Go(a.migrateAtDrain)
	a.workers.Go(func() { a.box.RefreshEtc(a.ctx) })
	for _, do := range a.early {
		do()
	}
	a.mu.Unlock()
	<-a.ctx.Done()
	a.mu.Lock() // taking the lock waits for a post that is still running
	fault := a.fault
	a.mu.Unlock()
	return errors.Join(parent.Err(), fault, a.close())
}

// close waits for the running attempts, and shuts the agent down. The attempts are already cancelled, because
// a.ctx has ended.
func (a *Agent) close() error {
	// Close the logs first, while the store is still connected.
	a.runner.Logs.Close()
	a.disconnect()
	close(a.slots)
	// End the processes of all jobs now, so that the waits below overlap.
	a.processes.EndIdle()
	a.workers.Wait()
	a.cleanUpAtExit()
	a.shuffleServer.Close()
	err := a.runner.Close()
	a.processes.Close()
	return errors.Join(err, a.engine.Close(), a.access.Close(), a.temp.Close())
}

// post calls the function do under the agent's mutex, and then sends the messages that the function has queued.
// Before Run, post saves the function for later. After the agent has closed, post drops it. The function runs on
// the caller's goroutine, so that a slot can start its next lease without waking another goroutine.
func (a *Agent) post(do func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ctx == nil {
		a.early = append(a.early, do)
	} else if a.ctx.Err() == nil {
		do()
		a.link.flush()
	}
}

// step passes an event to the session machine, and carries out the effects that the machine returns.
func (a *Agent) step(e session.Event) {
	now := session.Time(awake.Since(a.started))
	for _, effect := range a.machine.Step(now, rand.Uint64(), e) {
		a.do(effect)
	}
	if a.access != nil && !a.machine.Attached() {
		a.access.data.Detach()
	}
	if a.machine.Draining() {
		a.noteDraining()
	}
}

func (a *Agent) do(effect session.Effect) {
	switch e := effect.(type) {
	case session.Connect:
		a.connect(e.Session)
	case session.Send:
		a.send(e.Message)
	case session.SendHeartbeat:
		a.heartbeat(e)
	case session.Start:
		a.start(e.Lease)
	case session.Kill:
		a.kill(e)
	case session.Discard:
		a.discard(e.Outcome)
	case session.Leave:
		a.explainLeaving(e.Why)
		a.leave()
	case session.GiveUp:
		a.fault = a.lost.err
		a.leave()
	case session.WakeAt:
		a.wake.Reset(max(0, e.At.Sub(session.Time(awake.Since(a.started)))))
	default:
		panic(fmt.Sprintf("agent: unknown effect %T", e))
	}
}

// ErrNoCoordinator means that no coordinator has accepted the worker within Config.IdleExit of its start. Run's
// error wraps it.
var ErrNoCoordinator = errors.New("no coordinator accepted the worker")

// explainLeaving logs why the worker leaves. If the worker has never attached to a coordinator, it sets the error
// for Run to return instead.
func (a *Agent) explainLeaving(why session.Reason) {
	switch why {
	case session.Asked:
	case session.NeverAttached:
		last := "no answer"
		if a.lost.err != nil {
			last = a.lost.err.Message
		}
		a.fault = fmt.Errorf("%w within %v (%s)", ErrNoCoordinator, a.config.IdleExit, last)
	default:
		a.log.Info("worker leaves: "+string(why), "unacknowledged", a.machine.Unacknowledged())
	}
}
