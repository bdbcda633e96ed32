package agent

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file handles attempts that can't be stopped. A thread that is stuck in DuckDB would keep its core and its memory
// forever, so a worker with a supervisor ends its whole process instead. It leaves the attempt's outcome with the
// supervisor, and the next process reports that outcome when it attaches.

// attemptStopTimeout is how long an attempt may keep running after its context has ended.
const attemptStopTimeout = 30 * time.Second

// withQueryPlanningLimits returns a context that limits DuckDB's query planning. If planning exceeds a limit, the
// attempt fails.
func (a *Agent) withQueryPlanningLimits(ctx context.Context, active *activeAttempt) context.Context {
	limits := duckdb.DefaultPlanningLimits
	if a.config.Supervisor != nil {
		// Disable the memory limit for planning. Other attempts may be using the memory, and the supervisor
		// already limits the whole process.
		limits.MaxMemoryGrowthBytes = 0
	}
	limits.OnExceeded = func(err error) {
		active.cancel(processor.Fatal("%v", err))
		a.restartForStuckAttempt(ctx, active, "ended itself, because DuckDB did not finish planning a query")
	}
	return duckdb.WithPlanningLimits(ctx, limits)
}

// watchForStuckAttempts restarts the worker if an attempt keeps running after its context has ended. It runs until stop
// is closed. It polls the attempts, because registering a callback on each context would slow down tiny batches.
func (a *Agent) watchForStuckAttempts(stop <-chan struct{}) {
	tick := time.Tick(time.Second)
	for {
		select {
		case <-stop:
			return
		case <-tick:
		}
		if ctx, active := a.pollForStuckAttempt(time.Now()); active != nil {
			a.restartForStuckAttempt(ctx, active, fmt.Sprintf("ended itself, because a batch did not stop within %v", attemptStopTimeout))
			return
		}
	}
}

// pollForStuckAttempt gives each newly cancelled attempt a deadline for returning. If an attempt has missed its
// deadline, pollForStuckAttempt returns the attempt and its context. Otherwise it returns nil.
func (a *Agent) pollForStuckAttempt(now time.Time) (context.Context, *activeAttempt) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, active := range a.attemptsByFence {
		switch ctx := active.leaseTimeoutCtx.Load(); {
		case ctx == nil || (*ctx).Err() == nil: // not running, or not cancelled
		case active.stuckAfterCancelAt.IsZero():
			active.stuckAfterCancelAt = now.Add(attemptStopTimeout)
		case !now.Before(active.stuckAfterCancelAt):
			return *ctx, active
		}
	}
	return nil, nil
}

// restartForStuckAttempt ends the process to get rid of a stuck attempt, so that the supervisor starts a new process.
// The attempt's context must have ended. Without a supervisor, it does nothing.
func (a *Agent) restartForStuckAttempt(ctx context.Context, active *activeAttempt, reason string) {
	if a.config.Supervisor == nil {
		return
	}
	// If marshalling fails, the next process reports an ordinary crash.
	note, _ := proto.Marshal(a.runner.AbortedOutcome(ctx, active.lease, active.job))
	a.config.Supervisor.Restart(reason, note)
}

// addCrashReport adds the supervisor's ID and the worker's last crash to an Attach message. Repeating a crash is
// harmless, because a coordinator ignores a crash that it already knows about.
func (a *Agent) addCrashReport(attach *workpb.Attach) *workpb.Attach {
	supervisor := a.config.Supervisor
	if supervisor == nil {
		return attach
	}
	attach.SupervisorId = supervisor.SupervisorID

	crash := supervisor.PreviousCrash
	if crash == nil {
		return attach
	}
	attach.LastCrash = &workpb.Crash{Count: crash.TotalCrashes, Reason: crash.Reason}
	if len(crash.NoteForSuccessor) == 0 {
		return attach
	}

	// The note is the outcome that restartForStuckAttempt has left.
	outcome := new(workpb.Outcome)
	if err := proto.Unmarshal(crash.NoteForSuccessor, outcome); err == nil {
		attach.LastCrash.WasDeliberate = true
		attach.Outcomes = []*workpb.Outcome{outcome}
	}
	return attach
}
