package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/processors/command/sandbox/landlock"
	"github.com/millrace/millrace/internal/tests/must"
)

// inRestrictedPod runs its arguments as a restricted pod would: without root, capabilities or user namespaces.
const inRestrictedPod = `unshare -U --map-user 10001 --map-group 10001 --keep-caps sh -c 'echo 0 >/proc/sys/user/max_user_namespaces &&
	exec setpriv --inh-caps -all --ambient-caps -all --no-new-privs "$@"' -`

// writeRestrictedPodScript returns the path of a script that runs millrace as in a restricted pod.
func (w *testEnv) writeRestrictedPodScript() string {
	w.Helper()
	if landlock.Version() < landlock.MinVersion || exec.Command("sh", "-c", inRestrictedPod+" "+systemPython+" -c ''").Run() != nil {
		w.Skip("SKIPPED: this test needs Landlock, user namespaces and " + systemPython)
	}
	w.writeScript("in-pod", fmt.Sprintf("#!/bin/sh\nWORKER_SECRET=hidden exec %s '%s' \"$@\"", inRestrictedPod, w.binary))
	return w.path("in-pod")
}

func TestSandbox_FallsBackToLandlockInRestrictedPod(t *testing.T) {
	w := newParallelEnv(t, map[string]string{
		"data/a.txt":   "a\n",
		"keys/private": "hidden\n",
		"peek.py": `import glob, os, tempfile
def peek(line):
    found = []
    for path in glob.glob("/proc/*/task/*/environ") + [os.environ["KEY"]]:
        try:
            found += [path] if b"hidden" in open(path, "rb").read() else []
        except OSError:
            pass
    open(os.path.expanduser("~/.cache/model"), "w").close()
    tempfile.TemporaryFile().close()
    return {"found": len(found)}
`,
	})
	inPod := w.writeRestrictedPodScript()
	c := w.newCluster(0)
	c.startRestrictedWorker(inPod, "w1", "--sandbox", "on", "--data-root", w.path("data"), "--cache-dir", w.path("cache"),
		"--allow-command", "*", "--python-env", "default="+systemPython)
	c.awaitWorkerReady("w1")

	for _, args := range [][]string{{"workers"}, {"workers", "--json"}} {
		if got := c.run(args...); !strings.Contains(got.stdout, "landlock") {
			t.Errorf("%v doesn't show the level: %+v", args, got)
		}
	}

	c.wantSuccess(c.submitAndWait("-q", "--env", "KEY="+w.path("keys/private"), "--python", "peek.py:peek", "data/a.txt"), "found\n0\n")

	w.writeScript("upper", fmt.Sprintf("#!/bin/sh\n! cat '%s' && ! ls /tmp && tr a-z A-Z <\"$2\" >\"$1\"", w.path("keys/private")))
	got := c.submitAndWait("-q", "--upload", "--command", "./upper {out} {}", "-o", "data/out", "--output-name", "made",
		":::", w.path("data/a.txt"))
	if got.status != 0 || w.read("data/out/made") != "A\n" {
		t.Errorf("an uploaded program with {out}: %+v", got)
	}
}

// The key is reached through the links of a Kubernetes Secret volume, which is mounted inside a data root.
func TestSandbox_LandlockRefusesSecretInGrantedFolder(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"data/secret/..2030/config.yaml": "slots: 1\n"})
	must.OK(t, os.Symlink("..2030", w.path("data/secret/..data")))
	must.OK(t, os.Symlink("data/secret/..data/config.yaml", w.path("config.yaml")))
	w.binary = w.writeRestrictedPodScript()
	got := w.run("worker", "--join", "127.0.0.1:1", "--config", "config.yaml", "--sandbox", "on",
		"--data-root", "data", "--allow-command", "cat")
	w.wantExit(got, 2, "", "programs can read the worker's config file")
}

func TestSandbox_LandlockRefusesTokenOnCommandLine(t *testing.T) {
	w := newParallelEnv(t, nil)
	w.run("admin", "certs", "pki")
	token := strings.TrimSpace(w.run("admin", "token", "create", "--ca", "pki", "--role", "worker").stdout)
	w.binary = w.writeRestrictedPodScript()
	got := w.run("worker", "--join", "127.0.0.1:1", "--token="+token, "--allow-command", "cat")
	w.wantExit(got, 2, "", "programs can read the worker's token")
}
