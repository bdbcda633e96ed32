package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
)

func TestDeployedPython_RunsInSandbox(t *testing.T) {
	for _, level := range []sandbox.Level{sandbox.LevelFull, sandbox.LevelLandlock} {
		t.Run(string(level), func(t *testing.T) {
			c := newDeployedCluster(t)
			program := c.binary
			if level == sandbox.LevelLandlock {
				program = c.writeRestrictedPodScript()
			} else {
				needBubblewrap(t)
			}
			c.write("private.txt", "hidden")
			function := "eval=svc.model:evaluate?python=" + systemPython
			c.startDeployedWorker(program, "--sandbox", "on", "--function", function, "--allow-command", "cat")
			if got := c.worker("w1").GetSandbox(); got != string(level) {
				t.Fatalf("the sandbox is %q", got)
			}

			// The function can read its code, and write to the data and its cache.
			c.wantOutcomes(callDeployed(c, "eval", "open('svc/words.py').read(6)", fmt.Sprintf("open(%q, 'w').write('x')", c.path("data/made")),
				"open(os.path.expanduser('~/.cache/model'), 'w').write('xy')"), "SUFFIX; 1; 2")
			for _, forbidden := range []string{fmt.Sprintf("open(%q).read()", c.path("private.txt")), "open('svc/words.py', 'a').write('#')"} {
				if got := callDeployed(c, "eval", forbidden); !strings.Contains(got, "Errno") {
					t.Errorf("%s: %s", forbidden, got)
				}
			}

			// A job's programs see neither the code nor that cache.
			for _, path := range append(c.findFiles("cache"), c.path("code/svc/words.py")) {
				c.wantFailure(c.submitAndWait("--retries", "0", "--command", "cat '"+path+"'", "data/in.txt"), "cat: '"+path+"': ")
			}

			// The folder with the code must not contain the worker's secrets.
			c.write("code/config.yaml", "slots: 1\n")
			c.binary = c.inCodeFolder(program)
			got := c.run("worker", "--join", c.gossipAddress(), "--config", "config.yaml", "--sandbox", "on", "--function", function)
			c.wantExit(got, 2, "", "keep its code in a folder of its own", "config file")
		})
	}
}
