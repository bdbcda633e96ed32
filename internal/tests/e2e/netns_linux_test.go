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

// spread is a cluster on a virtual network. The coordinator and the client run on the host c, and the
// workers on other hosts.
type spread struct {
	*cluster
	*gate
	net *network
}

// newSpread starts a coordinator at an address of the host c. It uses the fast gossip timing of a single
// machine, to keep the tests short.
func newSpread(n *network, address string) *spread {
	n.Helper()
	n.world.program = n.on("c", functions)
	c := &cluster{world: n.world, members: map[string]*process{}}
	c.coordinator = c.launch(n.world.program, "coordinator", "--log", "debug", "--listen", address, "--gossip", address,
		"--store", c.path("store"), "--lease", netLease.String(), "--heartbeat", "300ms", "--gossip-profile", "local", "--insecure")
	n.world.env = append(n.world.env, "MILLRACE_SERVER="+c.server())
	return &spread{cluster: c, gate: c.newGate(), net: n}
}

// work starts a worker on a host, and gives the worker the host's name. The worker's flags name only the address
// to join, and not its own address.
func (s *spread) work(host string) {
	s.cluster.Helper()
	s.startProgram(s.net.on(host, functions), host, "--data-root", s.dir, "--insecure", "--gossip-profile", "local")
}

// near creates a network with the coordinator and the named workers in one subnet.
func near(t *testing.T, workers ...string) *spread {
	t.Helper()
	n := newNetwork(parallel(t, nil))
	s := newSpread(n, n.host("c")+":0")
	for _, name := range workers {
		n.host(name)
		s.work(name)
	}
	for _, name := range workers {
		s.attached(name)
	}
	return s
}

// A worker is cut off for longer than its lease, in one or both directions. Its batches move to the other
// worker, its late outcomes do no harm, and it rejoins afterwards.
func TestCutOffWorker(t *testing.T) {
	t.Parallel()
	for name, w := range map[string]way{"both ways": from | to, "nobody hears it": from, "it hears nobody": to} {
		t.Run(name, func(t *testing.T) {
			s := near(t, "w1", "w2")
			id := s.asks("line", 12)
			held := map[string]*question{}
			for len(held) < 2 {
				q := s.next()
				held[q.worker] = q
			}
			s.net.spoil("w1", w, fault{loss: 1})
			began := time.Now()
			held["w1"].pass()
			s.eventually("what w1 holds is taken back", func() bool { return s.holds("w1") == 0 })
			t.Logf("taken back after %v", time.Since(began))
			held["w2"].pass()
			<-time.After(netLease - time.Since(began)) // make the outage outlast the lease, however soon it was detected
			// If the packets from w1 were dropped, w1 could not report its outcome, so w2 must repeat the line.
			if w&from != 0 {
				s.again(held["w1"].line, "w2")
			}
			s.net.spoil("w1", w, fault{})
			began = time.Now()
			s.attached("w1")
			t.Logf("back after %v", time.Since(began))

			more := s.asks("more", 12)
			s.comesBack("w1", "more")
			s.opens()
			s.has(id, "line", 12)
			s.has(more, "more", 12)
			if j := s.job(id); j.GetStats().GetCounters().GetRecordsIn() != 12 || j.GetStats().GetCounters().GetRecordsOut() != 12 {
				t.Errorf("counted %+v", j)
			}
		})
	}
}

// again lets lines pass the gate until the given line arrives from the given worker.
func (s *spread) again(line, worker string) {
	s.cluster.Helper()
	for q := s.next(); ; q = s.next() {
		q.pass()
		if q.line == line && q.worker == worker {
			return
		}
	}
}

