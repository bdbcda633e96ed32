package ledger_test

import (
	"runtime"
	"testing"
	"weak"
)

func TestRemovedJobsTakeNoMemory(t *testing.T) {
	h := newHarness(t)
	h.run("0s submit deadline=8760h delay=24h uploads=x")
	job := weak.Make(h.l.State().Job(1))
	h.run("0s cancel 1")
	h.run("0s remove 1")
	runtime.GC()
	if job.Value() != nil {
		t.Error("the ledger still holds the job")
	}
	h.run("0s wakes")
	if orders := h.run("100h tick"); len(orders) > 0 {
		t.Errorf("got %v from a leftover timer, want no orders", orders)
	}
}
