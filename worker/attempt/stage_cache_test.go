package attempt

import (
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
)

// exitingStep is a step whose process exits when the channel is closed.
type exitingStep struct {
	processor.Step
	exited chan struct{}
}

func (s exitingStep) Close() error {
	<-s.exited
	return nil
}

func TestStageCache_CloseWaitsForStageAlreadyClosing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		step := exitingStep{exited: make(chan struct{})}
		defer close(step.exited)
		r := NewRunner(Config{})
		r.stageCache.stagesByKey[stageKey{job: 1}] = &cachedStage{stageNumber: 1, stepChain: []chain.PreparedStep{{Step: step}}}
		go r.EndStage(1, 1)
		synctest.Wait()
		var returned [3]atomic.Bool
		for _, job := range []uint64{1, 2} {
			go func() { returned[job].Store(r.CloseJobSteps(job) == nil) }()
		}
		synctest.Wait()
		if returned[1].Load() || !returned[2].Load() {
			t.Errorf("CloseJobSteps has returned for the exiting job: %t, and for another job: %t", returned[1].Load(), returned[2].Load())
		}
	})
}
