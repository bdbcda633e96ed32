package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// These tests check that jobs end although a worker's link is broken. They use Millrace's real timeouts, so some
// of them spend minutes waiting.

// wrongMTU lets heartbeats and gossip pass, but no full TCP segment.
var wrongMTU = fault{maxBytes: 1400}

// netSite is a cluster on a virtual network whose workers can't see the store, so that they transfer their data
// through the leader.
type netSite struct {
	*cluster
	net       *network
	addresses map[string]string
	args      map[string][]string   // the command line of each host's coordinator or worker
	lives     map[string][]*process // every coordinator or worker that each host has run
}

// newTLSSite starts a cluster with TLS. The first leader is on the host c1, a standby on c2, and each named worker
// on its own host. Commands run on the host "client".
func newTLSSite(w *world, workers ...string) *netSite {
	w.Helper()
	if !longtest.Full() {
		w.Skip("SKIPPED: clusters of processes run in make long")
	}
	s := &netSite{
		cluster: &cluster{world: w, members: map[string]*process{}}, net: newNetwork(w),
		addresses: map[string]string{}, args: map[string][]string{}, lives: map[string][]*process{},
	}
	for _, name := range append([]string{"c1", "c2", "client"}, workers...) {
		s.addresses[name] = s.net.host(name)
		w.Cleanup(func() { s.powerOff(name) })
	}
	w.Cleanup(s.checkLogs)
	if got := w.run("admin", "certs", "pki"); got.status != 0 {
		w.Fatalf("certs: %+v", got)
	}
	first, second := s.addresses["c1"], s.addresses["c2"]
	w.writeToken(first+":7401", first+":7400", second+":7400")
	w.program = s.net.on("client", millrace)
	w.env = append(w.env, "MILLRACE_PKI=pki", "MILLRACE_SERVER="+first+":7400,"+second+":7400")
	s.args["c1"] = []string{"coordinator", "--listen", first + ":7400", "--join", second + ":7401", "--store", w.path("store")}
	s.args["c2"] = []string{"coordinator", "--listen", second + ":7400", "--join", first + ":7401", "--store", w.path("store")}
	s.waitForLog(s.boot("c1"), "this coordinator leads")
	s.waitForLog(s.boot("c2"), "another coordinator leads")
	must.OK(w, os.MkdirAll(w.path("data"), 0o755))
	for _, name := range workers {
		must.OK(w, os.MkdirAll(w.path("temp-"+name), 0o755))
		s.args[name] = []string{
			"worker", "--token", "token", "--name", name, "--host", name, "--slots", "1", "--temp-dir", w.path("temp-" + name),
			"--data-root", w.path("data"), "--allow-command", "*", "--sandbox", "off",
		}
		s.boot(name)
	}
	for _, name := range workers {
		s.waitForLog(s.members[name], "msg=attached")
		s.waitForLog(s.members[name], "coordinator found", second)
	}
	return s
}

// boot starts a host's coordinator or worker, without waiting for it.
func (s *netSite) boot(name string) *process {
	s.Helper()
	// On a busy machine, a coordinator that waits for a core would look like a frozen one.
	program := "nice -n -10 " + millrace
	if s.args[name][0] == "worker" {
		// Only this worker sees the mount, because "ip netns exec" also creates a mount namespace.
		program = `sh -c 'mount -t tmpfs none store && exec "$@"' sh ` + millrace
	}
	p := s.spawn(s.net.on(name, program), append(s.args[name], "--log", "debug")...)
	p.sick = true
	s.members[name] = p
	s.lives[name] = append(s.lives[name], p)
	return p
}

// powerOff kills all processes of a host.
func (s *netSite) powerOff(name string) {
	s.Helper()
	if p := s.members[name]; p != nil {
		p.Signal(syscall.SIGKILL) // it may not have entered the host's namespace yet
		defer p.Wait()
	}
	s.eventually("nothing runs on "+name, func() bool { return s.net.signalHost(name, syscall.SIGKILL) == 0 })
}

// checkLogs fails the test if a process has panicked or exited by itself, and keeps the logs of a failed test.
func (s *netSite) checkLogs() {
	logs := map[string]string{}
	for name, lives := range s.lives {
		for i, p := range lives {
			file := fmt.Sprintf("%s-%d.log", name, i+1)
			logs[file] = p.log.String()
			if p.Wait() != -1 || p.log.Has("panic:") {
				s.Errorf("%s has panicked or exited by itself: see %s", name, file)
			}
		}
	}
	if !s.Failed() {
		return
	}
	dir := must.Get(os.MkdirTemp("", "millrace-logs-"))
	for file, text := range logs {
		harness.WriteFile(s, filepath.Join(dir, file), text)
	}
	s.Logf("the logs are in %s", dir)
}

// show returns what a command prints, for the report of a failure.
func (s *netSite) show(args ...string) string {
	got := s.run(args...)
	return fmt.Sprintf("$ millrace %s\n%s%s", strings.Join(args, " "), got.stdout, got.stderr)
}

// diagnose returns the cluster's view of a job and of the workers.
func (s *netSite) diagnose(id string) string {
	return s.show("get", id) + s.show("get", "--leases", id) + s.show("workers")
}

