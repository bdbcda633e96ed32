package e2e

import (
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/sshhosts"
)

// sshCluster consists of three machines with a real sshd. A user runs Millrace on the machine "head".
type sshCluster struct {
	*cluster
	hosts *sshhosts.Hosts
}

var sshNodes = []string{"node1", "node2"}

// holdScript appends its argument to data/began, and waits until data/go exists. It then prints the argument and
// the name of its machine. It ignores SIGTERM if data/stubborn exists.
const holdScript = `#!/bin/sh
cd /home/try/data
exec 2>/dev/null
[ -e stubborn ] && trap 'echo TERM >>stubborn' TERM
echo $1 >>began
until [ -e go ]; do sleep 0.1; done
echo $1 $(uname -n)
`

var holdJob = []string{"--command", "/home/try/data/hold {}", ":::", "a", "b", "c", "d"}

func newSSHCluster(t *testing.T) *sshCluster {
	s := &sshCluster{&cluster{testEnv: newParallelEnv(t, nil), members: map[string]*process{}}, sshhosts.Start(t)}
	for _, host := range []string{"head", "node1", "node2"} {
		s.hosts.WriteExecutable(host, "data/hold", holdScript)
		s.hosts.WriteExecutable(host, ".bashrc", "printf 'Welcome!'; echo 'You have mail.' >&2\n")
	}
	return s
}

// newSSHClusterForPools is like newSSHCluster, for the tests that `make pools` runs.
func newSSHClusterForPools(t *testing.T) *sshCluster {
	if os.Getenv("POOL_TESTS") != "full" {
		t.Skip("SKIPPED: make pools runs this test")
	}
	return newSSHCluster(t)
}

// spawnOnHead starts Millrace on the machine "head".
func (s *sshCluster) spawnOnHead(args ...string) *process {
	cmd := s.hosts.Command("head", append([]string{"TMPDIR=/home/try/tmp", millraceBinary}, args...)...)
	p := s.spawn(cmd.Path, cmd.Args[1:]...)
	s.members[args[0]] = p
	return p
}

// startHoldJob starts holdJob, and waits until each node runs one batch.
func (s *sshCluster) startHoldJob(hosts string) *process {
	s.Helper()
	p := s.spawnOnHead(append([]string{"run", "--ssh", hosts}, holdJob...)...)
	s.awaitBothNodesBusy()
	return p
}

func (s *sshCluster) awaitBothNodesBusy() {
	s.Helper()
	s.eventually("both nodes run a batch", func() bool {
		return len(s.readDataWords("node1", "began")) > 0 && len(s.readDataWords("node2", "began")) > 0
	})
}

// readDataWords returns the words of a file in the folder "data" on the given machine.
func (s *sshCluster) readDataWords(node, name string) []string {
	text, _ := os.ReadFile(filepath.Join(s.hosts.HomeDir(node), "data", name))
	return strings.Fields(string(text))
}

// releaseAndWantResult lets the batches end, and checks that holdJob's result comes from exactly these nodes.
func (s *sshCluster) releaseAndWantResult(p *process, nodes ...string) {
	s.Helper()
	for _, node := range nodes {
		s.hosts.WriteExecutable(node, "data/go", "")
	}
	s.awaitExit(p, 0)
	out, _ := io.ReadAll(p.out)
	found := regexp.MustCompile(`^a (\w+)\nb (\w+)\nc (\w+)\nd (\w+)\n$`).FindStringSubmatch(string(out))
	if found == nil || !slices.Equal(slices.Compact(slices.Sorted(slices.Values(found[1:]))), nodes) {
		s.Errorf("want a result from %v, got:\n%s\n%s", nodes, out, p.log)
	}
}

// awaitHostsClean waits until the user has no processes left on the machines, and checks that no temporary files
// remain.
func (s *sshCluster) awaitHostsClean(machines ...string) {
	s.Helper()
	for _, host := range machines {
		s.eventually("no process is left on "+host, func() bool { return len(s.hosts.Processes(host)) == 0 })
		if left, _ := os.ReadDir(s.hosts.TempDir(host)); len(left) > 0 {
			s.Errorf("left in /tmp on %s: %v", host, left)
		}
	}
}

