package agent

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/engine/processor"
)

// slowExitFixture has two idle processes of job 1, which share a GPU and exit only when finish is closed.
type slowExitFixture struct {
	*poolFixture
	steps        []*pooledStep
	exitingCount atomic.Int32
	allowExit    chan struct{}
}

func newSlowExitFixture(t *testing.T) *slowExitFixture {
	w := &slowExitFixture{poolFixture: &poolFixture{T: t, pool: newProcessPool(2, []string{"a"})}, allowExit: make(chan struct{})}
	for range 2 {
		s := w.newPythonStep(1, 500).(*pooledStep)
		s.newProcess = func([]string) processor.Step { return fakeProcess{func() { w.exitingCount.Add(1); <-w.allowExit }} }
		w.runBatch(s, 1, func() {})
		w.steps = append(w.steps, s)
	}
	return w
}

func (w *slowExitFixture) completeBothExits() {
	w.Helper()
	synctest.Wait()
	if n := w.exitingCount.Load(); n != 2 {
		w.Errorf("%d processes are exiting at once, want 2", n)
	}
	close(w.allowExit)
	synctest.Wait()
}

func TestProcessExit_WaitDoesNotCountTowardBatchTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newSlowExitFixture(t)
		ctx, stop := activeclock.WithTimeout(activeclock.WithSuspendableTimeouts(t.Context()), time.Second, nil)
		defer stop()
		ran := make(chan error, 1)
		go func() {
			ran <- w.newPythonStep(2, 1000).Run(ctx, &processor.Attempt{LeasedGPUs: 1, MarkLastBatch: func() {}}, processor.Input{}, nil)
		}()
		time.Sleep(time.Minute)
		w.expectEvents("")
		w.completeBothExits()
		if err := <-ran; err != nil || ctx.Err() != nil {
			t.Errorf("the batch returned %v, and its context has %v", err, ctx.Err())
		}
		<-ctx.Done() // the timeout runs again
	})
}

func TestProcessExit_DoesNotBlockCancelledBatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newSlowExitFixture(t)
		ctx, stop := context.WithTimeout(t.Context(), time.Second)
		defer stop()
		other := w.newPythonStep(2, 0).(*pooledStep)
		if err := other.Run(ctx, &processor.Attempt{}, processor.Input{}, nil); err == nil {
			t.Error("the batch ran without a free slot")
		}
		w.pool.EndOtherJobsIdleProcesses(ctx, other.job, time.Now().Add(2*staleProcessIdleTime))
		w.completeBothExits()
	})
}

func TestProcessExit_BlocksOnlyOwnJobCleanup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newSlowExitFixture(t)
		for _, s := range w.steps {
			_ = (&asyncCloseStep{Step: s, pool: w.pool, job: s.job}).Close()
		}
		var returned atomic.Bool
		go func() { w.pool.AwaitStepsClosed(1); returned.Store(true) }()
		synctest.Wait()
		w.runBatch(w.newPythonStep(2, 0), 0, func() {})
		w.pool.AwaitStepsClosed(2)
		if returned.Load() {
			t.Error("the job did not wait for its processes")
		}
		w.completeBothExits()
	})
}
