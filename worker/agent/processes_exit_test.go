package agent

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// slowExits has two idle processes of job 1, which share a GPU and exit only when finish is closed.
type slowExits struct {
	*poolWatcher
	steps   []*pooledStep
	exiting atomic.Int32
	finish  chan struct{}
}

func newSlowExits(t *testing.T) *slowExits {
	w := &slowExits{poolWatcher: &poolWatcher{T: t, pool: newProcessPool(2, []string{"a"})}, finish: make(chan struct{})}
	for range 2 {
		s := w.step(1, 500).(*pooledStep)
		s.make = func([]string) processor.Step { return fakeProcess{func() { w.exiting.Add(1); <-w.finish }} }
		w.run(s, 1, func() {})
		w.steps = append(w.steps, s)
	}
	return w
}

func (w *slowExits) finishBoth() {
	w.Helper()
	synctest.Wait()
	if n := w.exiting.Load(); n != 2 {
		w.Errorf("%d processes are exiting at once, want 2", n)
	}
	close(w.finish)
	synctest.Wait()
}

func TestWaitingForExitsSuspendsTheTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newSlowExits(t)
		ctx, stop := awake.WithTimeout(awake.WithHolds(t.Context()), time.Second, nil)
		defer stop()
		ran := make(chan error, 1)
		go func() {
			ran <- w.step(2, 1000).Run(ctx, &processor.Attempt{LeasedGPUs: 1, Last: func() {}}, processor.Input{}, nil)
		}()
		<-time.After(time.Minute)
		w.want("")
		w.finishBoth()
		if err := <-ran; err != nil || ctx.Err() != nil {
			t.Errorf("the batch returned %v, and its context has %v", err, ctx.Err())
		}
		<-ctx.Done() // the timeout runs again
	})
}

func TestACancelledBatchDoesNotWaitForExits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newSlowExits(t)
		ctx, stop := context.WithTimeout(t.Context(), time.Second)
		defer stop()
		other := w.step(2, 0).(*pooledStep)
		if err := other.Run(ctx, &processor.Attempt{}, processor.Input{}, nil); err == nil {
			t.Error("the batch ran without a free slot")
		}
		w.pool.EndStale(ctx, other.job, time.Now().Add(2*staleAfter))
		w.finishBoth()
	})
}

func TestOnlyTheirOwnJobWaitsForExits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newSlowExits(t)
		for _, s := range w.steps {
			_ = (&backgroundStep{Step: s, pool: w.pool, job: s.job}).Close()
		}
		var returned atomic.Bool
		go func() { w.pool.AwaitSteps(1); returned.Store(true) }()
		synctest.Wait()
		w.run(w.step(2, 0), 0, func() {})
		w.pool.AwaitSteps(2)
		if returned.Load() {
			t.Error("the job did not wait for its processes")
		}
		w.finishBoth()
	})
}
