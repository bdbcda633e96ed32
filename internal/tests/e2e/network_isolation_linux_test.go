package e2e

import (
	"strings"
	"testing"
	"time"
)

// In these tests, a coordinator loses its network but keeps its access to the store.

// newIsolationCluster starts two coordinators and the worker w1. The store is in memory, because a write that waits for
// a busy disk may cause a failover during a partition.
func newIsolationCluster(t *testing.T) *netCluster {
	w := newParallelEnv(t, nil)
	w.mountTmpfs("store")
	return newTLSNetCluster(w, "w1")
}

// checkElections waits until the cluster is healthy, and checks how often each coordinator has become the leader.
func (s *netCluster) checkElections(want map[string]int) {
	s.Helper()
	s.awaitHealthy("w1")
	for host, times := range want {
		if got := strings.Count(s.members[host].log.String(), "this coordinator leads"); got != times {
			s.Errorf("%s became the leader %d times, want %d", host, got, times)
		}
	}
}

func TestNetwork_IsolatedStandbyDoesNotDeposeBusyLeader(t *testing.T) {
	s := newIsolationCluster(t)
	repair := isolationFault.inject(s, "c2", "")
	items := seqOutput(30)
	s.wantSuccess(s.submitAndWait(append([]string{"-q", "--shell", "--command", "sleep 1; echo {}", ":::"}, strings.Fields(items)...)...), items)
	repair()
	s.checkElections(map[string]int{"c1": 1, "c2": 0})
}

func TestNetwork_IsolatedStandbyDoesNotDeposeIdleLeader(t *testing.T) {
	s := newIsolationCluster(t)
	repair := isolationFault.inject(s, "c2", "")
	time.Sleep(30 * time.Second) // the fault outlasts the timeouts of gossip and keepalive
	repair()
	s.checkElections(map[string]int{"c1": 1, "c2": 0})
}

// The old leader becomes an isolated standby, and must not take the leadership back.
func TestNetwork_IsolatedLeaderIsReplacedOnce(t *testing.T) {
	s := newIsolationCluster(t)
	items := seqOutput(20)
	id, release := s.submitHeldScript("sleep 1; echo {}", append([]string{":::"}, strings.Fields(items)...)...)
	repair := isolationFault.inject(s, "c1", "")
	began := time.Now()
	s.waitForLog(s.members["c2"], "this coordinator leads")
	t.Logf("the standby took over after %v", time.Since(began))

	release()
	s.wantResult(id, items)
	repair()
	s.checkElections(map[string]int{"c1": 1, "c2": 1})
}