// comesBack waits until a line with the given prefix arrives at the gate from the given worker. It blocks all
// other workers meanwhile.
func (s *spread) comesBack(worker, lines string) {
	s.cluster.Helper()
	for {
		q := s.next()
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

// holds returns the number of a worker's leases, as the coordinator sees it.
func (s *spread) holds(name string) int {
	s.cluster.Helper()
	w := s.worker(name)
	return int(w.GetRunning() + w.GetWaiting())
}

// With a fixed batch size, a job writes the same files over a good network and over a slow network with 20 %
// packet loss.
func TestBadNetwork(t *testing.T) {
	s := near(t, "w1", "w2")
	s.opens()
	quiet := s.begin("--function", "ask", "--batch", "5", "-o", s.path("quiet"), s.lines("line", 60))
	s.ends(quiet, "done")
	for _, host := range []string{"c", "w1", "w2"} {
		s.net.spoil(host, from, fault{loss: 0.2, delay: 100 * time.Millisecond})
	}
	began := time.Now()
	bad := s.begin("--function", "ask", "--batch", "5", "-o", s.path("bad"), s.path("line.txt"))
	s.ends(bad, "done")
	t.Logf("took %v", time.Since(began))
	if a, b := s.written("quiet"), s.written("bad"); len(a) != 12 || !slices.Equal(a, b) {
		t.Errorf("it wrote %q, and then %q", a, b)
	}
	if j := s.job(bad); j.GetStats().GetCounters().GetRecordsIn() != 60 || j.GetStats().GetCounters().GetRecordsOut() != 60 {
		t.Errorf("counted %+v", j)
	}
}

// Two workers that can't reach each other still share a job, if the coordinator reaches both.
func TestWorkersApart(t *testing.T) {
	s := near(t, "w1", "w2", "w3")
	s.net.part("w1", "w2")
	id := s.begin("--function", "ask", "--batch", "1", "-o", s.path("out"), "--single", s.lines("line", 12))
	held := map[string]*question{}
	// Wait until each worker has a batch.
	for len(held) < 3 {
		q := s.next()
		held[q.worker] = q
	}
	for _, q := range held {
		q.pass()
	}
	s.opens()
	s.ends(id, "done")
	if got := s.written("out"); len(got) != 1 || got[0] != strings.Join(numbered("line", 12), "\n")+"\n" {
		t.Errorf("it wrote %q", got)
	}
	if j := s.job(id); j.GetStats().GetCounters().GetRecordsIn() != 12 || j.GetStats().GetCounters().GetRecordsOut() != 12 {
		t.Errorf("counted %+v", j)
	}
}

// A worker in another subnet joins the cluster. It advertises the local address that it uses to reach the other
// members.
func TestWorkerBehindARouter(t *testing.T) {
	n := newNetwork(parallel(t, nil))
	s := newSpread(n, n.host("c")+":0")
	n.host("w1")
	address := n.behind("w2")
	s.work("w1")
	s.work("w2")
	s.attached("w1")
	s.attached("w2")
	if said := s.members["w2"].printed["gossip"]; !strings.HasPrefix(said, address+":") {
		t.Errorf("it tells others that it gossips at %s, and is at %s", said, address)
	}
	s.eventually("gossip of w2 is alive", func() bool { return s.worker("w2").GetGossipState() == pb.GossipState_GOSSIP_STATE_ALIVE })
	id := s.asks("line", 8)
	held := map[string]*question{}
	for len(held) < 2 {
		q := s.next()
		held[q.worker] = q
	}
	for _, q := range held {
		q.pass()
	}
	s.opens()
	s.has(id, "line", 8)
}

// A cluster works over IPv6.
func TestIPv6Cluster(t *testing.T) {
	n := newNetwork(parallel(t, nil))
	n.host("c")
	six := n.six("c")
	if six == "" {
		t.Skip("SKIPPED: this kernel has no IPv6")
	}
	s := newSpread(n, "["+six+"]:0")
	n.host("w1")
	s.work("w1")
	s.attached("w1")
	if said := s.members["w1"].printed["gossip"]; !strings.HasPrefix(said, "["+n.six("w1")+"]:") {
		t.Errorf("it is reached at %s", said)
	}
	s.opens()
	s.has(s.asks("line", 3), "line", 3)
}
