package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/wheeltest"
)

const tinyFunctions = `
import os, tiny
def version(_): return tiny.VERSION
def where(_): return tiny.__file__
def poison(other):
    for path in filter(os.path.exists, [other, tiny.__file__]):
        with open(path, "w") as file: file.write("VERSION = 'poisoned'")
`

// tinyJob returns the arguments for one call of a function in tinyFunctions.
func tinyJob(function, item string, flags ...string) []string {
	return append(flags, "-q", "--requirements", "requirements.txt", "--output-format", "lines", "--python", "f.py:"+function, ":::", item)
}

// Ben attacks Ann's installation directly, through the files that uv links from its cache, and through the worker's
// working folder, which is a writable root.
func TestSandbox_SeparatesUsersRequirements(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"f.py": tinyFunctions, "uv.toml": "offline = true", "hashlib.py": "raise SystemExit(1)"})
	server := wheeltest.Start(t)
	w.write("requirements.txt", strings.Replace(server.Requirement("1"), "://", "://ann:hunter2@", 1))
	w.extraEnv = append(w.extraEnv, "MILLRACE_ALLOW_READ=/usr", "UV_CACHE_DIR="+w.path("shared"), "XDG_CACHE_HOME="+w.path("shared"))
	needBubblewrap(t)
	c := w.newCluster(0)
	c.startRestrictedWorker(millraceBinary, "w1", "--sandbox", "on", "--data-root", w.dir, "--cache-dir", t.TempDir(), "--temp-dir", t.TempDir(),
		"--python-env", "default="+systemPython, "--allow-env", "UV_*", "--allow-env", "XDG_CACHE_HOME")
	c.awaitWorkerReady("w1")

	id := c.submitAsync(tinyJob("where", "a", "--user", "ann")...)
	annsFile := strings.TrimSpace(c.run("result", id).stdout)
	if !strings.HasSuffix(annsFile, "tiny.py") {
		t.Fatalf("no installation: %+v", c.run("get", id))
	}
	c.wantSuccess(c.submitAndWait(tinyJob("poison", annsFile, "--user", "ben")...), "")
	server.Close()
	c.wantSuccess(c.submitAndWait(tinyJob("version", "a", "--user", "ben")...), "poisoned\n")
	c.wantSuccess(c.submitAndWait(tinyJob("version", "a", "--user", "ann")...), "1\n")

	if shown := fmt.Sprint(c.run("get", id), c.run("get", "--json", id), c.run("logs", id), c.logs()); strings.Contains(shown, "hunter2") {
		t.Errorf("the password is shown: %s", shown)
	}
}

func TestFunction_RequirementsSkipWorkerWithoutUv(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"f.py": tinyFunctions})
	w.write("requirements.txt", wheeltest.Start(t).Requirement("1"))
	python := "default=" + needTool(t, systemPython, "Debian's python3")
	c := w.newCluster(0)
	c.workerEnv = []string{"PATH=/nowhere"}
	c.startWorker("bare", "--sandbox", "off", "--python-env", python, "--cache-dir", t.TempDir(), "--slots", "4")
	c.awaitWorkerReady("bare")
	c.wantFailure(c.submitAndWait(tinyJob("version", "a", "--max-bad", "100%")...), "uv")

	c.workerEnv = nil
	c.startWorker("equipped", "--sandbox", "off", "--python-env", python, "--cache-dir", t.TempDir())
	c.awaitWorkerReady("equipped")
	c.wantSuccess(c.submitAndWait(append(tinyJob("version", "a", "--retries", "0", "--batch", "1"), "b", "c")...), "1\n1\n1\n")
}

// A package with a configuration file and requirements gives the same vectors everywhere. The test needs PyPI and
// Hugging Face.
func TestFunction_RequirementsGiveSameResultEverywhere(t *testing.T) {
	uv := needTool(t, "uv", "PyPI's uv")
	needBubblewrap(t)
	w := newFakeSSHEnv(t, nil)
	w.waitTimeout = 10 * time.Minute
	defer os.Remove(filepath.Join(w.folders.Temp, ".ses")) // onnxruntime leaves this file behind
	must.OK(t, os.CopyFS(w.dir, os.DirFS("testdata/model")))
	for _, args := range [][]string{
		{"venv", "--python", systemPython},
		{"pip", "install", "--python", ".venv", "-r", "requirements.txt", "cloudpickle", "nanoarrow"},
	} {
		w.wantSuccess(w.runCommand(harness.Command(t, w.waitTimeout, uv, append(args, "--directory", w.dir)...)), "")
	}

	// Workers find uv through a script, which the test breaks to show that a second job installs nothing.
	w.writeScript("../hosts/uv", "")
	w.extraEnv = append(w.extraEnv, "REAL_UV="+uv, "MILLRACE_PROGRAM="+w.binary, "HF_HOME="+t.TempDir())
	compareTwice := func(client string) {
		t.Log(client)
		cache := "XDG_CACHE_HOME=" + t.TempDir()
		for _, script := range []string{`exec "$REAL_UV" "$@"`, "exit 1"} {
			w.writeScript("../hosts/uv", "#!/bin/sh\n"+script)
			cmd := harness.Command(t, w.waitTimeout, w.path(".venv/bin/python"), "compare.py", client)
			cmd.Dir = w.dir
			cmd.Env = append(w.folders.Env(w.extraEnv...), cache, "PYTHONPATH="+must.Get(filepath.Abs("../../../python/src")))
			w.wantSuccess(w.runCommand(cmd), "20 384\n")
		}
	}

	compareTwice("mill")

	w.write("../hosts/a/login", `unset PYTHONPATH VIRTUAL_ENV; PATH="$HOSTS:/usr/bin:/bin"`)
	compareTwice("mill.ssh(['a'])")

	c := &cluster{testEnv: w}
	path := strings.Join([]string{w.path(".venv/bin"), w.path("../hosts"), os.Getenv("PATH")}, ":")
	c.workerEnv = []string{"VIRTUAL_ENV=" + w.path(".venv"), "PATH=" + path, "XDG_CACHE_HOME=" + t.TempDir(), "MILLRACE_ALLOW_READ="}
	c.coordinator = c.spawn(w.binary, "up", "local", "--workers", "1")
	c.waitForLog(c.coordinator, "1 attached")
	compareTwice("mill.connect()")
	c.coordinator.Signal(syscall.SIGTERM)
	c.coordinator.Wait()

	// This worker has no data root, so its sandbox hides the project and the client's packages.
	w.wantSuccess(runResult{status: w.run("admin", "certs", "pki").status}, "")
	c = w.newCluster(0, memberTLSFlags("coordinator")...)
	c.hideStore()
	c.startRestrictedWorker(w.binary, "w1", append(memberTLSFlags("worker"), "--python-env", "default="+systemPython, "--cache-dir", t.TempDir(),
		"--allow-read", uv, "--allow-env", "REAL_UV", "--allow-env", "HF_HUB_*", "--allow-env", "UV_*")...)
	c.awaitWorkerReady("w1")
	compareTwice("mill.connect(pki='pki')")
}
