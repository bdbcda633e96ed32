package duckdb

import (
	"context"
	"fmt"
	"runtime"
	"syscall"
	"time"
)

// DuckDB can't be interrupted while it parses or binds a statement, and even a short statement can take forever:
// each nested CASE x WHEN … WHEN … doubles the work. So each planning statement runs in its own goroutine, which
// is abandoned if it exceeds a limit. An abandoned goroutine runs until the process ends.

// Limits apply to each statement of an instance with Options.Plans.
type Limits struct {
	// Time is the maximum CPU time. Zero turns off all limits.
	Time time.Duration
	// MemoryBytes is how much the process's peak memory may grow; 0 for no limit.
	MemoryBytes int64
	// Exceeded is called when a statement exceeds a limit, before the statement returns its error. It may be nil.
	Exceeded func(error)
}

// DefaultLimits apply unless the context comes from WithLimits. Typical statements take only milliseconds. A
// program may change DefaultLimits at startup.
var DefaultLimits = Limits{Time: 10 * time.Second, MemoryBytes: 1 << 30}

type limitsKey struct{}

// WithLimits sets the limits of the statements that run in a context.
func WithLimits(ctx context.Context, l Limits) context.Context {
	return context.WithValue(ctx, limitsKey{}, l)
}

// WithoutLimit returns a context without limits. Use it for a statement that reads files, or that takes longer
// with more files. If the statement contains a user's SQL, that SQL must already have been planned once with
// limits.
func WithoutLimit(ctx context.Context) context.Context { return WithLimits(ctx, Limits{}) }

// checkEvery is the interval at which the limits are checked.
const checkEvery = 50 * time.Millisecond

// patience is the factor by which a statement's wall-clock time may exceed Limits.Time on a busy machine.
const patience = 4

// watchdog applies the limits to the statements of one instance.
type watchdog struct {
	// abandoned says why a statement was abandoned, or is nil. An abandoned statement keeps running, so the
	// instance can't be used any more.
	abandoned error
}

// run calls the given function, and abandons the call if it exceeds a limit. In that case run returns an error,
// and the caller must ignore any results of the function.
func (w *watchdog) run(ctx context.Context, do func()) error {
	l, given := ctx.Value(limitsKey{}).(Limits)
	if !given {
		l = DefaultLimits
	}
	switch {
	case w.abandoned != nil:
		return w.abandoned
	case l.Time == 0:
		do()
		return nil
	}
	done := make(chan any, 1)
	go func() {
		defer func() { done <- recover() }()
		do()
	}()
	if exceeded := l.await(done); exceeded != "" {
		w.abandoned = &Error{KindQuery, "DuckDB needs more than " + exceeded + " to plan the query: simplify it. " +
			"The usual cause is deep nesting: each level of CASE x WHEN … or of a macro can double the work"}
		if l.Exceeded != nil {
			l.Exceeded(w.abandoned)
		}
	}
	return w.abandoned
}

// await waits until a statement ends or exceeds a limit. It returns a description of the exceeded limit, or "". If
// the statement panicked, await panics too.
func (l Limits) await(done <-chan any) (exceeded string) {
	check := time.NewTicker(checkEvery)
	first := measure()
	defer check.Stop()
	for spent, last := time.Duration(0), first; spent+checkEvery <= l.Time; {
		select {
		case panicked := <-done:
			if panicked != nil {
				panic(panicked)
			}
			return ""
		case <-check.C:
		}
		now := measure()
		if l.MemoryBytes > 0 && now.peakBytes-first.peakBytes > l.MemoryBytes {
			return fmt.Sprintf("%d MiB", l.MemoryBytes>>20)
		}
		spent += charge(now.busy - last.busy)
		last = now
	}
	return l.Time.String()
}

// charge returns how much of a statement's time limit was used up between two checks. The argument is the CPU time
// of the whole process in that interval. The result is at most checkEvery, because the statement has only one
// thread. It is at least checkEvery/patience, so that a statement that gets no CPU also times out.
func charge(busy time.Duration) time.Duration {
	return min(max(busy, checkEvery/patience), checkEvery)
}

// usage is the process's processor time and peak memory so far.
type usage struct {
	busy      time.Duration // processor time
	peakBytes int64
}

func measure() usage {
	var r syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &r) // it fails only for wrong arguments
	u := usage{busy: time.Duration(r.Utime.Nano() + r.Stime.Nano()), peakBytes: r.Maxrss}
	if runtime.GOOS != "darwin" {
		u.peakBytes <<= 10
	}
	return u
}
