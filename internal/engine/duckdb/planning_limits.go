package duckdb

import (
	"context"
	"time"
)

// DuckDB can't be interrupted while it parses or binds a statement, and even a short statement can take forever:
// each nested CASE x WHEN … WHEN … doubles the work. So each planning statement runs in its own goroutine, which
// is abandoned if it exceeds a limit. An abandoned goroutine runs until the process ends.

// PlanningLimits apply to each statement of an instance with Options.PlanningOnly.
type PlanningLimits struct {
	// MaxCPUTime is the maximum CPU time. Zero turns off all limits.
	MaxCPUTime time.Duration
	// MaxMemoryGrowthBytes is how much the process's peak memory may grow; 0 for no limit.
	MaxMemoryGrowthBytes int64
	// OnExceeded is called when a statement exceeds a limit, before the statement returns its error. It may be nil.
	OnExceeded func(error)
}

// DefaultPlanningLimits apply unless the context comes from WithPlanningLimits. Typical statements take only
// milliseconds. A program may change DefaultPlanningLimits at startup.
var DefaultPlanningLimits = PlanningLimits{MaxCPUTime: 10 * time.Second, MaxMemoryGrowthBytes: 1 << 30}

type limitsContextKey struct{}

// WithPlanningLimits sets the limits of the statements that run in a context.
func WithPlanningLimits(ctx context.Context, l PlanningLimits) context.Context {
	return context.WithValue(ctx, limitsContextKey{}, l)
}

// WithoutPlanningLimits returns a context without limits. Use it for a statement that reads files, or that takes longer
// with more files. If the statement contains a user's SQL, that SQL must already have been planned once with
// limits.
func WithoutPlanningLimits(ctx context.Context) context.Context {
	return WithPlanningLimits(ctx, PlanningLimits{})
}

// PlanningLimitsFromContext returns the limits of the statements that run in a context.
func PlanningLimitsFromContext(ctx context.Context) PlanningLimits {
	if limits, ok := ctx.Value(limitsContextKey{}).(PlanningLimits); ok {
		return limits
	}
	return DefaultPlanningLimits
}
