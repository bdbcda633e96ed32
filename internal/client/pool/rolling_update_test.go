package pool

import (
	"testing"
	"time"
)

// simulateUpdate runs a pool of three busy workers, and then changes its settings so that new workers follow a scenario.
func simulateUpdate(t *testing.T, next workerScenario, script func(*fakeCluster)) {
	simulate(t, Config{MaxWorkers: 8}, func(w *fakeCluster) {
		w.wanted = 3
		w.advanceAndCheckStarts(time.Minute, 3)
		for _, worker := range w.workers {
			worker.isOutdated = true
		}
		w.scenariosByHost[""] = next
		script(w)
	})
}

func TestRollingUpdate_ReplacesBusyWorkersOneAtATime(t *testing.T) {
	simulateUpdate(t, healthy, func(w *fakeCluster) {
		w.advanceAndCheckStarts(5*time.Minute, 6)
		w.checkEqual("drained", w.drained, []int{0, 1, 2})
		w.checkEqual("reason", w.lastReport.GetPool().GetReason(), "")
		for i := 1; i < 3; i++ {
			left := w.workers[i].began.Add(w.workers[i].endsAfter)
			previousReplacementAttached := w.workers[i+2].began.Add(healthy.attachesAfter)
			w.checkEqual("waited for the probation", left.Sub(previousReplacementAttached) >= w.pool.state.probationPeriod, true)
		}
	})
}

func TestRollingUpdate_BadSettingsCostOneWorker(t *testing.T) {
	for name, scenario := range map[string]workerScenario{
		"stays pending":          queued,
		"fails to start":         broken,
		"never attaches":         {attachesAfter: never, endsAfter: never},
		"crashes once it's busy": {attachesAfter: time.Second, endsAfter: 6 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			simulateUpdate(t, scenario, func(w *fakeCluster) {
				for _, w.wanted = range []int{3, 1, 0, 3} { // demand dips between stages and between jobs
					w.unlocked(func() { time.Sleep(15 * time.Minute) })
				}
				w.checkEqual("drained", w.drained, []int{0})
				w.checkReason("outdated workers left to replace: 2")
			})
		})
	}
}

func TestRollingUpdate_ResumesAfterFailureWithoutDemand(t *testing.T) {
	simulateUpdate(t, broken, func(w *fakeCluster) {
		w.unlocked(func() { time.Sleep(time.Minute) })
		w.checkReason("failed to start")

		w.wanted, w.scenariosByHost[""] = 2, healthy // the outdated workers cover this demand
		w.unlocked(func() { time.Sleep(10 * time.Minute) })
		w.checkEqual("drained", w.drained, []int{0, 1, 2})
	})
}

func TestRollingUpdate_ProceedsInFullCluster(t *testing.T) {
	simulateUpdate(t, queued, func(w *fakeCluster) {
		w.wanted = 4 // the cluster has room for only three
		w.advanceAndCheckStarts(capacityTimeout-time.Minute, 4)
		w.checkEqual("drained", w.drained, []int{})

		for i := range 3 {
			w.advanceAndCheckStarts(3*time.Minute, 5+i)
			w.checkEqual("drained", len(w.drained), i+1)
			w.workers[3+i].workerScenario = healthy // the oldest pending worker takes the free place
		}
	})
}

func TestRollingUpdate_RepeatsLostDrain(t *testing.T) {
	simulateUpdate(t, healthy, func(w *fakeCluster) {
		w.lostDrains = 1
		w.advanceAndCheckStarts(5*time.Minute, 6)
		w.checkEqual("drained", w.drained, []int{0, 1, 2})
	})
}
