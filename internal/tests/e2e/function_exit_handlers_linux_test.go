package e2e

import (
	"os/exec"
	"strings"
	"testing"
)

// slowHandler outlasts the time that a process gets after an interruption, and then fails.
const slowHandler = `import atexit, os, time
rows = []
def f(line): rows.append(line + "\n")
@atexit.register
def flush():
    time.sleep(4)
    with open("/home/try/data/saved", "a") as out: out.writelines(rows)
    os._exit(3)
`

func TestFunction_ExitHandlersFinishLocallyAndOverSSH(t *testing.T) {
	s := newSSHCluster(t)
	if _, err := exec.LookPath("/usr/bin/python3"); err != nil {
		t.Skip(err)
	}
	s.hosts.WriteExecutable("head", "data/f.py", slowHandler)
	for host, flag := range map[string]string{"head": "--slots=2", "node1": "--ssh=2/node1"} {
		p := s.spawnOnHead("run", flag, "--python", "/home/try/data/f.py:f", ":::", "a", "b", "c")
		s.waitForLog(p, "status 3")
		s.awaitExit(p, 0)
		if saved := s.readDataWords(host, "saved"); len(saved) != 3 || strings.Contains(p.log.String(), "stopped waiting") {
			t.Errorf("the handlers on %s saved %v:\n%s", host, saved, p.log)
		}
	}
}
