package e2e

import (
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestJobID_IsNotReusedAfterLogEntriesAreLost(t *testing.T) {
	c := newQuickEnv(t).newCluster(1)
	kept := c.submitAsync("--quiet", "--command", "echo {}", ":::", "kept")
	c.wantSuccess(c.run("result", "--quiet", kept), "kept\n")
	before := c.listFolder("store/log")
	lost := c.submitAsync("--quiet", "--shell", "--command", "echo {} >&2", ":::", "mine")
	c.eventually("the job has a log", func() bool { return strings.Contains(c.run("logs", lost).stdout, "mine") })

	c.members["w1"].kill()
	c.coordinator.Signal(syscall.SIGTERM)
	<-c.coordinator.done
	for _, name := range c.listFolder("store/log") {
		if !slices.Contains(before, name) {
			must.OK(t, os.Remove(c.path("store/log/"+name)))
		}
	}
	c.coordinator = c.startCoordinator(c.serverAddress(), c.gossipAddress())
	c.startWorker("w2")
	c.awaitWorkerReady("w2")
	theirs := c.submitAsync("--quiet", "--user", "other", "--command", "echo {}", ":::", "theirs")

	c.wantFailure(c.run("result", "--quiet", lost), "there is no job "+lost)
	c.wantSuccess(c.run("result", "--quiet", kept), "kept\n")
	c.wantSuccess(c.run("result", "--quiet", theirs), "theirs\n")
	if got := c.run("logs", theirs); got.status != 0 || strings.Contains(got.stdout, "mine") {
		t.Errorf("the log of the new job: %+v", got)
	}
}
