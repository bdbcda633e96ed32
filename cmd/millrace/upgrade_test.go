//go:build unix

package main_test

import (
	"cmp"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
)

// TestUpgrade upgrades a cluster while a job runs. First a standby replaces the coordinator, and then each worker
// is replaced. By default, the old cluster runs the current version too. scripts/upgrade sets MILLRACE_BEFORE to
// use a released program instead.
func TestUpgrade(t *testing.T) {
	w := parallel(t, nil)
	before := cmp.Or(os.Getenv("MILLRACE_BEFORE"), w.program)
	c := &cluster{world: w, members: map[string]*process{}}
	old := c.launch(before, "coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", c.path("store"))
	c.coordinator = old
	c.world.env = append(c.world.env, "MILLRACE_SERVER="+c.server())
	names := []string{"w1", "w2"}
	for _, name := range names {
		c.startProgram(before, name, "--data-root", c.dir, "--allow-command", "*")
	}
	for _, name := range names {
		c.attached(name)
	}
	const lines = 200
	var text strings.Builder
	for i := range lines {
		fmt.Fprintf(&text, "%d\n", i)
	}
	c.write("in.txt", text.String())
	job := []string{"submit", "--key", "nightly", "--batch", "1", "--command", "sh -c 'cat; sleep 0.2'", "in.txt"}
	begin := w.command(job...)
	begin.Path = before
	got := c.finish(begin)
	id := strings.TrimSpace(got.stdout)
	if got.status != 0 {
		t.Fatalf("submit: %+v", got)
	}
	c.eventually("some batches are done", func() bool { return c.job(id).GetStats().GetBatchesDone() > 5 })

	standby := c.startCoordinator("127.0.0.1:0", "127.0.0.1:0", "--join", c.gossip())
	c.waitForLog(standby, "another coordinator leads")
	if err := old.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	c.waitForLog(standby, "this coordinator leads")
	c.coordinator = standby
	c.world.env = append(c.world.env, "MILLRACE_SERVER="+c.server())
	for _, name := range names {
		// The old workers must attach to the new coordinator.
		c.attached(name)
		worker := c.members[name]
		c.start("new-" + name)
		c.attached("new-" + name)
		if got := c.run("workers", "drain", name); got.status != 0 {
			t.Fatalf("drain: %+v", got)
		}
		c.exits(worker, 0)
	}
	if got := c.run(job...); strings.TrimSpace(got.stdout) != id {
		t.Errorf("the key names another job now: %+v", got)
	}
	c.ends(id, "done")
	c.done(c.run("result", id), text.String())
	if j := c.job(id); j.GetStats().GetCounters().GetRecordsIn() != lines {
		t.Errorf("%d of %d records were read: %+v", j.GetStats().GetCounters().GetRecordsIn(), lines, j)
	}
}
