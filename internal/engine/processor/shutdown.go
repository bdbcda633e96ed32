package processor

import (
	"context"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

// ShutdownSignals distinguishes a failure of the user's code from the shutdown of its worker. When Slurm ends a job or
// a machine shuts down, the worker and its programs are signalled in any order. A program may therefore exit, with any
// status, before the worker gets its own signal. The zero value never detects a shutdown.
type ShutdownSignals struct {
	// Started is closed when the worker has received a signal to shut down.
	Started <-chan struct{}
	// ReturnBatch cancels the attempt, so that another worker gets its batch.
	ReturnBatch func()
	// ExitWaitInterrupted is closed when the user no longer wants to wait for the exit handlers of idle processes.
	ExitWaitInterrupted <-chan struct{}
	// ProcessEvicted is closed when the attempt's process was kept for later jobs, and must now exit quickly.
	ProcessEvicted <-chan struct{}
}

// AbortIfShuttingDown returns nil if the failure f was caused by the user's code. If the worker is shutting down
// instead, it cancels the attempt and returns an error, which the step must return. runTime is how long the code ran
// before it failed. The failure may be nil if the process is still alive.
func (s ShutdownSignals) AbortIfShuttingDown(ctx context.Context, f *pb.Failure, runTime time.Duration) error {
	if s.Started == nil {
		return nil
	}

	// Give the worker's own signal time to arrive.
	if wait := shutdownSignalWait(f, runTime); wait >= time.Millisecond {
		select {
		case <-s.Started:
		case <-ctx.Done():
		case <-time.After(wait):
			if wait > defaultMaxSignalWait {
				lastSignalWaitTimeoutAt.Store(new(time.Now()))
			}
		}
	}

	select {
	case <-s.Started:
		s.ReturnBatch()
		return Fail(pb.OutcomeClass_OUTCOME_CLASS_RETURNED, "the worker is shutting down")
	default:
		return context.Cause(ctx)
	}
}

// After a failure, AbortIfShuttingDown waits to see whether the worker gets a signal too. The slot is idle meanwhile,
// so the wait is normally at most defaultMaxSignalWait. It is longer if the failure looks like a signal. If such a long
// wait turns out to be a false alarm, all waits are short for the time longSignalWaitCooldown.
const (
	defaultMaxSignalWait   = 250 * time.Millisecond
	longSignalWaitCooldown = 20 * time.Second
)

// lastSignalWaitTimeoutAt is the last time that AbortIfShuttingDown waited longer than defaultMaxSignalWait for a
// signal, and none came.
var lastSignalWaitTimeoutAt atomic.Pointer[time.Time]

// shutdownSignalWait returns how long to wait, after a failure, to see whether the worker gets a signal.
func shutdownSignalWait(f *pb.Failure, runTime time.Duration) time.Duration {
	const afterSIGHUP, afterSIGTERM = 129, 143 // a shell's exit status is 128 plus the signal's number
	signal := f.GetSignal()
	status := f.GetExitStatus()
	last := lastSignalWaitTimeoutAt.Load()

	switch {
	case last != nil && time.Since(*last) < longSignalWaitCooldown:
		// A long wait has recently been a false alarm.
	case signal == "SIGTERM", signal == "SIGHUP", status == afterSIGTERM, status == afterSIGHUP:
		return 2 * time.Second
	// ffmpeg exits with 255 after a signal. But so does ssh after any error, so wait less.
	case status == 255:
		return time.Second
	}

	// Limit the wait to a tenth of the run time, so that many quick failures barely slow the job down.
	return min(runTime/10, defaultMaxSignalWait)
}
