package agent

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/supervisor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/attempt"
	"github.com/millrace/millrace/worker/session"
)

// An attempt that keeps running long after its time limit ends the process, and the next process reports the
// attempt.
func TestLease_StuckAttemptRestartsWorker(t *testing.T) {
	const timeout = time.Hour
	for runs, restarts := range map[time.Duration]bool{timeout / 2: false, timeout + attemptStopTimeout/2: false, timeout + 2*attemptStopTimeout: true} {
		synctest.Test(t, func(t *testing.T) {
			child := &supervisor.Child{}
			child.Restart = func(reason string, note []byte) {
				child.PreviousCrash = &supervisor.Crash{TotalCrashes: 1, Reason: reason, NoteForSuccessor: note}
			}
			a := &Agent{config: Config{Supervisor: child}, runner: &attempt.Runner{}}
			ctx, cancel := context.WithTimeoutCause(t.Context(), timeout, attempt.ErrTimeout)
			r := &activeAttempt{lease: &workpb.Lease{Fence: &workpb.Fence{LeaseNumber: 7}}}
			r.leaseTimeoutCtx.Store(&ctx)
			a.attemptsByFence = map[session.Fence]*activeAttempt{{LeaseNumber: 7}: r}
			go a.watchForStuckAttempts(t.Context().Done())
			time.Sleep(runs) // in virtual time
			r.leaseTimeoutCtx.Store(nil)
			cancel()
			time.Sleep(2 * attemptStopTimeout)
			synctest.Wait()

			attach := a.addCrashReport(&workpb.Attach{})
			if attach.GetLastCrash().GetWasDeliberate() != restarts {
				t.Fatalf("after %v: %v", runs, attach)
			}
			if !restarts {
				return
			}
			if o := attach.GetOutcomes()[0]; o.GetFence().GetLeaseNumber() != 7 || o.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME {
				t.Errorf("the outcome is %v", o)
			}
		})
	}
}
