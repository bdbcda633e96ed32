package python

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/engine/processor"
)

// Each request to a deployed function needs a turn in one of its processes. A process of a plain function grants one
// turn at a time. A process of an async function grants any number, unless one of them is exclusive.
//
// Calls and jobs wait in separate queues, which are served alternately. A bundle therefore waits for one request of a
// job, no matter how many slots the job has, and a job advances however many calls arrive.
//
// A turn ends when the process has responded or ended, even if its requester has left before.

// turnQueue identifies one of the two queues.
type turnQueue int

const (
	callQueue turnQueue = iota
	jobQueue
)

// turnScheduler grants the turns of one function. It is safe for concurrent use.
type turnScheduler struct {
	mu         sync.Mutex
	replicas   []replica
	waiting    [2][]*turn // by turnQueue, the oldest first
	lastServed turnQueue
}

// replica is the place of one process. While the process is being replaced, load is nil.
type replica struct {
	load *processLoad
	// unavailableErr is set if requests should not wait for the replacement.
	unavailableErr error
}

// processLoad counts the turns of a process.
type processLoad struct {
	*process
	openTurns        int
	hasExclusiveTurn bool
	requests         []*turn // the turns whose requests are open, the oldest first
}

// turn is the right to send one request to a process.
type turn struct {
	function    *DeployedFunction
	isExclusive bool

	decided chan struct{} // closed when load or err is set; nil if the turn didn't have to wait
	load    *processLoad
	err     error

	timeoutTimer *time.Timer // set once the request is the oldest in its process; guarded by turnScheduler.mu
	hasTimedOut  atomic.Bool
}

// awaitTurn waits for a turn, which the caller must pass to either openRequest or end. If isIsolated is set, nothing
// else runs in the process during the turn. It fails if ctx ends, if no process can be loaded, or with errStillLoading.
func (f *DeployedFunction) awaitTurn(ctx context.Context, queue turnQueue, isIsolated bool) (*turn, error) {
	s := &f.turns
	t := &turn{function: f, isExclusive: isIsolated || !f.signature.isAsync}
	s.mu.Lock()
	s.waiting[queue] = append(s.waiting[queue], t)
	s.grantTurns()
	if t.load != nil || t.err != nil {
		s.mu.Unlock()
		return t, t.err
	}
	t.decided = make(chan struct{})
	s.mu.Unlock()

	// An isolated item stays, because it may be the one that crashes, and would unload the other workers too.
	var reloadChecks <-chan time.Time
	if queue == callQueue && !isIsolated {
		reloadChecks = time.Tick(f.host.MaxReloadWait)
	}
	var err error
	for err == nil {
		select {
		case <-t.decided:
			return t, t.err
		case <-ctx.Done():
			err = context.Cause(ctx)
		case <-reloadChecks:
			if !s.hasLoadedProcess() {
				err = errStillLoading
			}
		}
	}

	s.mu.Lock()
	s.waiting[queue] = slices.DeleteFunc(s.waiting[queue], func(other *turn) bool { return other == t })
	s.mu.Unlock()
	t.end()
	return nil, err
}

var errStillLoading = errors.New("it is being loaded again")

func (s *turnScheduler) hasLoadedProcess() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.replicas, func(r replica) bool { return r.load != nil })
}

// setReplica installs a loaded process, or records that there is none.
func (s *turnScheduler) setReplica(index int, p *process, unavailableErr error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.replicas[index] = replica{unavailableErr: unavailableErr}
	if p != nil {
		s.replicas[index].load = &processLoad{process: p}
	}
	s.grantTurns()
}

// grantTurns decides waiting turns until one has to keep waiting. No turn overtakes that one, because an exclusive turn
// would otherwise never find an idle process. The caller holds mu.
func (s *turnScheduler) grantTurns() {
	for {
		queue := 1 - s.lastServed
		if len(s.waiting[queue]) == 0 {
			queue = s.lastServed
		}
		if len(s.waiting[queue]) == 0 {
			return
		}

		t := s.waiting[queue][0]
		t.load = s.findProcess(t.isExclusive)
		switch {
		case t.load != nil:
			t.load.openTurns++
			t.load.hasExclusiveTurn = t.isExclusive
		case slices.ContainsFunc(s.replicas, func(r replica) bool { return r.unavailableErr == nil }):
			return
		default:
			t.err = s.replicas[0].unavailableErr
		}

		s.waiting[queue] = slices.Delete(s.waiting[queue], 0, 1)
		s.lastServed = queue
		if t.decided != nil {
			close(t.decided)
		}
	}
}

// findProcess returns the least busy process that can grant a turn now, or nil.
func (s *turnScheduler) findProcess(isExclusive bool) (best *processLoad) {
	for _, r := range s.replicas {
		switch p := r.load; {
		case p == nil, p.isRetired.Load(), p.hasExclusiveTurn:
		case p.openTurns == 0:
			return p
		case !isExclusive && (best == nil || p.openTurns < best.openTurns):
			best = p
		}
	}
	return best
}

// end passes the process on to the next turn.
func (t *turn) end() {
	s := &t.function.turns
	s.mu.Lock()
	defer s.mu.Unlock()
	if t.timeoutTimer != nil {
		t.timeoutTimer.Stop()
	}

	if p := t.load; p != nil {
		p.openTurns--
		p.hasExclusiveTurn = false
		if i := slices.Index(p.requests, t); i >= 0 {
			p.requests = slices.Delete(p.requests, i, i+1)
		}
		p.timeOldestRequest()
	}
	s.grantTurns()
}

// openRequest registers the turn's request, which the caller must then write. The turn ends with that request. If the
// request exceeds the function's timeout, the process is killed.
func (t *turn) openRequest(attempt *processor.Attempt) *callResponse {
	s := &t.function.turns
	s.mu.Lock()
	t.load.requests = append(t.load.requests, t)
	t.load.timeOldestRequest()
	s.mu.Unlock()
	return t.load.registerRequest(attempt, t.end)
}

// timeOldestRequest starts the timeout of the oldest open request, unless it is running already. Later requests are not
// timed yet, because an async function that blocks its event loop makes them wait for all earlier ones. The caller holds
// turnScheduler.mu.
func (p *processLoad) timeOldestRequest() {
	if len(p.requests) == 0 || p.requests[0].timeoutTimer != nil {
		return
	}

	t := p.requests[0]
	limit := t.function.Timeout + requestCallWindow // each call of a request starts within the window
	if t.function.signature.isAsync {
		limit += timeoutGracePeriod // Python cancels the call itself, unless its event loop is blocked
	}
	t.timeoutTimer = time.AfterFunc(limit, func() {
		t.hasTimedOut.Store(true)
		t.load.isRetired.Store(true)
		t.function.host.Logger.Warn("a call has exceeded the function's timeout, so its process is ended", "timeout", t.function.Timeout)
		t.load.Discard()
	})
}

// hasStarted reports whether a process that has ended had begun to work on the turn's request.
func (t *turn) hasStarted(resp *callResponse) bool {
	latest := t.load.RunningRequest()
	return latest != 0 && int32(latest-resp.requestID) >= 0 // the IDs wrap around
}

// describeFailure returns the reason for a failure of the turn's request, in a form that any user may see.
func (t *turn) describeFailure(f *callFailure) string {
	switch {
	case f.kind == failureExpired, f.kind == failureCrash && t.hasTimedOut.Load():
		return fmt.Sprintf("it exceeded its timeout of %v (the option timeout of the worker's --function)", t.function.Timeout)
	case f.kind == failureCrash:
		return describeCrash(f)
	}
	return f.reason
}