func TestSSH_RunsOnRealHostsAndCleansUp(t *testing.T) {
	s := newSSHCluster(t)
	// The last host is given by its IP address, for which known_hosts has no key.
	p := s.startHoldJob("1/node1,1/try@node2,10.79.0.1")
	s.waitForLog(p, "10.79.0.1", "Host key verification failed")
	s.releaseAndWantResult(p, sshNodes...)
	s.awaitHostsClean("head", "node1", "node2")
}

func TestPool_SSHCleansUpAfterKilledRun(t *testing.T) {
	s := newSSHClusterForPools(t)
	s.hosts.WriteExecutable("node1", "data/stubborn", "")
	p := s.startHoldJob("1/node1,1/node2")
	killed := time.Now()
	p.kill()
	s.awaitHostsClean("head", "node1", "node2")
	t.Logf("nothing is left %v after kill -9 (the limit is 5s)", time.Since(killed))
	if len(s.readDataWords("node1", "stubborn")) == 0 {
		t.Error("the program got no SIGTERM")
	}
}

func TestPool_SSHDeadHostCostsOnlyItsRunningBatch(t *testing.T) {
	s := newSSHClusterForPools(t)
	s.hosts.WriteExecutable("node2", "data/hold", strings.Replace(holdScript, "[ -e go ]", "[ -e go ] && mkdir once", 1))
	s.hosts.WriteExecutable("node1", ".bashrc", "until [ -e late ]; do sleep 0.1; done\n")
	p := s.spawnOnHead(append([]string{"run", "--ssh", "1/node1,1/node2", "--events", "data/events"}, holdJob...)...)
	s.eventually("node2 begins alone", func() bool { return len(s.readDataWords("node2", "began")) > 0 })
	s.hosts.WriteExecutable("node1", "late", "")
	s.awaitBothNodesBusy()
	s.hosts.WriteExecutable("node2", "data/go", "")
	s.eventually("its first batch is done", func() bool {
		return strings.Contains(strings.Join(s.readDataWords("head", "events"), ""), `"batches_done":"1"`)
	})
	s.eventually("node2 runs its second batch", func() bool { return len(s.readDataWords("node2", "began")) == 2 })
	s.hosts.KillNode("node2")
	s.waitForLog(p, "node2 is lost")
	s.hosts.WriteExecutable("node1", "data/go", "")
	s.releaseAndWantResult(p, sshNodes...)
	if ran := s.readDataWords("node1", "began"); len(ran) != 3 {
		t.Errorf("node1 ran %v, and node2 %v", ran, s.readDataWords("node2", "began"))
	}
}

func TestPool_SSHDisconnectedHostStopsAndRejoins(t *testing.T) {
	s := newSSHClusterForPools(t)
	p := s.startHoldJob("1/node1,1/node2")
	s.hosts.SetNetworkLinkState("node2", "down")
	s.waitForLog(p, "node2 is lost", "doesn't answer")
	s.awaitHostsClean("node2")
	s.hosts.SetNetworkLinkState("node2", "up")
	s.eventually("node2 works again", func() bool { return len(s.readDataWords("node2", "began")) > 1 })
	s.releaseAndWantResult(p, sshNodes...)
}

func TestPool_SSHCrashedWorkerReconnects(t *testing.T) {
	s := newSSHClusterForPools(t)
	p := s.startHoldJob("1/node1,1/node2")
	for pid, line := range s.hosts.Processes("node2") {
		env, _ := os.ReadFile(fmt.Sprintf("/proc/%d/environ", pid))
		if strings.Contains(line, "millrace worker") && strings.Contains(string(env), "MILLRACE_SUPERVISED=") {
			syscall.Kill(pid, syscall.SIGKILL)
		}
	}
	s.eventually("node2 works again", func() bool { return len(s.readDataWords("node2", "began")) > 1 })
	s.releaseAndWantResult(p, sshNodes...)
	if strings.Contains(p.log.String(), "node2 is lost") {
		t.Errorf("the crash has ended ssh:\n%s", p.log)
	}
}

