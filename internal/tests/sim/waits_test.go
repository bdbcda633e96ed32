package sim

import (
	"cmp"
	"testing"
	"time"
)

// Random worlds rarely lose a leader just after a release or a postponed retry. In this test's worlds, leaders die
// while many releases and postponed retries happen, and no call may be repeated.
func TestFailoversRepeatNoCall(t *testing.T) {
	releases, retries := 0, 0
	for seed, left := *firstSeed, cmp.Or(*seedCount, 20); left > 0; seed++ {
		w := newWorld(seed)
		if !w.params.steady || w.params.leaderCrashes == 0 || !w.addWaits() {
			continue
		}
		left--
		w.begin()
		if !w.run(w.params.faultsEnd+settleTime+w.hangTime(), w.settled) || w.checker.fault != nil {
			t.Errorf("seed %d doesn't settle: %v", seed, w.checker.fault)
		}
		releases, retries = releases+w.seen["release"], retries+w.seen["postponed retry"]
	}
	if releases == 0 || retries == 0 {
		t.Errorf("the worlds have %d releases and %d postponed retries", releases, retries)
	}
}

// addWaits gives many slow and flaky records to the jobs that must not repeat a call, and reports whether it has
// added any.
func (w *world) addWaits() (added bool) {
	for _, c := range w.clients {
		for _, s := range c.def.plan.Stages {
			if d := c.def; s.Calls.GetMayStop() && w.checker.callsOnce(d) {
				for r := 10; r < min(d.records, 300); r += 15 {
					d.calls.slow[r], d.calls.flaky[r-3], added = 8*time.Second, s.Calls.Retries, true
				}
			}
		}
	}
	return added
}
