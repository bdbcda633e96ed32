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
var wrongMTU = linkFault{maxPacketBytes: 1400}

// netCluster is a cluster on a virtual network whose workers can't see the store, so that they transfer their data
// through the leader.
type netCluster struct {
	*cluster
	net             *network
	addresses       map[string]string
	argsByHost      map[string][]string   // the command line of each host's coordinator or worker
	processesByHost map[string][]*process // every coordinator or worker that each host has run
}

// newTLSNetCluster starts a cluster with TLS. The first leader is on the host c1, a standby on c2, and each named worker
// on its own host. Commands run on the host "client".
func newTLSNetCluster(w *testEnv, workers ...string) *netCluster {
	w.Helper()
	longtest.SkipCostly(w)
	s := &netCluster{
		cluster: &cluster{testEnv: w, members: map[string]*process{}}, net: newNetwork(w),
		addresses: map[string]string{}, argsByHost: map[string][]string{}, processesByHost: map[string][]*process{},
	}
	for _, name := range append([]string{"c1", "c2", "client"}, workers...) {
		s.addresses[name] = s.net.addHost(name)
		w.Cleanup(func() { s.powerOff(name) })
	}
	w.Cleanup(s.checkLogs)
	if got := w.run("admin", "certs", "pki"); got.status != 0 {
		w.Fatalf("certs: %+v", got)
	}
	first, second := s.addresses["c1"], s.addresses["c2"]
	w.writeToken(first+":7401", first+":7400", second+":7400")
	w.binary = s.net.wrapForHost("client", millraceBinary)
	w.extraEnv = append(w.extraEnv, "MILLRACE_PKI=pki", "MILLRACE_SERVER="+first+":7400,"+second+":7400")
	s.argsByHost["c1"] = []string{"coordinator", "--listen", first + ":7400", "--join", second + ":7401", "--store", w.path("store")}
	s.argsByHost["c2"] = []string{"coordinator", "--listen", second + ":7400", "--join", first + ":7401", "--store", w.path("store")}
	s.waitForLog(s.boot("c1"), "this coordinator leads")
	s.waitForLog(s.boot("c2"), "another coordinator leads")
	must.OK(w, os.MkdirAll(w.path("data"), 0o755))
	for _, name := range workers {
		must.OK(w, os.MkdirAll(w.path("temp-"+name), 0o755))
		s.argsByHost[name] = []string{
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
func (s *netCluster) boot(name string) *process {
	s.Helper()
	// On a busy machine, a coordinator that waits for a core would look like a frozen one.
	program := "nice -n -10 " + millraceBinary
	if s.argsByHost[name][0] == "worker" {
		// Only this worker sees the mount, because "ip netns exec" also creates a mount namespace.
		program = `sh -c 'mount -t tmpfs none store && exec "$@"' sh ` + millraceBinary
	}
	p := s.spawn(s.net.wrapForHost(name, program), append(s.argsByHost[name], "--log", "debug")...)
	p.mayLogErrors = true
	s.members[name] = p
	s.processesByHost[name] = append(s.processesByHost[name], p)
	return p
}

// powerOff kills all processes of a host.
func (s *netCluster) powerOff(name string) {
	s.Helper()
	if p := s.members[name]; p != nil {
		p.Signal(syscall.SIGKILL) // it may not have entered the host's namespace yet
		defer p.Wait()
	}
	s.eventually("nothing runs on "+name, func() bool { return s.net.signalHost(name, syscall.SIGKILL) == 0 })
}

// checkLogs fails the test if a process has panicked or exited by itself, and keeps the logs of a failed test.
func (s *netCluster) checkLogs() {
	logs := map[string]string{}
	for name, lives := range s.processesByHost {
		for i, p := range lives {
			file := fmt.Sprintf("%s-%d.log", name, i+1)
			logs[file] = p.log.String()
			if p.Wait() != -1 || p.log.HasLineWith("panic:") {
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

// commandTranscript returns what a command prints, for the report of a failure.
func (s *netCluster) commandTranscript(args ...string) string {
	got := s.run(args...)
	return fmt.Sprintf("$ millrace %s\n%s%s", strings.Join(args, " "), got.stdout, got.stderr)
}

// diagnose returns the cluster's view of a job and of the workers.
func (s *netCluster) diagnose(id string) string {
	return s.commandTranscript("get", id) + s.commandTranscript("get", "--leases", id) + s.commandTranscript("workers")
}

// submitHeldScript submits a shell script, and waits until it has started on the worker w1. All invocations of the
// script are held until the test calls release, so that a fault can begin before there is any output.
func (s *netCluster) submitHeldScript(script string, args ...string) (id string, release func()) {
	s.Helper()
	const hold = `ip -o address >>"$DATA/started"; until [ -e "$DATA/go" ]; do sleep .2; done; `
	s.write("data/started", "")
	id = s.submitAsync(append([]string{"--param", "DATA=" + s.path("data"), "--shell", "--command", hold + script}, args...)...)
	s.eventually("the program runs on w1", func() bool { return strings.Contains(s.read("data/started"), s.addresses["w1"]+"/") })
	return id, func() { s.write("data/go", "") }
}

// wantResult waits for a job, and checks its result.
func (s *netCluster) wantResult(id, want string) {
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
func TestNetwork_UploadSurvivesBriefLeaderOutage(t *testing.T) {
	s := newTLSNetCluster(newParallelEnv(t, nil), "w1")
	id, release := s.submitHeldScript("seq {}", ":::", "500000")
	s.net.partition("w1", "c1")
	release()
	time.Sleep(2 * time.Second) // the outage is too short to end the worker's session
	s.net.setPartition("w1", "c1", outgoing|incoming, false)
	s.wantResult(id, seqOutput(500_000))
}

// A small output travels on the session, where it blocks the heartbeats behind it. The worker must lose its leases
// even if it keeps reconnecting. This cluster has no TLS, whose handshake needs large packets too.
func TestNetwork_StalledSessionLosesLeases(t *testing.T) {
	n := newNetwork(newParallelEnv(t, map[string]string{"data/started": ""}))
	address := n.addHost("c") + ":7400"
	n.binary = n.wrapForHost("c", millraceBinary)
	n.extraEnv = append(n.extraEnv, "MILLRACE_SERVER="+address)
	c := &cluster{testEnv: n.testEnv, members: map[string]*process{}}
	c.coordinator = c.spawnAndAwaitStartup(n.binary, "coordinator", "--insecure", "--listen", address, "--store", c.path("store"))
	c.hideStore()
	s := &netCluster{cluster: c, net: n, addresses: map[string]string{}}
	for _, name := range []string{"w1", "w2"} {
		s.addresses[name] = n.addHost(name)
		c.startRestrictedWorker(n.wrapForHost(name, millraceBinary), name, "--insecure", "--host", name, "--data-root", c.path("data"), "--allow-command", "*", "--sandbox", "off")
		c.awaitWorkerReady(name)
	}
	id, release := s.submitHeldScript("seq {}", ":::", "5001", "5002", "5003", "5004", "5005", "5006")
	s.net.setLinkFault("w1", outgoing, wrongMTU)
	release()
	s.eventually("w1 is not ready, for a stated reason, and has lost its leases", func() bool {
		w := s.worker("w1")
		return w.GetState() != pb.WorkerState_WORKER_STATE_READY && w.GetReason() != "" && w.GetRunning() == 0
	})
	s.wantResult(id, seqOutput(5001, 5002, 5003, 5004, 5005, 5006))
}

// A large output has its own connection, so the session stays healthy. The worker must give the upload up, so that
// the other worker can repeat the batch.
func TestNetwork_StalledUploadMovesBatchToOtherWorker(t *testing.T) {
	s := newTLSNetCluster(newParallelEnv(t, nil), "w1", "w2")
	s.waitTimeout = 2 * defaultWaitTimeout // w1 may hold both batches
	id, release := s.submitHeldScript("seq {}", ":::", "500000", "500001")
	s.net.setLinkFault("w1", outgoing, wrongMTU)
	release()
	s.wantResult(id, seqOutput(500_000, 500_001))
}

// If no upload of the only worker arrives, the job fails after its retries. The link is at fault, so no record is
// dead-lettered, even though --max-bad would allow it.
func TestNetwork_StalledUploadsFailJobWithoutDeadLetters(t *testing.T) {
	s := newTLSNetCluster(newParallelEnv(t, nil), "w1")
	s.waitTimeout = 2 * defaultWaitTimeout // for two attempts
	id, release := s.submitHeldScript("seq {}", "--retries", "1", "--max-bad", "10", ":::", "500000")
	s.net.setLinkFault("w1", outgoing, wrongMTU)
	release()
	got := s.run("result", "-q", id)
	s.Log(s.diagnose(id))
	s.wantFailure(got, "link to the coordinator")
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
