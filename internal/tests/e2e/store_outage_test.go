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
	c.coordinator.sick = true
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
func TestStoreOutage_ItemsStartOnce(t *testing.T) {
	c := parallel(t, map[string]string{"starts": ""}).newCluster(0)
	c.start("direct", "--sandbox", "off")
	c.attached("direct")
	c.done(c.submit("-q", "--command", "echo {}", ":::", "ready"), "ready\n")
	c.hideStore()
	c.start("relayed", "--sandbox", "off")
	c.attached("relayed")
	script := "cd '" + c.dir + "'; echo {} >>starts; until [ -e go ]; do sleep .2; done; seq 40000"
	client := c.spawn(millrace, "submit", "--wait", "--retries", "0", "--shell", "--command", script, "-o", "out.txt", ":::", "1", "2", "3", "4")
	c.eventually("two items start", func() bool { return strings.Count(c.read("starts"), "\n") == 2 })

	repair := c.breakStore()
	c.write("go", "")
	<-time.After(2 * time.Minute) // the length of the fault, which exceeds the limit on failing transfers
	repair()

	c.exits(client, 0, "store")
	if starts, lines := c.read("starts"), strings.Count(c.read("out.txt"), "\n"); len(strings.Fields(starts)) != 4 || lines != 160_000 {
		t.Errorf("got %d lines from the starts %q, want 160,000 from four", lines, starts)
	}
}

func TestStoreOutage_CommandsKeepWaiting(t *testing.T) {
	c := parallel(t, map[string]string{"in.txt": "a\n"}).newCluster(0)
	c.start("direct", "--sandbox", "off")
	c.attached("direct")
	id := c.begin("--command", "echo {}", ":::", "1")
	c.ends(id, "done")

	repair := c.breakStore()
	waiting := []*process{
		c.spawn(millrace, "submit", "--wait", "--shell", "--command", "echo {} >>'"+c.path("starts")+"'", ":::", "1"),
		c.spawn(millrace, "submit", "--wait", "--upload", "--command", "cat", "in.txt"),
		c.spawn(millrace, "wait", id),
		c.spawn(millrace, "result", id),
		c.spawn(millrace, "logs", "--follow", id),
	}
	interrupted := c.spawn(millrace, "submit", "--wait", "--command", "echo {}", ":::", "2")
	for _, p := range append(waiting, interrupted) {
		c.waitForLog(p, "waiting for the coordinator", "store")
	}
	interrupted.Signal(syscall.SIGINT)
	<-interrupted.done
	c.waitForLog(interrupted, "may still run")
	// A command that doesn't wait gives up, so the others have then outlasted its retry timeout.
	c.fails(c.run("submit", "--command", "echo {}", ":::", "3"), "may still take effect")
	repair()

	for _, p := range waiting {
		c.exits(p, 0)
	}
	if starts := c.read("starts"); starts != "1\n" {
		t.Errorf("got the starts %q, want one", starts)
	}
}
