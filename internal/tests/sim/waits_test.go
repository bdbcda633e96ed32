package sim

import (
	"cmp"
	"testing"
	"time"
)

// A failover must not repeat a call, even just after a batch has given up part of its range or postponed a retry.
// Random worlds rarely lose their leader at such a moment. So this test builds worlds in which these events are
// frequent while leaders die.
func TestFailoversRepeatNoCall(t *testing.T) {
	returnsFrom, retries := 0, 0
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
		returnsFrom, retries = returnsFrom+w.seen["release"], retries+w.seen["postponed retry"]
	}
	if returnsFrom == 0 || retries == 0 {
		t.Errorf("the worlds have %d releases and %d postponed retries", returnsFrom, retries)
	}
}

// addWaits adds many slow and flaky records to each job that must never repeat a call. It reports whether it has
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
