package agent

import (
	"testing"
	"time"
)

func TestRatePermits_SparesExpire(t *testing.T) {
	var p ratePermits
	now, first, second := time.Now(), make(chan struct{}), make(chan struct{})
	if !p.takeOrEnqueue(first, now) || p.takeOrEnqueue(second, now) {
		t.Fatal("want one request for two waiting calls")
	}
	if p.addGranted(1, now); len(p.waitingCalls) != 1 || p.waitingCalls[0] != second {
		t.Fatal("the oldest call must get the permit")
	}
	if p.addGranted(5, now); p.takeOrEnqueue(make(chan struct{}), now) || len(p.waitingCalls) > 0 {
		t.Error("a spare permit was not used")
	}
	if !p.takeOrEnqueue(make(chan struct{}), now.Add(sparePermitTTL)) {
		t.Error("an expired permit was used")
	}
}