// beginHeld submits a shell script, and waits until it has started on the worker w1. All invocations of the script are held
// until the test calls release, so that a fault can begin before there is any output.
func (s *netSite) beginHeld(script string, args ...string) (id string, release func()) {
	s.Helper()
	const hold = `ip -o address >>"$DATA/started"; until [ -e "$DATA/go" ]; do sleep .2; done; `
	s.write("data/started", "")
	id = s.begin(append([]string{"--param", "DATA=" + s.path("data"), "--shell", "--command", hold + script}, args...)...)
	s.eventually("the program runs on w1", func() bool { return strings.Contains(s.read("data/started"), s.addresses["w1"]+"/") })
	return id, func() { s.write("data/go", "") }
}

// yields waits for a job, and checks its result.
func (s *netSite) yields(id, want string) {
	s.Helper()
	if got := s.run("result", "-q", id); got.status != 0 || got.stdout != want {
		s.Fatalf("status %d and %d bytes, want %d bytes\n%s%s", got.status, len(got.stdout), len(want), got.stderr, s.diagnose(id))
	}
}

// seqOutput returns what seq prints when it is run once for each number.
func seqOutput(lasts ...int) string {
	var b strings.Builder
	for _, last := range lasts {
		for n := range last {
			fmt.Fprintln(&b, n+1)
		}
	}
	return b.String()
}

// If the leader is briefly unreachable when an upload begins, the upload must not settle on the standby.
func TestNetworkOutageAtTheStartOfAnUpload(t *testing.T) {
	s := newTLSSite(parallel(t, nil), "w1")
	id, release := s.beginHeld("seq {}", ":::", "500000")
	s.net.part("w1", "c1")
	release()
	<-time.After(2 * time.Second) // the outage is too short to end the worker's session
	s.net.setApart("w1", "c1", from|to, false)
	s.yields(id, seqOutput(500_000))
}

// A small output travels on the session, where it blocks the heartbeats behind it. The worker must lose its leases
// even if it keeps reconnecting. This cluster has no TLS, whose handshake needs large packets too.
func TestNetworkDropsSmallOutputs(t *testing.T) {
	n := newNetwork(parallel(t, map[string]string{"data/started": ""}))
	address := n.host("c") + ":7400"
	n.program = n.on("c", millrace)
	n.env = append(n.env, "MILLRACE_SERVER="+address)
	c := &cluster{world: n.world, members: map[string]*process{}}
	c.coordinator = c.launch(n.program, "coordinator", "--insecure", "--listen", address, "--store", c.path("store"))
	c.hideStore()
	s := &netSite{cluster: c, net: n, addresses: map[string]string{}}
	for _, name := range []string{"w1", "w2"} {
		s.addresses[name] = n.host(name)
		c.startProgram(n.on(name, millrace), name, "--insecure", "--host", name, "--data-root", c.path("data"), "--allow-command", "*", "--sandbox", "off")
		c.attached(name)
	}
	id, release := s.beginHeld("seq {}", ":::", "5001", "5002", "5003", "5004", "5005", "5006")
	s.net.spoil("w1", from, wrongMTU)
	release()
	s.eventually("w1 is not ready, for a stated reason, and has lost its leases", func() bool {
		w := s.worker("w1")
		return w.GetState() != pb.WorkerState_WORKER_STATE_READY && w.GetReason() != "" && w.GetRunning() == 0
	})
	s.yields(id, seqOutput(5001, 5002, 5003, 5004, 5005, 5006))
}

// A large output has its own connection, so the session stays healthy. The worker must give the upload up, so that
// the other worker can repeat the batch.
func TestNetworkDropsLargeOutputs(t *testing.T) {
	s := newTLSSite(parallel(t, nil), "w1", "w2")
	s.patience = 2 * patience // w1 may hold both batches
	id, release := s.beginHeld("seq {}", ":::", "500000", "500001")
	s.net.spoil("w1", from, wrongMTU)
	release()
	s.yields(id, seqOutput(500_000, 500_001))
}

// If no upload of the only worker arrives, the job fails after its retries. The link is at fault, so no record is
// dead-lettered, even though --max-bad would allow it.
func TestNetworkDropsEveryUpload(t *testing.T) {
	s := newTLSSite(parallel(t, nil), "w1")
	s.patience = 2 * patience // for two attempts
	id, release := s.beginHeld("seq {}", "--retries", "1", "--max-bad", "10", ":::", "500000")
	s.net.spoil("w1", from, wrongMTU)
	release()
	got := s.run("result", "-q", id)
	s.Log(s.diagnose(id))
	s.fails(got, "link to the coordinator")
	job := s.job(id)
	if job.GetState() != pb.JobState_JOB_STATE_FAILED || job.GetFailureClass() != pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE {
		t.Errorf("the job is %v with the class %v", job.GetState(), job.GetFailureClass())
	}
	if stats := job.GetStats(); len(stats.GetSkipped()) > 0 || stats.GetCounters().GetRecordsSkipped() > 0 {
		t.Errorf("a record was blamed: %v", stats)
	}
	if runs := strings.Count(s.read("data/started"), s.addresses["w1"]+"/"); runs != 2 {
		t.Errorf("the program ran %d times, want 2", runs)
	}
}
