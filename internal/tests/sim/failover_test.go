package sim

import (
	"cmp"
	"testing"
	"time"
)

// A failover must not repeat a call, even just after a batch has given up part of its range or postponed a retry.
// Random worlds rarely lose their leader at such a moment. So this test builds worlds in which these events are
// frequent while leaders die.
func TestFailover_RepeatsNoCall(t *testing.T) {
	returnsFrom, retries := 0, 0
	for seed, left := *firstSeed, cmp.Or(*seedCount, 20); left > 0; seed++ {
		w := newRandomWorld(seed)
		if !w.params.hasSingleFaultKind || w.params.leaderCrashInterval == 0 || !w.addSlowAndFlakyRecords() {
			continue
		}
		left--
		w.startAll()
		if !w.runUntil(w.params.faultsEndAt+maxTimeToQuiesce+w.maxHangDuration(), w.isQuiescent) || w.checker.violation != nil {
			t.Errorf("seed %d doesn't settle: %v", seed, w.checker.violation)
		}
		returnsFrom, retries = returnsFrom+w.eventCounts["release"], retries+w.eventCounts["postponed retry"]
	}

	if returnsFrom == 0 || retries == 0 {
		t.Errorf("the worlds have %d releases and %d postponed retries", returnsFrom, retries)
	}
}

// addSlowAndFlakyRecords adds many slow and flaky records to each job that must never repeat a call. It reports whether
// it has added any.
func (w *world) addSlowAndFlakyRecords() (added bool) {
	for _, c := range w.clients {
		for _, s := range c.def.plan.Stages {
			if d := c.def; s.Calls.GetMayStop() && w.checker.forbidsRepeatedCalls(d) {
				for r := 10; r < min(d.recordCount, 300); r += 15 {
					d.calls.slowRecords[r], d.calls.flakyFailuresByRecord[r-3], added = 8*time.Second, s.Calls.Retries, true
				}
			}
		}
	}
	return added
}
