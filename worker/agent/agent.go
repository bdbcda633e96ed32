// Package agent is a worker as it runs: the thin shell around the session machine. It
// moves messages between the machine and the coordinator, runs the attempts that the
// machine starts, and finds the way to the store. What starts when, and what may be
// reported, is decided by worker/session; how a batch is computed, by worker/attempt.
package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/worker/attempt"
	"github.com/millrace/millrace/worker/processor/command/box"
	"github.com/millrace/millrace/worker/processor/sql"
	"github.com/millrace/millrace/worker/processor/sql/derive"
	"github.com/millrace/millrace/worker/session"
	"github.com/millrace/millrace/worker/temp"
)

// inboxSize bounds what waits for the agent's goroutine. Its senders wait when it is
// full.
const inboxSize = 4096

// Agent is a worker. Everything but the channels and the configuration belongs to the
// goroutine of Run.
type Agent struct {
	config  Config
	log     *slog.Logger
	machine *session.Machine
	started time.Time // the machine's time counts from here

	inbox   chan func()     // what the agent's goroutine is to do
	over    chan struct{}   // closed when nobody reads the inbox any more
	ctx     context.Context // ends with Run
	wake    *time.Timer
	workers sync.WaitGroup // all that is waited for at the end
	leave   bool
	fault   error // why the worker gave up; nil when it just left

	temp   *temp.Folder
	access *access // nil where the store was given
	store  store.Store
	runner *attempt.Runner
	engine *sql.Engine
	// derived are queries that were planned lately.
	derived derive.Memo
	box     *box.Box // where programs run; nil for those of its own user

	link     *link                     // nil before the first
	lost     lost                      // the session before
	contexts map[string]*pb.JobContext // by digest
	running  map[session.Fence]*running
	slots    chan *running // to the goroutines that run attempts
	ending   []*ended      // jobs that are over

	totals   totals
	busy     atomic.Int64 // slots that run an attempt
	trouble  trouble
	private  privateStore
	verified sync.Map // the *source.Scope of each verified context, by digest
}

// running is an attempt under way.
type running struct {
	lease  *pb.Lease
	job    *pb.JobContext
	live   attempt.Live
	ctx    context.Context
	cancel context.CancelCauseFunc
	after  []*ended // that it waits for
}

// New makes a worker. Its folder for temporary files is made, and what crashed workers
// left beside it is removed; nothing runs yet.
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
	a := &Agent{
		config: config, log: config.Logger.With("worker", config.Name),
		machine: session.New(session.Config{
			Slots: config.Slots, Session: session.Number(config.Incarnation), Drain: config.DrainWithin,
		}),
		started: time.Now(), inbox: make(chan func(), inboxSize), over: make(chan struct{}),
		temp: folder, store: config.Store, contexts: map[string]*pb.JobContext{},
		running: map[session.Fence]*running{}, slots: make(chan *running, config.Slots),
		totals: newTotals(),
	}
	if a.store == nil {
		a.access = newAccess(folder.Path())
		a.store = a.access
	}
	if err := a.confine(); err != nil {
		return nil, errors.Join(err, folder.Close())
	}
	a.equip()
	return a, nil
}

// Drain asks the worker to leave: running batches may finish within the time given (the
// default when 0), waiting ones go back.
func (a *Agent) Drain(within time.Duration) {
	a.log.Info("worker drains")
	a.knock(func() { a.step(session.DrainAsked{Within: within}) })
}

// Follow tells the worker that a coordinator leads in a term. It leaves one of an earlier
// term, which may be too still to say that it was deposed.
func (a *Agent) Follow(term uint64) {
	a.knock(func() { a.step(session.Led{Term: term}) })
}

// Run takes part until the worker has drained, until the coordinator has refused it for
// good, or until ctx ends, which stops everything at once; the error of either it then
// returns. It returns when all that it started has ended, and its temporary files are
// gone.
func (a *Agent) Run(parent context.Context) error {
	ctx, cancel := context.WithCancel(parent)
	a.ctx = ctx
	defer close(a.over)
	defer context.AfterFunc(ctx, func() { a.knock(func() { a.leave = true }) })()
	a.wake = time.AfterFunc(0, func() { a.knock(func() { a.step(session.Ticked{}) }) })
	defer a.wake.Stop()
	for range a.config.Slots {
		go a.runSlot()
	}
	for !a.leave && ctx.Err() == nil {
		(<-a.inbox)()
		for range len(a.inbox) {
			(<-a.inbox)()
		}
		a.link.flush()
	}
	cancel()
	return errors.Join(parent.Err(), a.fault, a.close())
}

// close stops what runs, and waits for it.
func (a *Agent) close() error {
	for _, r := range a.running {
		r.cancel(attempt.ErrDrained)
	}
	a.runner.Logs.Close() // as long as there is a way to the store
	a.disconnect()
	close(a.slots)
	done := make(chan struct{})
	go func() { a.workers.Wait(); close(done) }()
	for {
		select {
		case <-a.inbox: // attempts still tell how they ended
		case <-done:
			a.endRest()
			return errors.Join(a.runner.Close(), a.engine.Close(), a.access.Close(), a.temp.Close())
		}
	}
}

// post has the agent's goroutine do something. It is for those that the agent waits for
// when it ends.
func (a *Agent) post(do func()) { a.inbox <- do }

// knock is post for those that it does not wait for.
func (a *Agent) knock(do func()) {
	select {
	case a.inbox <- do:
	case <-a.over:
	}
}

// step has the machine take an event, and does what it wants.
func (a *Agent) step(e session.Event) {
	now := session.Time(time.Since(a.started))
	for _, effect := range a.machine.Step(now, rand.Uint64(), e) {
		a.do(effect)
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
		a.leave = true
	case session.GiveUp:
		a.leave, a.fault = true, a.lost.why
	case session.WakeAt:
		a.wake.Reset(max(0, e.At.Sub(session.Time(time.Since(a.started)))))
	default:
		panic(fmt.Sprintf("agent: unknown effect %T", e))
	}
}
