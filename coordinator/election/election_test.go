package election

import (
	"testing"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/state"
)

// The leader keeps writing but fails its health checks, and workers dial the standby at the given seconds.
func TestFailureDetector_LeaderIsIsolatedOnlyIfWorkersKeepDialingStandby(t *testing.T) {
	for name, c := range map[string]struct {
		calls             []time.Duration
		workerless, judge time.Duration
		want              LeaderVerdict
	}{
		"workers keep calling":           {[]time.Duration{1, 4, 7}, 0, 7, LeaderIsolated},
		"no worker calls":                {nil, 0, 60, LeaderHealthy},
		"a new worker is redirected":     {[]time.Duration{60}, 0, 60, LeaderHealthy},
		"two workers, far apart":         {[]time.Duration{1, 60}, 0, 60, LeaderHealthy},
		"the calls have stopped":         {[]time.Duration{1, 4, 7}, 0, 60, LeaderHealthy},
		"the leader has another worker":  {[]time.Duration{1, 4, 7}, 99, 7, LeaderHealthy},
		"that worker is just restarting": {[]time.Duration{1, 4, 7}, 6, 7, LeaderHealthy},
	} {
		loggedAt := func(second time.Duration) state.LeaderLiveness {
			return state.LeaderLiveness{HasStandby: true, LacksWorkers: second >= c.workerless}
		}
		var d FailureDetector
		d.RecordHealthCheck(0, false)
		for _, second := range c.calls {
			d.RecordWorkerAttachAttempt(second*time.Second, loggedAt(second))
		}
		if got := d.JudgeLeader(c.judge*time.Second, 0, loggedAt(c.judge)); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}
