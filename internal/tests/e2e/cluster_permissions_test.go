//go:build unix

package e2e

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

// A job waits, and shows why, while no worker has its function. It runs when a worker with the function
// joins.
func TestScheduling_JobWaitsForWorkerWithFunction(t *testing.T) {
	w := newParallelEnv(t, nil)
	c := w.newCluster(1)
	w.binary = functionsBinary
	id := c.submitAsync("--function", "same", c.writeLines("line", 4), "--batch", "1/2")
	c.eventually("explain says what is missing", func() bool {
		got := c.run("get", "--explain", id)
		return strings.Contains(got.stdout, "function:same")
	})
	if got := c.run("get", id); !strings.Contains(got.stdout, "function:same") {
		t.Errorf("get does not say why it waits: %+v", got)
	}
	c.startWorker("own")
	c.wantNumberedResult(id, "line", 4)
}

// A job waits for workers that have its labels.
func TestScheduling_JobWaitsForWorkerWithLabels(t *testing.T) {
	w := newParallelEnv(t, nil)
	w.binary = functionsBinary
	c := w.newCluster(1)
	c.write("job.yaml", "source: {files: [line.txt]}\nworker_labels: {pool: night}\nstages: [{function: same}]\n")
	c.writeLines("line", 3)
	id := c.submitAsync("job.yaml")
	c.eventually("explain says what is missing", func() bool {
		return strings.Contains(c.run("get", "--explain", id).stdout, "pool")
	})
	c.startWorker("night", "--label", "pool=night", "--zone", "here")
	c.wantNumberedResult(id, "line", 3)
	if w := c.worker("night"); w.GetLabels()["pool"] != "night" {
		t.Errorf("%+v", w)
	}
}

// Workers run only the programs that --allow-command names.
func TestCommand_RunsOnlyWhereAllowed(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "a\nb\n"})
	c := w.newCluster(0)
	c.startRestrictedWorker(millraceBinary, "w1", "--data-root", c.dir, "--allow-command", "wc")
	c.awaitWorkerReady("w1")
	c.wantSuccess(c.submitAndWait("-q", "--command", "wc -l", "a.txt"), "2\n")
	id := c.submitAsync("--command", "cat", "a.txt")
	c.eventually("explain says what is missing", func() bool {
		return strings.Contains(c.run("get", "--explain", id).stdout, "--allow-command cat")
	})
	shell := c.submitAsync("--shell", "--command", "cat | wc -l", "a.txt")
	c.eventually("a shell is a program", func() bool {
		return strings.Contains(c.run("get", "--explain", shell).stdout, "--allow-command /bin/sh")
	})
	c.startRestrictedWorker(millraceBinary, "w2", "--data-root", c.dir, "--allow-command", "*")
	c.awaitJobEnd(id, "done")
	c.awaitJobEnd(shell, "done")
	c.wantSuccess(c.run("result", id), "a\nb\n")
}

// A function that chooses no Python environment gets the worker's default one.
func TestFunction_UsesDefaultPythonEnvironment(t *testing.T) {
	python := realPython(t)
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n", "f.py": "def f(line): return line * 2\n"})
	c := w.newCluster(0)
	c.startRestrictedWorker(millraceBinary, "w", "--data-root", c.dir, "--python-env", "ml="+python, "--python-env", "default="+python)
	c.awaitWorkerReady("w")
	c.wantSuccess(c.submitAndWait("-q", "--python", "f.py:f", "a.txt"), "line\naa\n")
}

// All users share a worker's Python environment, so a job must not be able to put a module on the import path.
func TestSecurity_WorkerRefusesWritableImportPath(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"data/project/m.py": ""})
	setup := exec.Command("sh", "-ec", `"$0" -m venv --without-pip venv; echo "$PWD/data/project" >$(echo venv/lib/*/site-packages)/project.pth`, realPython(t))
	setup.Dir = w.dir
	if got := w.runCommand(setup); got.status != 0 {
		t.Fatal(got.stderr)
	}
	got := w.run("worker", "--join", "127.0.0.1:1", "--data-root", w.dir+"/data", "--python-env", "ml="+w.dir+"/venv")
	if got.status == 0 || !strings.Contains(got.stderr, "data/project") {
		t.Errorf("%+v", got)
	}
}