func TestPool_SSHFailsWithoutUsableHost(t *testing.T) {
	s := newSSHClusterForPools(t)
	s.hosts.WriteExecutable("node2", "bin/uname", "#!/bin/sh\necho Linux sparc64\n")
	s.hosts.WriteExecutable("node2", ".bashrc", "PATH=~/bin:$PATH\n")
	const hosts = "head,nobody@node1,node2"
	said := []string{"no host can be used", "Connection refused", "ssh-copy-id nobody@node1", "it has another processor"}
	s.awaitExit(s.spawnOnHead("up", "ssh", hosts), 1, said...)
	s.awaitExit(s.spawnOnHead(append([]string{"run", "--ssh", hosts}, holdJob...)...), 1, said...)
}

func TestPool_SSHCopiesBinaryOnce(t *testing.T) {
	s := newSSHClusterForPools(t)
	s.releaseAndWantResult(s.startHoldJob("1/node1,1/node2"), sshNodes...)
	took := func(args ...string) time.Duration {
		began := time.Now()
		p := s.spawnOnHead(append(args, holdJob...)...)
		if s.awaitExit(p, 0); strings.Contains(p.log.String(), "copying") {
			t.Errorf("the binary is copied again:\n%s", p.log)
		}
		return time.Since(began)
	}
	s.hosts.WriteExecutable("head", "data/go", "")
	t.Logf("--ssh adds %v (the aim is under 2s)", took("run", "--ssh", "node1,node2")-took("run"))
}

func TestPool_SSHExposesNoTokenOrKey(t *testing.T) {
	s := newSSHClusterForPools(t)
	up := s.spawnOnHead("up", "ssh", "1/node1", "head", "1/node2", "--data-root", "data", "--sandbox", "off", "--idle-exit", "5s", "--log", "debug")
	s.waitForLog(up, "head can't be used")
	s.waitForLog(up, "0 wanted")
	job := s.spawnOnHead(append([]string{"submit", "--wait"}, holdJob...)...)
	s.awaitBothNodesBusy()
	for _, host := range []string{"head", "node1", "node2"} {
		for pid, line := range s.hosts.Processes(host) {
			env, _ := os.ReadFile(fmt.Sprintf("/proc/%d/environ", pid))
			s.wantNoSecret("a process on "+host, line+string(env))
		}
		s.wantNoSecretInFiles(host)
	}
	s.releaseAndWantResult(job, sshNodes...)
	// Idle workers exit, so nothing may remain on the nodes.
	s.awaitHostsClean(sshNodes...)
	s.awaitExit(s.spawnOnHead(append([]string{"submit", "--wait"}, holdJob...)...), 0)
	s.signal(up.cmd, os.Interrupt)
	s.awaitExit(up, 0)
	s.awaitHostsClean("head", "node1", "node2")
	s.wantNoSecret("the log", up.log.String())
}

func (s *sshCluster) wantNoSecret(place, text string) {
	s.Helper()
	if strings.Contains(text, "mr1-") || strings.Contains(text, "PRIVATE KEY") {
		s.Errorf("%s shows a token or a key", place)
	}
}

// wantNoSecretInFiles checks that no new file on a node contains a secret. On the machine "head", it checks only the
// files that other users can read.
func (s *sshCluster) wantNoSecretInFiles(host string) {
	for _, folder := range []string{s.hosts.HomeDir(host), s.hosts.TempDir(host)} {
		filepath.Walk(folder, func(path string, info fs.FileInfo, err error) error {
			if err != nil || !info.Mode().IsRegular() || slices.Contains([]string{"id_ed25519", "millrace"}, info.Name()) {
				return nil
			}
			if text, _ := os.ReadFile(path); host != "head" || info.Mode()&0o044 != 0 {
				s.wantNoSecret(path, string(text))
			}
			return nil
		})
	}
}
