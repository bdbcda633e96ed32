package ledger_test

import (
	"runtime"
	"testing"
	"weak"
)

func TestJobRemoval_ReleasesMemoryAndTimers(t *testing.T) {
	h := newHarness(t)
	h.runLine("0s submit deadline=8760h delay=24h uploads=x")
	job := weak.Make(h.ledger.State().Job(1))
	h.runLine("0s cancel 1")
	h.runLine("0s remove 1")
	runtime.GC()
	if job.Value() != nil {
		t.Error("the ledger still holds the job")
	}
	h.runLine("0s wakes")
	if orders := h.runLine("100h tick"); len(orders) > 0 {
		t.Errorf("got %v from a leftover timer, want no orders", orders)
	}
}
