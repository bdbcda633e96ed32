package agent

import (
	"testing"
	"time"
)

func TestRatePermits_UnusedPermitsExpire(t *testing.T) {
	var p ratePermits
	now, first, second := time.Now(), make(chan struct{}), make(chan struct{})
	if !p.takePermitOrEnqueue(first, now) || p.takePermitOrEnqueue(second, now) {
		t.Fatal("want one request for two waiting calls")
	}
	if p.distributePermits(1, now); len(p.waitingCalls) != 1 || p.waitingCalls[0] != second {
		t.Fatal("the oldest call must get the permit")
	}
	if p.distributePermits(5, now); p.takePermitOrEnqueue(make(chan struct{}), now) || len(p.waitingCalls) > 0 {
		t.Error("a spare permit was not used")
	}
	if !p.takePermitOrEnqueue(make(chan struct{}), now.Add(sparePermitTTL)) {
		t.Error("an expired permit was used")
	}
}
