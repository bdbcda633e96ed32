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

// This file handles attempts that can't be stopped. A thread that is stuck in DuckDB would keep its core and its
// memory forever. So a worker with a supervisor ends its whole process, and the next process reports the attempt's
// outcome.

// stopWithin is how long an attempt may keep running after its context has ended.
const stopWithin = 30 * time.Second

// limitPlanning returns a context that limits DuckDB's query planning. If planning exceeds a limit, the attempt
// fails.
func (a *Agent) limitPlanning(ctx context.Context, r *running) context.Context {
	limits := duckdb.DefaultLimits
	if a.config.Supervisor != nil {
		// Disable the memory limit for planning. Other attempts may be using the memory, and the supervisor
		// already limits the whole process.
		limits.MemoryBytes = 0
	}
	limits.Exceeded = func(err error) {
		r.cancel(processor.Fatal("%v", err))
		a.restart(ctx, r, "ended itself, because DuckDB did not finish planning a query")
	}
	return duckdb.WithLimits(ctx, limits)
}

// watchAttempts restarts the worker if an attempt keeps running after its context has ended. It runs until stop is
// closed. It polls the attempts, because registering a callback on each context would slow down tiny batches.
func (a *Agent) watchAttempts(stop <-chan struct{}) {
	for tick := time.Tick(time.Second); ; {
		select {
		case <-stop:
			return
		case <-tick:
		}
		if ctx, r := a.findStuck(time.Now()); r != nil {
			a.restart(ctx, r, fmt.Sprintf("ended itself, because a batch did not stop within %v", stopWithin))
			return
		}
	}
}

// findStuck gives each newly cancelled attempt a deadline for returning. If an attempt has missed its deadline,
// findStuck returns the attempt and its context. Otherwise it returns nil.
func (a *Agent) findStuck(now time.Time) (context.Context, *running) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, r := range a.running {
		switch ctx := r.watched.Load(); {
		case ctx == nil || (*ctx).Err() == nil:
		case r.stopBy.IsZero():
			r.stopBy = now.Add(stopWithin)
		case !now.Before(r.stopBy):
			return *ctx, r
		}
	}
	return nil, nil
}

// restart ends the process to get rid of a stuck attempt, so that the supervisor starts a new process. The
// attempt's context must have ended. Without a supervisor, restart does nothing.
func (a *Agent) restart(ctx context.Context, r *running, reason string) {
	if a.config.Supervisor == nil {
		return
	}
	note, _ := proto.Marshal(a.runner.Unfinished(ctx, r.lease, r.job)) // if this fails, the next process reports an ordinary crash
	a.config.Supervisor.Restart(reason, note)
}

// addCrash adds the supervisor's ID and the worker's last crash to an Attach message. Repeating a crash is
// harmless, because a coordinator ignores a crash that it already knows about.
func (a *Agent) addCrash(attach *workpb.Attach) *workpb.Attach {
	s := a.config.Supervisor
	if s == nil {
		return attach
	}
	attach.Supervisor = s.Supervisor
	if s.Crash == nil {
		return attach
	}
	attach.Crash = &workpb.Crash{Count: s.Crash.Count, Reason: s.Crash.Reason}
	if outcome := new(workpb.Outcome); len(s.Crash.Note) > 0 && proto.Unmarshal(s.Crash.Note, outcome) == nil {
		attach.Crash.Deliberate = true
		attach.Outcomes = []*workpb.Outcome{outcome}
	}
	return attach
}
