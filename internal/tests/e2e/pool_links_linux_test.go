package e2e

import (
	"fmt"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/sshhosts"
)

// slowLinkCluster consists of the machine "head" and the ssh hosts n1, n2 and so on. Their links have a limited rate.
type slowLinkCluster struct {
	*cluster
	hosts *sshhosts.RateLimitedHosts
	nodes []string
}

// newSlowLinkCluster starts the machines, for the tests that `make pools` runs. The rate is in the syntax of tc, such as
// "20mbit", or is "none".
func newSlowLinkCluster(t *testing.T, nodes int, rate string) *slowLinkCluster {
	if os.Getenv("POOL_TESTS") != "full" {
		t.Skip("SKIPPED: make pools runs this test")
	}
	s := &slowLinkCluster{cluster: &cluster{testEnv: newParallelEnv(t, nil), members: map[string]*process{}}}
	s.hosts = sshhosts.StartRateLimited(t, millraceBinary, nodes, rate)
	for i := range nodes {
		s.nodes = append(s.nodes, fmt.Sprint("n", i+1))
	}
	return s
}

// spawnOn starts Millrace on a machine.
func (s *slowLinkCluster) spawnOn(host string, args ...string) *process {
	cmd := s.hosts.Command(host, append([]string{"millrace"}, args...)...)
	p := s.spawn(cmd.Path, cmd.Args[1:]...)
	s.members[host+" "+args[0]] = p
	return p
}

// mustRunOnHead runs Millrace on the machine "head", and returns its output and its log. The output must fit into a
// pipe's buffer.
func (s *slowLinkCluster) mustRunOnHead(args ...string) (out, log string) {
	s.Helper()
	p := s.spawnOn("head", args...)
	s.awaitExit(p, 0)
	printed, _ := io.ReadAll(p.out)
	return string(printed), p.log.String()
}

// sshList returns the value of --ssh that gives each node one slot.
func (s *slowLinkCluster) sshList() string { return "1/" + strings.Join(s.nodes, ",1/") }

// startPool starts a cluster with one slot on each node and /srv as its data root, and waits for all its workers.
func (s *slowLinkCluster) startPool(flags ...string) *process {
	s.Helper()
	args := []string{"up", "ssh", s.sshList(), "--min", fmt.Sprint(len(s.nodes)), "--data-root", "/srv", "--sandbox", "off", "--log", "info"}
	p := s.spawnOn("head", append(args, flags...)...)
	for _, node := range s.nodes {
		s.waitForLog(p, "msg=attached", "host="+node+" ")
	}
	return p
}

// measureTraffic runs a function, and returns the bytes that a machine has received and sent meanwhile.
func (s *slowLinkCluster) measureTraffic(host string, during func()) (received, sent int64) {
	receivedBefore, sentBefore := s.hosts.NetworkBytes(host)
	during()
	received, sent = s.hosts.NetworkBytes(host)
	return received - receivedBefore, sent - sentBefore
}

func TestPool_SimulatedLinksCountTransferredBytes(t *testing.T) {
	s := newSlowLinkCluster(t, 2, "20mbit")
	s.startPool()
	const size = 1_000_000
	received, sent := s.measureTraffic("n1", func() {
		if err := s.hosts.Command("head", "sh", "-c", fmt.Sprintf("head -c %d /dev/zero | ssh n1 wc -c", size)).Run(); err != nil {
			t.Error(err)
		}
	})
	if received < size || received > 2*size || sent > size/4 {
		t.Errorf("for %d bytes, n1 has received %d and sent %d", size, received, sent)
	}
}
