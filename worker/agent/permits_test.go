package agent

import (
	"testing"
	"time"
)

func TestSparePermitsExpire(t *testing.T) {
	var p permits
	now, first, second := time.Now(), make(chan struct{}), make(chan struct{})
	if !p.take(first, now) || p.take(second, now) {
		t.Fatal("want one request for two waiting calls")
	}
	if p.add(1, now); len(p.waiting) != 1 || p.waiting[0] != second {
		t.Fatal("the oldest call must get the permit")
	}
	if p.add(5, now); p.take(make(chan struct{}), now) || len(p.waiting) > 0 {
		t.Error("a spare permit was not used")
	}
	if !p.take(make(chan struct{}), now.Add(spareLife)) {
		t.Error("an expired permit was used")
	}
}
