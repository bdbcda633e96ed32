package processor

import (
	"context"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Shutdown tells a failure of the user's code from the loss of its worker. Slurm, or a machine that shuts down,
// signals the worker and its programs in any order, and a program may answer with any exit status.
// The zero value never finds a shutdown.
type Shutdown struct {
	// Begun is closed when the worker has got a signal to leave.
	Begun <-chan struct{}
	// HandBack cancels the attempt, so that another worker gets its batch.
	HandBack func()
}

// Check returns nil if a failure after a running time is the code's own. Otherwise the attempt is cancelled,
// and the step must return the error. The failure may be nil, if the process lives on.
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

// A failure waits for the worker's own signal, and its slot is idle meanwhile. So the wait is long only if the
// failure looks like a signal, and no other long wait was in vain within the last falseAlarmFor.
const (
	shortLag      = 250 * time.Millisecond
	falseAlarmFor = 20 * time.Second
)

// falseAlarm is when a long wait last ended without a signal to this process.
var falseAlarm atomic.Pointer[time.Time]

// signalLag returns how long a failure waits.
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
