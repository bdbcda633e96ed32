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

// A thread that DuckDB holds can't be stopped. It would keep its core and its memory, so a supervised
// worker ends its process instead. The next process reports the attempt's outcome.

// stopWithin is how long an attempt may go on after its context has ended.
const stopWithin = 30 * time.Second

// limitPlanning fails an attempt whose query DuckDB can't plan within the limits.
func (a *Agent) limitPlanning(ctx context.Context, r *running) context.Context {
	limits := duckdb.DefaultLimits
	if a.config.Supervisor != nil {
		limits.MemoryBytes = 0 // the memory may be another attempt's, and the supervisor limits it
	}
	limits.Exceeded = func(err error) {
		r.cancel(processor.Fatal("%v", err))
		a.restart(ctx, r, "ended itself, because DuckDB did not finish planning a query")
	}
	return duckdb.WithLimits(ctx, limits)
}

// restartIfStuck restarts the worker if an attempt ignores the end of its context. Call ended when the attempt returns.
func (a *Agent) restartIfStuck(ctx context.Context, r *running) (ended func()) {
	if a.config.Supervisor == nil {
		return func() {}
	}
	returned := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		select {
		case <-returned:
		case <-time.After(stopWithin):
			a.restart(ctx, r, fmt.Sprintf("ended itself, because a batch did not stop within %v", stopWithin))
		}
	})
	return func() {
		stop()
		close(returned)
	}
}

// restart ends the process because of an attempt whose context has ended. Without a supervisor it does nothing.
func (a *Agent) restart(ctx context.Context, r *running, reason string) {
	if a.config.Supervisor == nil {
		return
	}
	note, _ := proto.Marshal(a.runner.Unfinished(ctx, r.lease, r.job)) // if this fails, the next process reports an ordinary crash
	a.config.Supervisor.Restart(reason, note)
}

// addCrash adds the supervisor and its last crash to an attach. A coordinator ignores a crash that it knows.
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

// crashes returns the number of crashes under the worker's supervisor.
func (a *Agent) crashes() float64 {
	if s := a.config.Supervisor; s != nil && s.Crash != nil {
		return float64(s.Crash.Count)
	}
	return 0
}
