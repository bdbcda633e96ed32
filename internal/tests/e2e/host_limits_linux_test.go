package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestProcessLimit_LowersSlots(t *testing.T) {
	needTool(t, "prlimit", "Debian's util-linux")
	w := newLongEnv(t, nil)
	if os.Getuid() != 0 {
		t.Skip("the test needs root, to run as a user who has no other processes")
	}
	home := must.Get(os.MkdirTemp("/tmp", "process-limit-"))
	t.Cleanup(func() { os.RemoveAll(home) })
	must.OK(t, os.Chmod(home, 0o777|os.ModeSticky))
	must.OK(t, exec.Command("cp", millraceBinary, home+"/millrace").Run())
	runLimited := func(args string) runResult {
		const asUser = "env -i HOME=$PWD PATH=/usr/bin:/bin GOMAXPROCS=2 prlimit --nproc=60 setpriv --reuid %d --regid %[1]d --clear-groups"
		cmd := exec.Command("sh", "-c", fmt.Sprintf(asUser, 1_000_000+os.Getpid())+" ./millrace "+args)
		cmd.Dir = home
		return w.runCommand(cmd)
	}

	const limit = "60 processes (ulimit -u)"
	w.wantSuccess(runLimited("run -j 60 --shell --command 'sleep 1; : {}' ::: $(seq 40)"), "", limit)
	if got := runLimited("worker --slots 60 --sandbox off --join 127.0.0.1:1 --idle-exit 1s"); !strings.Contains(got.stderr, limit) {
		t.Errorf("the worker doesn't name the limit: %s", got.stderr)
	}
}

func TestNoexecTempDir_IsNamedAsCause(t *testing.T) {
	w := newLongEnv(t, map[string]string{"s.sh": "#!/bin/sh\necho $1\n"})
	must.OK(t, os.Chmod(w.path("s.sh"), 0o755))
	folder := t.TempDir()
	if err := syscall.Mount("none", folder, "tmpfs", syscall.MS_NOEXEC, "mode=700"); err != nil {
		t.Skip("the test needs root:", err)
	}
	t.Cleanup(func() { must.OK(t, syscall.Unmount(folder, syscall.MNT_DETACH)) })

	c := w.newCluster(0)
	c.startWorker("w", "--allow-command=*", "--temp-dir="+folder)
	for _, command := range []string{"./s.sh {}", "env ./s.sh {}"} {
		c.wantFailure(c.run("submit", "--wait", "--upload", "--command", command, ":::", "1"), "noexec", "--temp-dir")
	}
	c.wantSuccess(c.run("submit", "--wait", "--upload", "--command", "sh s.sh {}", ":::", "1"), "1\n")
}
