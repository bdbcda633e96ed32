//go:build cgo

package native

import (
	"context"
	"fmt"
	"runtime"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// limitCheckInterval is the interval at which the limits are checked.
const limitCheckInterval = 50 * time.Millisecond

// maxWallToCPURatio is the factor by which a statement's wall-clock time may exceed PlanningLimits.MaxCPUTime on a busy
// machine.
const maxWallToCPURatio = 4

// planningWatchdog applies the limits to the statements of one instance.
type planningWatchdog struct {
	// limitErr says why a statement was abandoned, or is nil. An abandoned statement keeps running, so the
	// instance can't be used any more.
	limitErr error
}

// runWithPlanningLimits calls the given function, and abandons the call if it exceeds a limit. In that case it returns
// an error, and the caller must ignore any results of the function.
func (w *planningWatchdog) runWithPlanningLimits(ctx context.Context, do func()) error {
	limits := duckdb.PlanningLimitsFromContext(ctx)
	switch {
	case w.limitErr != nil:
		return w.limitErr
	case limits.MaxCPUTime == 0:
		do()
		return nil
	}

	done := make(chan any, 1)
	go func() {
		defer func() { done <- recover() }()
		do()
	}()
	if exceeded := waitForStatement(done, limits); exceeded != "" {
		w.limitErr = &duckdb.Error{Kind: duckdb.KindQuery, Message: "DuckDB needs more than " + exceeded + " to plan the query: simplify it. " +
			"The usual cause is deep nesting: each level of CASE x WHEN … or of a macro can double the work"}
		if limits.OnExceeded != nil {
			limits.OnExceeded(w.limitErr)
		}
	}
	return w.limitErr
}

// waitForStatement waits until a statement ends or exceeds a limit. It returns a description of the exceeded limit, or
// "". If the statement panicked, waitForStatement panics too.
func waitForStatement(done <-chan any, l duckdb.PlanningLimits) (exceeded string) {
	check := time.NewTicker(limitCheckInterval)
	first := readProcessUsage()
	defer check.Stop()

	for spent, last := time.Duration(0), first; spent+limitCheckInterval <= l.MaxCPUTime; {
		select {
		case panicked := <-done:
			if panicked != nil {
				panic(panicked)
			}
			return ""
		case <-check.C:
		}

		now := readProcessUsage()
		if l.MaxMemoryGrowthBytes > 0 && now.peakMemoryBytes-first.peakMemoryBytes > l.MaxMemoryGrowthBytes {
			return fmt.Sprintf("%d MiB", l.MaxMemoryGrowthBytes>>20)
		}
		spent += chargeableCPUTime(now.cpuTime - last.cpuTime)
		last = now
	}
	return l.MaxCPUTime.String()
}

// chargeableCPUTime returns how much of a statement's time limit was used up between two checks. The argument is the
// CPU time of the whole process in that interval. The result is at most limitCheckInterval, because the statement has
// only one thread. It is at least limitCheckInterval/maxWallToCPURatio, so that a statement that gets no CPU also times
// out.
func chargeableCPUTime(cpuTime time.Duration) time.Duration {
	return min(max(cpuTime, limitCheckInterval/maxWallToCPURatio), limitCheckInterval)
}

// processUsage is the process's processor time and peak memory so far.
type processUsage struct {
	cpuTime         time.Duration // processor time
	peakMemoryBytes int64
}

func readProcessUsage() processUsage {
	var r syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &r) // it fails only for wrong arguments
	u := processUsage{cpuTime: time.Duration(r.Utime.Nano() + r.Stime.Nano()), peakMemoryBytes: r.Maxrss}
	if runtime.GOOS != "darwin" { // macOS reports bytes, and Linux reports KiB
		u.peakMemoryBytes <<= 10
	}
	return u
}
