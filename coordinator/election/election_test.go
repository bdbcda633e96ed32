package election

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/state"
)

// The leader keeps writing but fails its health checks, and workers dial the standby at the given seconds.
func TestFailureDetector_LeaderIsIsolatedOnlyIfMostWorkersKeepDialingStandby(t *testing.T) {
	const never, unknown = 99, -1
	often := []int{1, 4, 7}
	for name, c := range map[string]struct {
		calls            []int
		callers, heard   int
		heardUntilSecond int // the leader hears no worker from then on
		wantsTakeover    bool
	}{
		"the leader hears nobody":            {often, 1, 0, 0, true},
		"the leader hears 2 of 50":           {often, 48, 2, never, true},
		"the leader hears less than a third": {often, 21, 10, never, true},
		"the leader hears a third":           {often, 20, 10, never, false},
		"an even split":                      {often, 25, 25, never, false},
		"no worker calls":                    {nil, 0, 0, 0, false},
		"new workers are redirected":         {[]int{3}, 50, 1, never, false},
		"the workers give up":                {[]int{1, 3}, 50, 1, never, false},
		"the calls are far apart":            {[]int{1, 7}, 1, 0, 0, false},
		"the leader's worker is restarting":  {often, 1, 1, 6, false},
		"the leader knows of no standby":     {often, 48, unknown, never, false},
	} {
		var d FailureDetector
		takesOver := false
		for second := range 11 {
			now := time.Duration(second) * time.Second
			if slices.Contains(c.calls, second) {
				for i := range c.callers {
					d.RecordWorkerAttachAttempt(now, fmt.Sprint("w", i))
				}
			}

			logged := ComputeLeaderLiveness(state.LeaderLiveness{}, PeerDiscovered, 0)
			if second < c.heardUntilSecond {
				logged = state.LeaderLiveness{HasStandby: c.heard != unknown, HeardWorkers: max(c.heard, 0)}
			}
			d.RecordHealthCheck(now, false, logged)
			takesOver = takesOver || d.JudgeLeader(now, 0) == LeaderIsolated
		}
		if takesOver != c.wantsTakeover {
			t.Errorf("%s: the standby takes over: %t, want %t", name, takesOver, c.wantsTakeover)
		}
	}
}

func TestFailureDetector_VerdictOfIsolationExpires(t *testing.T) {
	var d FailureDetector
	for now := time.Duration(0); now <= 10*time.Second; now += time.Second {
		d.RecordWorkerAttachAttempt(now, "w1")
		d.RecordHealthCheck(now, false, state.LeaderLiveness{HasStandby: true, LacksWorkers: true})
	}
	for now, want := range map[time.Duration]LeaderVerdict{10 * time.Second: LeaderIsolated, time.Minute: LeaderHealthy} {
		if got := d.JudgeLeader(now, 0); got != want {
			t.Errorf("at %v: got %q, want %q", now, got, want)
		}
	}
}
