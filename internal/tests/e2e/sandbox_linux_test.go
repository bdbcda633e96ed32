package e2e

import (
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	"github.com/millrace/millrace/internal/tests/canary"
	"github.com/millrace/millrace/internal/tests/storetest"
)

const systemPython = "/usr/bin/python3"

// sandboxCluster is a cluster whose clients may run Python in a sandbox, and whose worker can read a secret.
type sandboxCluster struct {
	*cluster
	keys *canary.Canary
}

// needBubblewrap skips the test unless systemPython can run in a sandbox.
func needBubblewrap(t *testing.T) {
	t.Helper()
	if exec.Command("bwrap", "--unshare-pid", "--ro-bind", "/", "/", systemPython, "-c", "").Run() != nil {
		t.Skip("SKIPPED: bubblewrap doesn't work here, or " + systemPython + " is missing")
	}
}

// newSandboxCluster starts the cluster. Its data root has the scripts of testdata/sandbox.
func (w *testEnv) newSandboxCluster(level sandbox.Level, flags ...string) sandboxCluster {
	w.Helper()
	needSQL(w.T)
	worker := w.binary
	if level == sandbox.LevelLandlock {
		worker = w.writeRestrictedPodScript()
	} else {
		needBubblewrap(w.T)
	}
	if err := os.CopyFS(w.path("data"), os.DirFS("testdata/sandbox")); err != nil {
		w.Fatal(err)
	}
	w.write("data/a.csv", "a\n1\n")
	s := sandboxCluster{w.newCluster(0), canary.New(w.T, w.dir)}
	s.startRestrictedWorker(worker, "w1", append(flags, "--slots", "2", "--sandbox", "on", "--data-root", w.path("data"),
		"--allow-command", systemPython, "--python-env", "default="+systemPython)...)
	s.awaitWorkerReady("w1")
	return s
}

// pythonCommand returns the command line that runs a script of the data root.
func (s sandboxCluster) pythonCommand(script string, args ...any) string {
	return strings.TrimSpace(fmt.Sprintf(`%s "%s" %s`, systemPython, s.path("data/"+script), fmt.Sprintln(args...)))
}

// startPeer starts a job that gets the path of the keys, and waits until the job has created a file.
func (s sandboxCluster) startPeer(script, address, file string) {
	s.Helper()
	id := s.submitAsync("-q", "--command", s.pythonCommand(script, `"`+s.keys.Folder+`"`, address), "data/a.csv")
	s.Cleanup(func() { s.run("cancel", id) })
	s.eventually("the peer listens", func() bool {
		if job := s.job(id); api.Ended(job.GetState()) {
			s.Fatalf("the peer has ended early: %v %s", job.GetState(), job.GetFailure().GetMessage())
		}
		_, err := os.Stat(s.path("data/" + file))
		return err == nil
	})
}

// An invocation hands its {out} to a second job, which swaps a subfolder for a link after the worker has listed {out}.
func TestSandbox_OutSymlinkLeaksNoWorkerFile(t *testing.T) { forEachSandboxLevel(t, testOutSymlink) }

func forEachSandboxLevel(t *testing.T, test func(*testing.T, sandbox.Level)) {
	t.Parallel()
	for _, level := range []sandbox.Level{sandbox.LevelFull, sandbox.LevelLandlock} {
		t.Run(string(level), func(t *testing.T) { test(t, level) })
	}
}

func testOutSymlink(t *testing.T, level sandbox.Level) {
	t.Parallel()
	// The levels run in parallel, and all sandboxes share the names of abstract sockets, so each needs its own name.
	for kind, address := range map[string]string{"an abstract socket": "@pass-" + rand.Text(), "a socket file": "pass.sock"} {
		t.Run(kind, func(t *testing.T) {
			s := newParallelEnv(t, nil).newSandboxCluster(level)
			s.startPeer("once_peer.py", address, "listening")
			got := s.submitAndWait("-q", "--retries", "0", "data/a.csv", "--command", s.pythonCommand("once_make.py", "{out}.bin", address, "{}"),
				"--sql", "SELECT decode(content) AS content FROM input WHERE path LIKE '%key'")
			if got.status != 1 && got.stdout != "content\nx\n" {
				t.Errorf("got %+v", got)
			}
			s.keys.CheckUntouched(t, "the swap")
		})
	}
}

