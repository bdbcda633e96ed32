package coordinator

import (
	"context"
	"slices"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/internal/calls"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file connects the router of calls to the clock, and keeps it informed about workers. The event loop takes the
// router's lock for that, but nothing that holds the lock ever waits for the event loop.

const (
	// maxItemsInCalls limits the items of all calls in progress. One user gets at most half of it.
	maxItemsInCalls = 200_000
	// callActivityPeriod is how long after its last bundle a worker doesn't count as idle.
	callActivityPeriod = time.Minute
)

// callRouter runs a calls.Router for one term. It is safe for concurrent use.
type callRouter struct {
	termCtx   context.Context
	startedAt time.Time

	mu     sync.Mutex
	router *calls.Router
	timer  *time.Timer
	wakeAt model.Time // when the timer fires
}

func newCallRouter(termCtx context.Context, config *Config) *callRouter {
	slotQuota := func(user string) int {
		if quota, hasOwnQuota := config.SlotQuotasByUser[user]; hasOwnQuota {
			return quota
		}
		return config.DefaultSlotQuota
	}
	router := calls.New(calls.Config{MaxItems: maxItemsInCalls, MaxBytes: config.MaxMemoryBytes / memoryBudgetCount, SlotQuota: slotQuota})
	return &callRouter{termCtx: termCtx, startedAt: time.Now(), router: router, wakeAt: model.Never}
}

// step calls f under the lock, and then sets the timer for the router's next tick.
func (c *callRouter) step(f func(router *calls.Router, now model.Time)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := model.Time(time.Since(c.startedAt))
	f(c.router, now)

	if wakeAt := c.router.WakeAt(); wakeAt < c.wakeAt && c.termCtx.Err() == nil {
		if c.timer != nil {
			c.timer.Stop()
		}
		c.wakeAt = wakeAt
		c.timer = time.AfterFunc(wakeAt.Sub(now), c.tick)
	}
}

func (c *callRouter) tick() {
	c.step(func(router *calls.Router, now model.Time) {
		c.wakeAt = model.Never
		router.Tick(now)
	})
}

// awaitWorkersForCalls lets calls wait for the workers that are about to attach: those of the previous leader, or the
// worker in this process.
func (l *leader) awaitWorkersForCalls(known []model.WorkerID) {
	l.workersAwaitedForCalls = map[model.WorkerID]bool{}
	if !l.c.config.InProcessWorker {
		for _, id := range known {
			l.workersAwaitedForCalls[id] = true
		}
		if len(known) == 0 {
			l.workersAwaitedForCalls = nil
			return
		}
	}
	l.callRouter.step(func(router *calls.Router, now model.Time) { router.AwaitWorkers(now, true) })
}

// announcedFunctions returns the functions in an Attach message whose names a call can have.
func announcedFunctions(a *workpb.Attach) []string {
	isInvalid := func(name string) bool { return name == "" || len(name) > maxFunctionNameBytes }
	return slices.DeleteFunc(protocol.FunctionNames(a.GetProcessors()), isInvalid)
}

// attachToCallRouter reports a session that the ledger has accepted.
func (l *leader) attachToCallRouter(s *session, labels map[string]string) {
	delete(l.workersAwaitedForCalls, s.worker)
	wasLastAwaited := l.workersAwaitedForCalls != nil && len(l.workersAwaitedForCalls) == 0
	if wasLastAwaited {
		l.workersAwaitedForCalls = nil
	}

	l.callRouter.step(func(router *calls.Router, now model.Time) {
		router.AttachWorker(now, calls.WorkerSession{
			Name: string(s.worker), CertificateName: s.leaseSigner.certificateName, Labels: labels, Functions: s.functions,
		})
		if wasLastAwaited {
			router.AwaitWorkers(now, false)
		}
	})
	l.reportStateToCallRouter(s)
}

// reportStateToCallRouter reports whether a session's worker should receive bundles. The session may be nil.
//
// The ledger suspects a silent worker only if gossip agrees or a lease expires, and a draining worker never. Bundles have
// no leases, so a worker that has been silent for the duration of a lease counts as suspected here in any case.
func (l *leader) reportStateToCallRouter(s *session) {
	if s == nil || len(s.functions) == 0 {
		return
	}
	now := l.now.Add(activeclock.Since(l.clockAdvancedAt))
	view, isKnown := l.ledger.WorkerView(s.worker, now)
	if !isKnown {
		return
	}

	state := calls.Withheld
	switch {
	case view.State == pb.WorkerState_WORKER_STATE_SUSPECTED, now.Sub(view.LastMessageAt) >= l.c.config.LeaseDuration:
		state = calls.Suspected
	case view.IsReady():
		state = calls.Ready
	}
	l.callRouter.step(func(router *calls.Router, now model.Time) { router.SetWorkerState(now, string(s.worker), state) })
}

// isServingCalls reports whether a worker is busy in a way that the ledger can't see.
func (l *leader) isServingCalls(worker string) (isServing bool) {
	l.callRouter.step(func(router *calls.Router, now model.Time) {
		isServing = router.HasServedSince(worker, now.Add(-callActivityPeriod))
	})
	return isServing
}

// reportStatesToCallRouter runs periodically, because the ledger doesn't announce that a worker has fallen silent or
// has resumed.
func (l *leader) reportStatesToCallRouter() {
	for _, s := range l.sessions {
		l.reportStateToCallRouter(s)
	}
}
