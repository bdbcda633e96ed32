package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/tests/must"
)

// newClusterWithOwnEtc starts a cluster whose worker runs under the given user ID, and sees the folder "etc" of the
// test as /etc. The script prepares that folder.
func (w *testEnv) newClusterWithOwnEtc(user int, script string, flags ...string) sandboxCluster {
	w.Helper()
	asUser := fmt.Sprintf("setpriv --reuid %d --regid %[1]d --clear-groups", user)
	if exec.Command("unshare", "-m", "sh", "-c", asUser+" bwrap --ro-bind / / "+systemPython+" -c ''").Run() != nil {
		w.Skip("SKIPPED: this test needs root, bubblewrap and " + systemPython)
	}
	c := w.newCluster(0, "--insecure")
	must.OK(w, os.CopyFS(w.path("data"), os.DirFS("testdata/sandbox")))
	w.writeScript("worker", fmt.Sprintf(`#!/bin/sh
unset MILLRACE_ALLOW_READ # it may name a Python in root's home folder
exec unshare -m sh -c 'mount --bind etc /etc && exec %s "$@"' sh '%s' "$@"`, asUser, w.binary))
	w.runShell(fmt.Sprintf("chmod 755 . .. ../..; mkdir temp-w1; cp -a /etc etc; (cd etc; %s); chown -R %d etc data temp-w1", script, user))
	c.startRestrictedWorker(w.path("worker"), "w1", append(flags, "--insecure", "--sandbox", "on", "--data-root", w.path("data"), "--allow-command", "*")...)
	c.awaitWorkerReady("w1")
	return sandboxCluster{cluster: c}
}

const unprivilegedUser = 65534

// This test waits a minute for the worker to refresh its copy of /etc.
func TestSandbox_ExposesOnlyPublicPartOfEtc(t *testing.T) {
	t.Parallel()
	for _, user := range []int{0, unprivilegedUser} {
		t.Run(fmt.Sprint("user ", user), func(t *testing.T) {
			w := newParallelEnv(t, nil)
			w.waitTimeout *= 2
			s := w.newClusterWithOwnEtc(user, `mkdir -p millrace; mkdir -m 700 private
				echo CANARY | tee shop.key ssl/shop.key private/key millrace/token >/dev/null; chmod 600 shop.key ssl/shop.key
				printf yes >private/license; ln -s license private/link; ln -sf /usr/share/zoneinfo/Asia/Tokyo localtime`,
				"--allow-read", "/etc/private/link")
			id := s.submitAsync("-q", "--command", s.pythonCommand("etc.py", "{}"), ":::", s.path("data/started"))
			s.eventually("the program runs", func() bool {
				_, err := os.Stat(s.path("data/started"))
				return err == nil
			})
			s.runShell(fmt.Sprintf("umask 077; echo CANARY >etc/added.key; chown %d etc/added.key; echo 192.0.2.7 added.test >>etc/hosts", user))
			s.wantSuccess(s.run("result", "-q", id), "address: 192.0.2.7\nauthorities: True\nzone: +0900\nallowed: yes\nsecrets: []\n")
		})
	}
}

func TestSandbox_IsRemovedAfterHostileJob(t *testing.T) {
	s := newParallelEnv(t, nil).newClusterWithOwnEtc(unprivilegedUser, ":")
	// The program is uploaded, so it can litter the folder of its uploads as well as /tmp and the folder of {out}.
	// It locks /tmp last, because the other paths may lead through it.
	s.writeScript("hostile", "#!/bin/sh\n{ "+s.pythonCommand("litter.py", `"$(dirname "$0")" "$(dirname "$1")" /tmp`)+` && echo done; } >"$2"`)
	got := s.submitAndWait("-q", "--upload", "--command", "./hostile {out} {}", "-o", "data/out", "--output-name", "made", ":::", s.path("data/littered"))
	if s.read("data/littered") != "done\n" {
		t.Fatalf("the program did not finish: %+v", got)
	}
	s.eventually("only the worker's lock file and its copy of /etc remain", func() bool {
		return len(must.Get(filepath.Glob(s.path("temp-w1/*/*")))) == 2
	})
}

func TestSandbox_MustNotExposeTokenOrConfig(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"data/config.yaml": "slots: 1\n"})
	if exec.Command("bwrap", "--unshare-pid", "--ro-bind", "/", "/", "true").Run() != nil {
		t.Skip("SKIPPED: bubblewrap doesn't work here")
	}
	must.OK(t, identity.CreateCA(w.path("pki"), 2*time.Hour))
	spec := identity.TokenSpec{Name: "t", Roles: []identity.Role{identity.Worker}, Validity: time.Hour}
	w.write("data/token", must.Get(identity.NewToken(identity.CAFilesIn(w.path("pki")), spec)))
	got := w.run("worker", "--join", "127.0.0.1:1", "--token", "data/token", "--config", "data/config.yaml",
		"--data-root", "data", "--allow-command", "cat")
	w.wantExit(got, 2, "", "(--token)", "(--config)")
}
