package doubling

import (
	"math"
	"testing"
	"time"
)

func TestDelay_DoublesUpToLimitWithoutOverflow(t *testing.T) {
	const first, limit = 3 * time.Second, 25 * time.Second
	var previous time.Duration
	for n, seconds := range []time.Duration{3, 6, 12, 24, 25, 25} {
		previous = Next(previous, first, limit)
		if got := Delay(first, limit, n); got != seconds*time.Second || previous != got {
			t.Errorf("after %d doublings, Delay is %v and Next is %v, want %ds", n, got, previous, seconds)
		}
	}
	for _, n := range []int{32, 63, 64, math.MaxInt} {
		if got := Delay(first, limit, n); got != limit {
			t.Errorf("after %d doublings, Delay is %v", n, got)
		}
	}
}
