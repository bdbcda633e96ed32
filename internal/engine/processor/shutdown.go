package processor

import (
	"context"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Shutdown distinguishes a failure of the user's code from the shutdown of its worker. Slurm, or a machine that
// shuts down, signals the worker and its programs in any order, and a program may then exit with any status. The
// zero value never detects a shutdown.
type Shutdown struct {
	// Begun is closed when the worker has got a signal to leave.
	Begun <-chan struct{}
	// HandBack cancels the attempt, so that another worker gets its batch.
	HandBack func()
}

// Check returns nil if the failure f, which occurred after running for `ran`, is the fault of the user's code. If
// the worker is shutting down instead, Check cancels the attempt and returns an error, which the step must return.
// The failure may be nil if the process is still alive.
func (s Shutdown) Check(ctx context.Context, f *pb.Failure, ran time.Duration) error {
	if s.Begun == nil {
		return nil
	}
	if wait := signalLag(f, ran); wait >= time.Millisecond {
		select {
		case <-s.Begun:
		case <-ctx.Done():
		case <-time.After(wait):
			if wait > shortLag {
				falseAlarm.Store(new(time.Now()))
			}
		}
	}
	select {
	case <-s.Begun:
		s.HandBack()
		return Fail(pb.OutcomeClass_OUTCOME_CLASS_RETURNED, "the worker is shutting down")
	default:
		return context.Cause(ctx)
	}
}

// After a failure, Check waits to see whether the worker gets a signal too, and the slot is idle meanwhile. So the
// wait is long only if the failure looks like a signal, and no long wait within the last falseAlarmFor was a false
// alarm.
const (
	shortLag      = 250 * time.Millisecond
	falseAlarmFor = 20 * time.Second
)

// falseAlarm is when a long wait last ended without a signal to this process.
var falseAlarm atomic.Pointer[time.Time]

// signalLag returns how long to wait after a failure for a signal to the worker.
func signalLag(f *pb.Failure, ran time.Duration) time.Duration {
	const afterSIGHUP, afterSIGTERM = 129, 143
	switch signal, status, last := f.GetSignal(), f.GetExitStatus(), falseAlarm.Load(); {
	case last != nil && time.Since(*last) < falseAlarmFor:
	case signal == "SIGTERM", signal == "SIGHUP", status == afterSIGTERM, status == afterSIGHUP:
		return 2 * time.Second
	case status == 255: // ffmpeg's status after a signal, but also ssh's after any error
		return time.Second
	}
	return min(ran/10, shortLag)
}
