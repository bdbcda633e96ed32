package agent

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A thread that is stuck in DuckDB can't be stopped, and would keep its core and its memory. So a supervised
// worker ends its whole process. The next process reports the attempt's outcome.

// stopWithin is how long an attempt may keep running after its context has ended.
const stopWithin = 30 * time.Second

// limitPlanning fails an attempt whose query DuckDB can't plan within the limits.
func (a *Agent) limitPlanning(ctx context.Context, r *running) context.Context {
	limits := duckdb.DefaultLimits
	if a.config.Supervisor != nil {
		limits.MemoryBytes = 0 // no limit here: other attempts may be using the memory, and the supervisor limits it
	}
	limits.Exceeded = func(err error) {
		r.cancel(processor.Fatal("%v", err))
		a.restart(ctx, r, "ended itself, because DuckDB did not finish planning a query")
	}
	return duckdb.WithLimits(ctx, limits)
}

// watchAttempts restarts the worker if an attempt ignores the end of its context. It runs until stop is
// closed. It polls, because a callback on each context would slow down tiny batches.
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

// findStuck gives each newly cancelled attempt a deadline. It returns an attempt that has missed its
// deadline, with its context, or nil.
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

// restart ends the process because of an attempt whose context has ended. Without a supervisor it does nothing.
func (a *Agent) restart(ctx context.Context, r *running, reason string) {
	if a.config.Supervisor == nil {
		return
	}
	note, _ := proto.Marshal(a.runner.Unfinished(ctx, r.lease, r.job)) // if this fails, the next process reports an ordinary crash
	a.config.Supervisor.Restart(reason, note)
}

// addCrash adds the supervisor and its last crash to an attach. A coordinator ignores a crash that it already
// knows about.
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
		attach.Crash.Deliberate, attach.Outcomes = true, []*workpb.Outcome{outcome}
	}
	return attach
}
