package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/sshhosts"
)

// brokenHostCluster is a pool of three ssh hosts. The first host is broken in two ways: its disk has room for only 1 MB,
// and any command that starts with onGoodHost fails there.
type brokenHostCluster struct {
	*cluster
	hosts *sshhosts.RateLimitedHosts
}

const onGoodHost = `[ $(uname -n) != n1 ] && `

func newBrokenHostCluster(t *testing.T) *brokenHostCluster {
	s := &brokenHostCluster{&cluster{testEnv: newParallelEnv(t, nil), members: map[string]*process{}}, sshhosts.StartRateLimited(t, millraceBinary, 3, "none")}
	for _, host := range []string{"head", "n1", "n2", "n3"} {
		s.hosts.WriteExecutable(host, "data/empty", "")
	}
	s.mountTmpfsOnFirstHost("/tmp")
	return s
}

func (s *brokenHostCluster) mountTmpfsOnFirstHost(folder string) {
	s.Helper()
	if out, err := s.hosts.RootCommand("n1", "mount", "-t", "tmpfs", "-o", "size=1m,mode=1777", "none", folder).CombinedOutput(); err != nil {
		s.Fatalf("%v: %s", err, out)
	}
}

// withNewPool starts a new pool, and calls the given function while the pool runs. The new pool has no workers
// yet.
func (s *brokenHostCluster) withNewPool(use func(), flags ...string) {
	s.Helper()
	cmd := s.hosts.Command("head", append(strings.Fields("millrace up ssh n1 n2 n3 --data-root data --sandbox off --slots 1"), flags...)...)
	up := s.spawn(cmd.Path, cmd.Args[1:]...)
	s.members["up"] = up
	s.waitForLog(up, "0 wanted")
	use()
	s.hosts.Signal("head", "up ssh", syscall.SIGINT)
	s.awaitExit(up, 0)
}

func (s *brokenHostCluster) runOnHead(args ...string) runResult {
	return s.runCommand(s.hosts.Command("head", append([]string{"millrace"}, args...)...))
}

func (s *brokenHostCluster) mustPrint(got runResult, stdout string) {
	s.Helper()
	if got.status != 0 || got.stdout != stdout {
		s.Fatalf("got %+v, want %q\n%s", got, stdout, s.logs())
	}
}

// The hosts share a data root, but on the first host, a subfolder of it lacks the data. Under `make pools`, this test runs
// each job five times.
func TestPool_SSHRetriesOnSecondHost(t *testing.T) {
	needSQL(t)
	s := newBrokenHostCluster(t)
	const createInput = `mkdir -p /srv/data/in && cd /srv/data/in && printf 'v\n1\n2\n' >a.csv && printf 'v\n4\n' >b.csv`
	if out, err := s.hosts.RootCommand("n2", "sh", "-c", createInput).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	s.mountTmpfsOnFirstHost("/srv/data/in")
	program := func(command string, input ...string) []string {
		return append([]string{"--shell", "--command", onGoodHost + command}, input...)
	}
	jobs := []struct {
		args   []string
		stdout string
	}{
		{[]string{"SELECT sum(v) AS s FROM input", "/srv/data/in/*.csv"}, "s\n7\n"},
		{program("echo {}", ":::", "a", "b", "c", "d", "e", "f"), "a\nb\nc\nd\ne\nf\n"},
		{[]string{"--shell", "--command", "head -c 2M /dev/zero 2>/dev/null >$TMPDIR/large && echo {}", ":::", "a", "b"}, "a\nb\n"},
		{program("tail -n 1", "--upload", "/srv/data/in/a.csv", "/srv/data/in/b.csv"), "2\n4\n"},
		{program("tail -n 1 {}", "/srv/data/in/*.csv"), "2\n4\n"},
	}
	n := 3
	if os.Getenv("POOL_TESTS") == "full" {
		n = 5 * len(jobs)
	}
	for i := range n {
		s.withNewPool(func() {
			job := jobs[i%len(jobs)]
			s.mustPrint(s.runOnHead(append([]string{"submit", "--wait"}, job.args...)...), job.stdout)
			if got := s.runOnHead("workers").stdout; !strings.Contains(got, "\nn2-") {
				t.Errorf("want a worker on n2:\n%s", got)
			}
		}, "--data-root=/srv/data", []string{"--max=3", "--max=3", "--max=1"}[i%3])
	}
}

func TestPool_SSHRepeatsNoInvocationWithoutRetries(t *testing.T) {
	s := newBrokenHostCluster(t)
	s.withNewPool(func() {
		got := s.runOnHead("submit", "--wait", "--retries", "0", "--shell", "--command", "echo {} >>/srv/ran; "+onGoodHost+"echo {}",
			":::", "a", "b", "c", "d", "e", "f", "g", "h")
		// The first four failures exclude n1, and the pool then starts a worker on another host.
		if got.status != 1 || !strings.HasSuffix(got.stdout, "g\nh\n") || !strings.Contains(got.stderr, "(on host n1)") {
			t.Fatalf("want failed invocations only on n1: %+v", got)
		}
		if ran, _ := os.ReadFile(s.hosts.SharedDir() + "/ran"); len(strings.Fields(string(ran))) != 8 {
			t.Errorf("an invocation was repeated: %q", ran)
		}
	}, "--idle-exit=1h")
}

// Only the host n1 lacks the shared disk. It has a local folder at the same path, with the same file names, and
// the pool must still refuse it.
func TestPool_SSHRefusesHostWithoutSharedDisk(t *testing.T) {
	s := newBrokenHostCluster(t)
	const unmount = "mkdir -m 777 /srv/out && mount -t tmpfs -o mode=777 none /srv && mkdir -m 777 /srv/out"
	if out, err := s.hosts.RootCommand("n1", "sh", "-c", unmount).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	s.withNewPool(func() {
		s.waitForLog(s.members["up"], "n1 can't be used: /srv on n1 is not the folder that this machine and n")
		s.mustPrint(s.runOnHead("submit", "--wait", "--shell", "--command", "echo {} >/srv/out/ran", ":::", "a"), "")
		if got := s.runOnHead("workers", "drain", "n2"); !strings.Contains(got.stdout, "\nn2-") || !strings.Contains(got.stderr, "may start another") {
			t.Errorf("drain by a host's name: %+v", got)
		}
	}, "--data-root", "/srv", "--max=1", "--idle-exit=1h")
	if ran, _ := os.ReadFile(s.hosts.SharedDir() + "/out/ran"); string(ran) != "a\n" {
		t.Errorf("the shared disk has %q", ran)
	}
	if left, _ := filepath.Glob(s.hosts.SharedDir() + "/.millrace-check*"); len(left) > 0 {
		t.Errorf("left behind: %v", left)
	}
}