// A peer swaps links and named pipes into {out} while the worker uses it. Each job may succeed or fail, but must end
// without touching the keys. The scripts turn an invocation's moment into the entry to swap, and the time to swap it.
func TestSandbox_SwapsInOutNeverReachKeys(t *testing.T) { forEachSandboxLevel(t, testSwapsInOut) }

func testSwapsInOut(t *testing.T, level sandbox.Level) {
	w := newParallelEnv(t, map[string]string{
		"data/size.py": "def size(file):\n    return {'size': len(file['content'])}\n",
		"data/read.py": "import os, sys\nprint(os.read(os.open(sys.argv[1], os.O_NONBLOCK), 100))\n",
	})
	b := storetest.NewBucket(t, "s3")
	w.extraEnv = append(w.extraEnv, b.Server.Env()...)
	s := w.newSandboxCluster(level, "--data-root", b.URL("out")+"?endpoint="+b.Server.Endpoint())
	s.startPeer("peer.py", "", "peer.sock")
	named := func(folder string) []string { return []string{"-o", folder, "--output-name", "x.bin"} }
	uses := []struct {
		name, out string
		padding   int // the number of other files in a folder
		args      func(run int, trap string) []string
	}{
		{"a folder", "{out}", 100, func(run int, _ string) []string { return named(fmt.Sprint("data/out/", run)) }},
		{"a bucket", "{out}", 100, func(run int, _ string) []string { return named(b.URL(fmt.Sprint("out/", run))) }},
		{"SQL as files", "{out}.bin", 100, func(int, string) []string { return []string{"--sql", "SELECT max(content) FROM input"} }},
		{"SQL as text", "{out}.txt", 100, func(int, string) []string { return []string{"--sql", "SELECT max(line) FROM input"} }},
		{"Python", "{out}.bin", 100, func(int, string) []string { return []string{"--python", w.path("data/size.py") + ":size"} }},
		{"a program that prints", "{out}.bin", 1, func(run int, _ string) []string {
			return append(named(fmt.Sprint("data/out/", run)), "--command", s.pythonCommand("read.py", "{}"))
		}},
		{"a program with {out}", "{out}.bin", 1, func(run int, trap string) []string {
			next := s.pythonCommand("make.py", "folder", trap, run, "{out}.bin", 1, "{}")
			return append(named(fmt.Sprint("data/out/", run)), "--command", next, "--command", s.pythonCommand("read.py", "{}"))
		}},
	}
	run, refused := 0, 0
	for _, use := range uses {
		try := func(shape, trap string, moment int) runResult {
			run++
			maker := s.pythonCommand("make.py", shape, trap, moment, use.out, use.padding, "{}")
			got := s.submitAndWait(append([]string{"-q", "--retries", "0", "data/a.csv", "--command", maker}, use.args(run, trap)...)...)
			what := fmt.Sprintf("a %s into %s, with a %s at moment %d", shape, use.name, trap, moment)
			s.keys.CheckUntouched(t, what)
			if got.status != 0 && got.status != 1 || strings.Contains(got.stderr, "peer.sock") {
				t.Fatalf("%s: %+v", what, got)
			}
			return got
		}
		if got := try("file", "truce", 0); got.status != 0 {
			t.Fatalf("%s fails without a trap: %+v", use.name, got)
		}
		for _, shape := range []string{"file", "folder"} {
			for _, trap := range []string{"link", "pipe"} {
				for moment := range 4 {
					said := try(shape, trap, moment).stderr
					if strings.Contains(said, "path escapes") || strings.Contains(said, "neither a file nor a folder") {
						refused++
					}
				}
			}
		}
	}
	// Under Landlock, the peer can't change {out} even with a descriptor of the folder, so it lays no traps.
	if refused == 0 && level == sandbox.LevelFull {
		t.Errorf("in %d invocations, the worker never met a trap after it had listed {out}", run)
	}
}
