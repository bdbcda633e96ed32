package e2e

import (
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

// breakStore makes every write to the store fail, by replacing its folder for temporary files with a file.
func (c *cluster) breakStore() (repair func()) {
	c.coordinator.mayLogErrors = true
	const folder = "store/.aside"
	must.OK(c, os.Rename(c.path(folder), c.path("moved")))
	c.write(folder, "")
	return func() {
		must.OK(c, os.Remove(c.path(folder)))
		must.OK(c, os.Rename(c.path("moved"), c.path(folder)))
	}
}

// Two items finish during an outage of two minutes, and two more wait for their slots. One worker has direct access to
// the store, and the other goes through the coordinator.
func TestStore_OutageRepeatsNoItem(t *testing.T) {
	c := newParallelEnv(t, map[string]string{"starts": ""}).newCluster(0)
	c.startWorker("direct", "--sandbox", "off")
	c.awaitWorkerReady("direct")
	c.wantSuccess(c.submitAndWait("-q", "--command", "echo {}", ":::", "ready"), "ready\n")
	c.hideStore()
	c.startWorker("relayed", "--sandbox", "off")
	c.awaitWorkerReady("relayed")
	script := "cd '" + c.dir + "'; echo {} >>starts; until [ -e go ]; do sleep .2; done; seq 40000"
	client := c.spawn(millraceBinary, "submit", "--wait", "--retries", "0", "--shell", "--command", script, "-o", "out.txt", ":::", "1", "2", "3", "4")
	c.eventually("two items start", func() bool { return strings.Count(c.read("starts"), "\n") == 2 })

	repair := c.breakStore()
	c.write("go", "")
	time.Sleep(2 * time.Minute) // the length of the fault, which exceeds the limit on failing transfers
	repair()

	c.awaitExit(client, 0, "store")
	if starts, lines := c.read("starts"), strings.Count(c.read("out.txt"), "\n"); len(strings.Fields(starts)) != 4 || lines != 160_000 {
		t.Errorf("got %d lines from the starts %q, want 160,000 from four", lines, starts)
	}
}

func TestStore_ClientsWaitThroughOutage(t *testing.T) {
	c := newParallelEnv(t, map[string]string{"in.txt": "a\n"}).newCluster(0)
	c.startWorker("direct", "--sandbox", "off")
	c.awaitWorkerReady("direct")
	id := c.submitAsync("--command", "echo {}", ":::", "1")
	c.awaitJobEnd(id, "done")

	repair := c.breakStore()
	waiting := []*process{
		c.spawn(millraceBinary, "submit", "--wait", "--shell", "--command", "echo {} >>'"+c.path("starts")+"'", ":::", "1"),
		c.spawn(millraceBinary, "submit", "--wait", "--upload", "--command", "cat", "in.txt"),
		c.spawn(millraceBinary, "wait", id),
		c.spawn(millraceBinary, "result", id),
		c.spawn(millraceBinary, "logs", "--follow", id),
	}
	interrupted := c.spawn(millraceBinary, "submit", "--wait", "--command", "echo {}", ":::", "2")
	for _, p := range append(waiting, interrupted) {
		c.waitForLog(p, "waiting for the coordinator", "store")
	}
	interrupted.Signal(syscall.SIGINT)
	<-interrupted.done
	c.waitForLog(interrupted, "may still run")
	// A command that doesn't wait gives up, so the others have then outlasted its retry timeout.
	c.wantFailure(c.run("submit", "--command", "echo {}", ":::", "3"), "may still take effect")
	repair()

	for _, p := range waiting {
		c.awaitExit(p, 0)
	}
	if starts := c.read("starts"); starts != "1\n" {
		t.Errorf("got the starts %q, want one", starts)
	}
}