// Workers read and write only below their data roots, whatever paths a job names.
func TestSecurity_DataRootsConfineJobs(t *testing.T) {
	w := newParallelEnv(t, map[string]string{
		"data/a.txt": "a\n", "secret/s.txt": "secret\n", "data-too/b.txt": "b\n",
	})
	for link, to := range map[string]string{"data/link.txt": w.path("secret/s.txt"), "data/folder": w.path("secret"), "data/up": "../secret"} {
		if err := os.Symlink(to, w.path(link)); err != nil {
			t.Fatal(err)
		}
	}
	w.binary = functionsBinary
	c := w.newCluster(0)
	c.startRestrictedWorker(functionsBinary, "w1", "--data-root", c.path("data"), "--data-root", c.path("data-too"))
	c.awaitWorkerReady("w1")
	c.wantSuccess(c.submitAndWait("-q", "--function", "same", "data/a.txt", "data-too/b.txt"), "a\nb\n")
	for _, path := range []string{
		"secret/s.txt", "data/../secret/s.txt", "data/link.txt", "data/folder/s.txt", "data/up/s.txt", "/etc/passwd", "data/folder/*.txt",
	} {
		got := c.submitAndWait("-q", "--function", "same", path)
		if got.status != 1 || got.stdout != "" || !strings.Contains(got.stderr, c.path("data")) {
			t.Errorf("%s: status %d, %q, %s", path, got.status, got.stdout, got.stderr)
		}
	}
	for _, folder := range []string{"out", "data/folder/out", "data/../out"} {
		got := c.submitAndWait("-q", "--function", "same", "--output", folder, "data/a.txt")
		if got.status != 1 || len(w.listFolder("out")) > 0 || len(w.listFolder("secret")) > 1 {
			t.Errorf("%s: %+v, %v", folder, got, w.listFolder("out"))
		}
	}
	c.wantSuccess(c.submitAndWait("-q", "--function", "same", "--output", "data/out", "data/a.txt"), "")
}

// If a worker can't see a file, another worker that can see it runs the batch. If no worker can see the file, the
// job fails, and the error names the file and the workers.
func TestScheduling_BatchRunsWhereFileIsVisible(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"one/a.txt": "a\n", "two/b.txt": "b\n"})
	w.binary = functionsBinary
	c := w.newCluster(0)
	c.startRestrictedWorker(functionsBinary, "w1", "--data-root", c.path("one"))
	c.startRestrictedWorker(functionsBinary, "w2", "--data-root", c.path("two"))
	c.awaitWorkerReady("w1")
	c.awaitWorkerReady("w2")
	for range 3 {
		c.wantSuccess(c.submitAndWait("-q", "--function", "same", "one/a.txt"), "a\n")
		c.wantSuccess(c.submitAndWait("-q", "--function", "same", "two/b.txt"), "b\n")
	}
	got := c.submitAndWait("-q", "--function", "same", "three/c.txt")
	if got.status != 1 || !strings.Contains(got.stderr, "three/c.txt") || !strings.Contains(got.stderr, "w1") || !strings.Contains(got.stderr, "w2") {
		t.Errorf("%+v", got)
	}
}

// A user's jobs take no more slots than the user's quota.
func TestScheduling_QuotaLimitsSlotsPerUser(t *testing.T) {
	c, g := newGatedCluster(t, 3, "--quota", "anna=1", "--quota", "*=2")
	anna := c.submitGatedJob("anna", 4, "--user", "anna")
	berta := c.submitGatedJob("berta", 6, "--user", "berta")
	count := map[string]int{}
	var waiting []*gatedCall
	for range 3 {
		q := g.nextCall()
		user, _, _ := strings.Cut(q.line, " ")
		count[user]++
		waiting = append(waiting, q)
	}
	if count["anna"] != 1 || count["berta"] != 2 {
		t.Errorf("slots: %v", count)
	}
	c.eventually("explain tells of the quota", func() bool {
		return strings.Contains(c.run("get", "--explain", anna).stdout, "quota")
	})
	for _, q := range waiting {
		q.pass()
	}
	g.open()
	c.wantNumberedResult(anna, "anna", 4)
	c.wantNumberedResult(berta, "berta", 6)
	if j := c.job(anna); j.User != "anna" {
		t.Errorf("%+v", j)
	}
}

// Without security, a process refuses to listen on an address other than loopback, unless it is started with
// --insecure.
func TestSecurity_NonLoopbackAddressNeedsInsecureFlag(t *testing.T) {
	w := newParallelEnv(t, nil)
	for _, args := range [][]string{
		{"coordinator", "--listen", "0.0.0.0:0"},
		{"coordinator", "--listen", "127.0.0.1:0", "--gossip", "0.0.0.0:0"},
		{"worker", "--join", "127.0.0.1:1", "--gossip", "0.0.0.0:0"},
	} {
		if got := w.run(args...); got.status == 0 || !strings.Contains(got.stderr, "--insecure") {
			t.Errorf("%v: %+v", args, got)
		}
	}
}
