package e2e

import (
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

// These tests run a cluster over a virtual network, and inject faults into it. They need root, and skip
// otherwise.

// netLease is the lease time in these tests.
const netLease = 2 * time.Second

// gatedNetCluster is a cluster on a virtual network. The coordinator and the client run on the host c, and the
// workers on other hosts.
type gatedNetCluster struct {
	*cluster
	*gate
	net *network
}

// newGatedNetCluster starts a coordinator at an address of the host c. It uses the fast gossip timing of a single
// machine, to keep the tests short.
func newGatedNetCluster(n *network, address string) *gatedNetCluster {
	n.Helper()
	n.testEnv.binary = n.wrapForHost("c", functionsBinary)
	c := &cluster{testEnv: n.testEnv, members: map[string]*process{}}
	c.coordinator = c.spawnAndAwaitStartup(n.testEnv.binary, "coordinator", "--log", "debug", "--listen", address, "--gossip", address,
		"--store", c.path("store"), "--lease", netLease.String(), "--heartbeat", "300ms", "--gossip-profile", "local", "--insecure")
	n.testEnv.extraEnv = append(n.testEnv.extraEnv, "MILLRACE_SERVER="+c.serverAddress())
	return &gatedNetCluster{cluster: c, gate: c.newGate(), net: n}
}

// startWorkerOn starts a worker on a host, and gives the worker the host's name. The worker's flags name only the address
// to join, and not its own address.
func (s *gatedNetCluster) startWorkerOn(host string) {
	s.cluster.Helper()
	s.startRestrictedWorker(s.net.wrapForHost(host, functionsBinary), host, "--data-root", s.dir, "--insecure", "--gossip-profile", "local")
}

// newOneSubnetCluster creates a network with the coordinator and the named workers in one subnet.
func newOneSubnetCluster(t *testing.T, workers ...string) *gatedNetCluster {
	t.Helper()
	n := newNetwork(newParallelEnv(t, nil))
	s := newGatedNetCluster(n, n.addHost("c")+":0")
	for _, name := range workers {
		n.addHost(name)
		s.startWorkerOn(name)
	}
	for _, name := range workers {
		s.awaitWorkerReady(name)
	}
	return s
}

// A worker is cut off for longer than its lease, in one or both directions. Its batches move to the other
// worker, its late outcomes do no harm, and it rejoins afterwards.
func TestNetwork_PartitionedWorkerLosesLeasesAndRejoins(t *testing.T) {
	t.Parallel()
	for name, w := range map[string]linkDirection{"both ways": outgoing | incoming, "nobody hears it": outgoing, "it hears nobody": incoming} {
		t.Run(name, func(t *testing.T) {
			s := newOneSubnetCluster(t, "w1", "w2")
			id := s.submitGatedJob("line", 12)
			held := map[string]*gatedCall{}
			for len(held) < 2 {
				q := s.nextCall()
				held[q.worker] = q
			}
			s.net.setLinkFault("w1", w, linkFault{lossRate: 1})
			began := time.Now()
			held["w1"].pass()
			s.eventually("what w1 holds is taken back", func() bool { return s.leaseCount("w1") == 0 })
			t.Logf("taken back after %v", time.Since(began))
			held["w2"].pass()
			time.Sleep(netLease - time.Since(began)) // make the outage outlast the lease, however soon it was detected
			// If the packets from w1 were dropped, w1 could not report its outcome, so w2 must repeat the line.
			if w&outgoing != 0 {
				s.passUntilRepeated(held["w1"].line, "w2")
			}
			s.net.setLinkFault("w1", w, linkFault{})
			began = time.Now()
			s.awaitWorkerReady("w1")
			t.Logf("back after %v", time.Since(began))

			more := s.submitGatedJob("more", 12)
			s.awaitCallFrom("w1", "more")
			s.open()
			s.wantNumberedResult(id, "line", 12)
			s.wantNumberedResult(more, "more", 12)
			if j := s.job(id); j.GetStats().GetCounters().GetRecordsIn() != 12 || j.GetStats().GetCounters().GetRecordsOut() != 12 {
				t.Errorf("counted %+v", j)
			}
		})
	}
}

// passUntilRepeated lets lines pass the gate until the given line arrives from the given worker.
func (s *gatedNetCluster) passUntilRepeated(line, worker string) {
	s.cluster.Helper()
	for q := s.nextCall(); ; q = s.nextCall() {
		q.pass()
		if q.line == line && q.worker == worker {
			return
		}
	}
}

// awaitCallFrom waits until a line with the given prefix arrives at the gate from the given worker. It blocks all
// other workers meanwhile.
func (s *gatedNetCluster) awaitCallFrom(worker, lines string) {
	s.cluster.Helper()
	for {
		q := s.nextCall()
		if q.worker != worker {
			defer q.pass()
			continue
		}
		q.pass()
		if strings.HasPrefix(q.line, lines) {
			return
		}
	}
}

// leaseCount returns the number of a worker's leases, as the coordinator sees it.
func (s *gatedNetCluster) leaseCount(name string) int {
	s.cluster.Helper()
	w := s.worker(name)
	return int(w.GetRunning() + w.GetWaiting())
}

// With a fixed batch size, a job writes the same files over a good network and over a slow network with 20 %
// packet loss.
func TestNetwork_PacketLossDoesNotChangeOutput(t *testing.T) {
	s := newOneSubnetCluster(t, "w1", "w2")
	s.open()
	quiet := s.submitAsync("--function", "ask", "--batch", "5", "-o", s.path("quiet"), s.writeLines("line", 60))
	s.awaitJobEnd(quiet, "done")
	for _, host := range []string{"c", "w1", "w2"} {
		s.net.setLinkFault(host, outgoing, linkFault{lossRate: 0.2, delay: 100 * time.Millisecond})
	}
	began := time.Now()
	bad := s.submitAsync("--function", "ask", "--batch", "5", "-o", s.path("bad"), s.path("line.txt"))
	s.awaitJobEnd(bad, "done")
	t.Logf("took %v", time.Since(began))
	if a, b := s.readCommittedOutput("quiet"), s.readCommittedOutput("bad"); len(a) != 12 || !slices.Equal(a, b) {
		t.Errorf("it wrote %q, and then %q", a, b)
	}
	if j := s.job(bad); j.GetStats().GetCounters().GetRecordsIn() != 60 || j.GetStats().GetCounters().GetRecordsOut() != 60 {
		t.Errorf("counted %+v", j)
	}
}

// Two workers that can't reach each other still share a job, if the coordinator reaches both.
func TestNetwork_WorkersNeedNotReachEachOther(t *testing.T) {
	s := newOneSubnetCluster(t, "w1", "w2", "w3")
	s.net.partition("w1", "w2")
	id := s.submitAsync("--function", "ask", "--batch", "1", "-o", s.path("out"), "--single", s.writeLines("line", 12))
	held := map[string]*gatedCall{}
	// Wait until each worker has a batch.
	for len(held) < 3 {
		q := s.nextCall()
		held[q.worker] = q
	}
	for _, q := range held {
		q.pass()
	}
	s.open()
	s.awaitJobEnd(id, "done")
	if got := s.readCommittedOutput("out"); len(got) != 1 || got[0] != strings.Join(numberedLines("line", 12), "\n")+"\n" {
		t.Errorf("it wrote %q", got)
	}
	if j := s.job(id); j.GetStats().GetCounters().GetRecordsIn() != 12 || j.GetStats().GetCounters().GetRecordsOut() != 12 {
		t.Errorf("counted %+v", j)
	}
}

// A worker in another subnet joins the cluster. It advertises the local address that it uses to reach the other
// members.
func TestNetwork_WorkerJoinsFromOtherSubnet(t *testing.T) {
	n := newNetwork(newParallelEnv(t, nil))
	s := newGatedNetCluster(n, n.addHost("c")+":0")
	n.addHost("w1")
	address := n.addHostBehindRouter("w2")
	s.startWorkerOn("w1")
	s.startWorkerOn("w2")
	s.awaitWorkerReady("w1")
	s.awaitWorkerReady("w2")
	if said := s.members["w2"].startupFields["gossip"]; !strings.HasPrefix(said, address+":") {
		t.Errorf("it tells others that it gossips at %s, and is at %s", said, address)
	}
	s.eventually("gossip of w2 is alive", func() bool { return s.worker("w2").GetGossipState() == pb.GossipState_GOSSIP_STATE_ALIVE })
	id := s.submitGatedJob("line", 8)
	held := map[string]*gatedCall{}
	for len(held) < 2 {
		q := s.nextCall()
		held[q.worker] = q
	}
	for _, q := range held {
		q.pass()
	}
	s.open()
	s.wantNumberedResult(id, "line", 8)
}

// A cluster works over IPv6.
func TestNetwork_ClusterRunsOverIPv6(t *testing.T) {
	n := newNetwork(newParallelEnv(t, nil))
	n.addHost("c")
	six := n.ipv6Address("c")
	if six == "" {
		t.Skip("SKIPPED: this kernel has no IPv6")
	}
	s := newGatedNetCluster(n, "["+six+"]:0")
	n.addHost("w1")
	s.startWorkerOn("w1")
	s.awaitWorkerReady("w1")
	if said := s.members["w1"].startupFields["gossip"]; !strings.HasPrefix(said, "["+n.ipv6Address("w1")+"]:") {
		t.Errorf("it is reached at %s", said)
	}
	s.open()
	s.wantNumberedResult(s.submitGatedJob("line", 3), "line", 3)
}
