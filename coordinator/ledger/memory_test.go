package ledger_test

import (
	"runtime"
	"testing"
	"weak"
)

func TestRemovedJobsTakeNoMemory(t *testing.T) {
	p := newPlay(t)
	p.play("0s submit deadline=8760h delay=24h uploads=x")
	job := weak.Make(p.l.State().Job(1))
	p.play("0s cancel 1")
	p.play("0s remove 1")
	runtime.GC()
	if job.Value() != nil {
		t.Error("the ledger still holds the job")
	}
	p.play("0s wakes")
	if said := p.play("100h tick"); len(said) > 0 {
		t.Errorf("a timer is left: %v", said)
	}
}
