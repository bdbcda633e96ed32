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
func TestRequirements_SandboxSeparatesUsers(t *testing.T) {
	w := parallel(t, map[string]string{"f.py": tinyFunctions, "uv.toml": "offline = true", "hashlib.py": "raise SystemExit(1)"})
	server := wheeltest.Start(t)
	w.write("requirements.txt", strings.Replace(server.Requirement("1"), "://", "://ann:hunter2@", 1))
	w.env = append(w.env, "MILLRACE_ALLOW_READ=/usr", "UV_CACHE_DIR="+w.path("shared"), "XDG_CACHE_HOME="+w.path("shared"))
	needBubblewrap(t)
	c := w.newCluster(0)
	c.startProgram(millrace, "w1", "--sandbox", "on", "--data-root", w.dir, "--cache-dir", t.TempDir(), "--temp-dir", t.TempDir(),
		"--python-env", "default="+systemPython, "--allow-env", "UV_*", "--allow-env", "XDG_CACHE_HOME")
	c.attached("w1")

	id := c.begin(tinyJob("where", "a", "--user", "ann")...)
	annsFile := strings.TrimSpace(c.run("result", id).stdout)
	if !strings.HasSuffix(annsFile, "tiny.py") {
		t.Fatalf("no installation: %+v", c.run("get", id))
	}
	c.done(c.submit(tinyJob("poison", annsFile, "--user", "ben")...), "")
	server.Close()
	c.done(c.submit(tinyJob("version", "a", "--user", "ben")...), "poisoned\n")
	c.done(c.submit(tinyJob("version", "a", "--user", "ann")...), "1\n")

	if shown := fmt.Sprint(c.run("get", id), c.run("get", "--json", id), c.run("logs", id), c.logs()); strings.Contains(shown, "hunter2") {
		t.Errorf("the password is shown: %s", shown)
	}
}

func TestRequirements_WorkerWithoutUvIsPassedOver(t *testing.T) {
	w := parallel(t, map[string]string{"f.py": tinyFunctions})
	w.write("requirements.txt", wheeltest.Start(t).Requirement("1"))
	python := "default=" + needTool(t, systemPython, "Debian's python3")
	c := w.newCluster(0)
	c.env = []string{"PATH=/nowhere"}
	c.start("bare", "--sandbox", "off", "--python-env", python, "--cache-dir", t.TempDir(), "--slots", "4")
	c.attached("bare")
	c.fails(c.submit(tinyJob("version", "a", "--max-bad", "100%")...), "uv")

	c.env = nil
	c.start("equipped", "--sandbox", "off", "--python-env", python, "--cache-dir", t.TempDir())
	c.attached("equipped")
	c.done(c.submit(append(tinyJob("version", "a", "--retries", "0", "--batch", "1"), "b", "c")...), "1\n1\n1\n")
}

// A package with a configuration file and requirements gives the same vectors everywhere. The test needs PyPI and
// Hugging Face.
func TestRequirements_ModelEqualsAPlainLoopInFourPlaces(t *testing.T) {
	uv := needTool(t, "uv", "PyPI's uv")
	needBubblewrap(t)
	w := withStandIns(t, nil)
	w.patience = 10 * time.Minute
	defer os.Remove(filepath.Join(w.folders.Temp, ".ses")) // onnxruntime leaves this file behind
	must.OK(t, os.CopyFS(w.dir, os.DirFS("testdata/model")))
	for _, args := range [][]string{
		{"venv", "--python", systemPython},
		{"pip", "install", "--python", ".venv", "-r", "requirements.txt", "cloudpickle", "nanoarrow"},
	} {
		w.done(w.finish(harness.Command(t, w.patience, uv, append(args, "--directory", w.dir)...)), "")
	}

	// Workers find uv through a script, which the test breaks to show that a second job installs nothing.
	w.writeScript("../hosts/uv", "")
	w.env = append(w.env, "REAL_UV="+uv, "MILLRACE_PROGRAM="+w.program, "HF_HOME="+t.TempDir())
	compareTwice := func(client string) {
		t.Log(client)
		cache := "XDG_CACHE_HOME=" + t.TempDir()
		for _, script := range []string{`exec "$REAL_UV" "$@"`, "exit 1"} {
			w.writeScript("../hosts/uv", "#!/bin/sh\n"+script)
			cmd := harness.Command(t, w.patience, w.path(".venv/bin/python"), "compare.py", client)
			cmd.Dir = w.dir
			cmd.Env = append(w.folders.Env(w.env...), cache, "PYTHONPATH="+must.Get(filepath.Abs("../../../python/src")))
			w.done(w.finish(cmd), "20 384\n")
		}
	}

	compareTwice("mill")

	w.write("../hosts/a/login", `unset PYTHONPATH VIRTUAL_ENV; PATH="$HOSTS:/usr/bin:/bin"`)
	compareTwice("mill.ssh(['a'])")

	c := &cluster{world: w}
	path := strings.Join([]string{w.path(".venv/bin"), w.path("../hosts"), os.Getenv("PATH")}, ":")
	c.env = []string{"VIRTUAL_ENV=" + w.path(".venv"), "PATH=" + path, "XDG_CACHE_HOME=" + t.TempDir(), "MILLRACE_ALLOW_READ="}
	c.coordinator = c.spawn(w.program, "up", "local", "--workers", "1")
	c.waitForLog(c.coordinator, "1 attached")
	compareTwice("mill.connect()")
	c.coordinator.Signal(syscall.SIGTERM)
	c.coordinator.Wait()

	// This worker has no data root, so its sandbox hides the project and the client's packages.
	w.done(outcome{status: w.run("admin", "certs", "pki").status}, "")
	c = w.newCluster(0, certificate("coordinator")...)
	c.hideStore()
	c.startProgram(w.program, "w1", append(certificate("worker"), "--python-env", "default="+systemPython, "--cache-dir", t.TempDir(),
		"--allow-read", uv, "--allow-env", "REAL_UV", "--allow-env", "HF_HUB_*", "--allow-env", "UV_*")...)
	c.attached("w1")
	compareTwice("mill.connect(pki='pki')")
}
