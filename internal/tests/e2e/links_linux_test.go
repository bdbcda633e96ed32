package e2e

import (
	"fmt"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/sshhosts"
)

// linkSite consists of the machine "head" and the ssh hosts n1, n2 and so on. Their links have a limited rate.
type linkSite struct {
	*cluster
	hosts *sshhosts.Linked
	nodes []string
}

// newLinkSite starts the machines, for the tests that `make pools` runs. The rate is in the syntax of tc, such as
// "20mbit", or is "none".
func newLinkSite(t *testing.T, nodes int, rate string) *linkSite {
	if os.Getenv("POOL_TESTS") != "full" {
		t.Skip("SKIPPED: make pools runs this test")
	}
	s := &linkSite{cluster: &cluster{world: parallel(t, nil), members: map[string]*process{}}}
	s.hosts = sshhosts.StartLinked(t, millrace, nodes, rate)
	for i := range nodes {
		s.nodes = append(s.nodes, fmt.Sprint("n", i+1))
	}
	return s
}

// on starts Millrace on a machine.
func (s *linkSite) on(host string, args ...string) *process {
	cmd := s.hosts.Command(host, append([]string{"millrace"}, args...)...)
	p := s.spawn(cmd.Path, cmd.Args[1:]...)
	s.members[host+" "+args[0]] = p
	return p
}

// succeeds runs Millrace on the machine "head", and returns its output and its log. The output must fit into a
// pipe's buffer.
func (s *linkSite) succeeds(args ...string) (out, log string) {
	s.Helper()
	p := s.on("head", args...)
	s.exits(p, 0)
	printed, _ := io.ReadAll(p.out)
	return string(printed), p.log.String()
}

// sshList returns the value of --ssh that gives each node one slot.
func (s *linkSite) sshList() string { return "1/" + strings.Join(s.nodes, ",1/") }

// up starts a cluster with one slot on each node and /srv as its data root, and waits for all its workers.
func (s *linkSite) up(flags ...string) *process {
	s.Helper()
	args := []string{"up", "ssh", s.sshList(), "--min", fmt.Sprint(len(s.nodes)), "--data-root", "/srv", "--sandbox", "off", "--log", "info"}
	p := s.on("head", append(args, flags...)...)
	for _, node := range s.nodes {
		s.waitForLog(p, "msg=attached", "host="+node+" ")
	}
	return p
}

// traffic runs a function, and returns the bytes that a machine has received and sent meanwhile.
func (s *linkSite) traffic(host string, during func()) (received, sent int64) {
	receivedBefore, sentBefore := s.hosts.Bytes(host)
	during()
	received, sent = s.hosts.Bytes(host)
	return received - receivedBefore, sent - sentBefore
}

func TestPoolLinksCountBytes(t *testing.T) {
	s := newLinkSite(t, 2, "20mbit")
	s.up()
	const size = 1_000_000
	received, sent := s.traffic("n1", func() {
		if err := s.hosts.Command("head", "sh", "-c", fmt.Sprintf("head -c %d /dev/zero | ssh n1 wc -c", size)).Run(); err != nil {
			t.Error(err)
		}
	})
	if received < size || received > 2*size || sent > size/4 {
		t.Errorf("for %d bytes, n1 has received %d and sent %d", size, received, sent)
	}
}
