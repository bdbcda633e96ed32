package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const (
	// makeRowsSQL writes 480,000 rows into 16 files, and checksumRowsSQL computes a checksum that depends on the rows' order.
	makeRowsSQL     = "SELECT range AS id, md5(range::VARCHAR) AS v FROM range(480000)"
	checksumRowsSQL = "SELECT count(*), sum(hash(id, v, place)) FROM (SELECT *, row_number() OVER (%s) AS place FROM input)"
	sortRowsSQL     = "FROM input ORDER BY v"
)

// sortAndMeasure checks that a command sorts the rows in the same way as a single DuckDB process. It returns the command's
// log, and the bytes that each machine has received and sent.
func (s *slowLinkCluster) sortAndMeasure(command ...string) (log string, received, sent map[string]int64) {
	s.Helper()
	if _, err := os.Stat(filepath.Join(s.hosts.SharedDir(), "in")); err != nil {
		s.mustRunOnHead("run", "SELECT *, id % 16 AS file FROM ("+makeRowsSQL+")", "-o", "/srv/in", "--output-format", "parquet", "--partition-by", "file")
	}
	received, sent = map[string]int64{}, map[string]int64{}
	machines := append([]string{"head"}, s.nodes...)
	for _, host := range machines {
		received[host], sent[host] = s.hosts.NetworkBytes(host)
	}
	_, log = s.mustRunOnHead(append(command, sortRowsSQL, "/srv/in", "-o", "/srv/out", "--output-format", "parquet", "--overwrite")...)
	for _, host := range machines {
		in, out := s.hosts.NetworkBytes(host)
		received[host], sent[host] = in-received[host], out-sent[host]
	}
	got, _ := s.mustRunOnHead("run", "--batch", "1/1", fmt.Sprintf(checksumRowsSQL, ""), "/srv/out")
	want, _ := s.mustRunOnHead("run", "--batch", "1/1", fmt.Sprintf(checksumRowsSQL, "ORDER BY v"), "/srv/in")
	if got != want {
		s.Errorf("got %q, want %q\n%s", got, want, log)
	}
	s.Logf("received %v, sent %v\n%s", received, sent, log)
	return log, received, sent
}

// closePorts blocks all ports of a node except for ssh.
func (s *slowLinkCluster) closePorts(node string) {
	const rules = "add table inet f; add chain inet f in { type filter hook input priority 0; }; add rule inet f in iif eth0 tcp dport != 22 tcp flags syn / syn,ack drop"
	if out, err := s.hosts.RootCommand(node, "nft", rules).CombinedOutput(); err != nil {
		s.Fatalf("nft: %v\n%s", err, out)
	}
}

func TestPool_ShuffleBypassesCoordinator(t *testing.T) {
	s := newSlowLinkCluster(t, 8, "20mbit")
	s.startPool()
	_, received, sent := s.sortAndMeasure("submit", "--wait")
	var exchanged int64
	for _, node := range s.nodes {
		exchanged += received[node]
	}
	if head := max(received["head"], sent["head"]); head > exchanged/20 {
		t.Errorf("%d of %d bytes have passed the coordinator", head, exchanged)
	}
	for _, node := range s.nodes {
		if busiest := max(received[node], sent[node]); busiest > exchanged/4 {
			t.Errorf("%d of %d bytes have passed %s in one direction", busiest, exchanged, node)
		}
	}
}

// A port that drops packets is noticed only when a connection times out. Speculative attempts could finish the first job
// before then, without the store, so only the second job may start them.
func TestPool_ShuffleUsesStoreForClosedPort(t *testing.T) {
	s := newSlowLinkCluster(t, 4, "none")
	s.closePorts("n2")
	up := s.startPool()
	for _, flags := range [][]string{{"--speculate=false"}, nil} {
		log, received, _ := s.sortAndMeasure(append([]string{"submit", "--wait"}, flags...)...)
		if strings.Contains(log, "started again") {
			t.Error("the job has started again")
		}
		var exchanged int64
		for _, node := range s.nodes {
			exchanged += received[node]
		}
		if received["head"] < exchanged/20 || received["head"] > exchanged*3/4 {
			t.Errorf("the coordinator has received %d of %d bytes, which is not the part of one worker", received["head"], exchanged)
		}
	}
	if n := strings.Count(up.log.String(), "which moves them to the store"); n != 1 {
		t.Errorf("there were %d migrations, want 1\n%s", n, up.log)
	}
}

func TestPool_RunSSHShufflesBetweenHosts(t *testing.T) {
	s := newSlowLinkCluster(t, 4, "none")
	command := []string{"run", "--ssh", s.sshList()}
	_, direct, _ := s.sortAndMeasure(command...)
	_, indirect, _ := s.sortAndMeasure(slices.Concat(command, []string{"--exchange-port", "none"})...)
	// The head receives the result in both cases, so its traffic drops only by a part.
	if direct["head"] > indirect["head"]*2/3 {
		t.Errorf("the origin has received %d bytes, and %d without ports", direct["head"], indirect["head"])
	}
}
