//go:build unix

package e2e

import (
	"slices"
	"syscall"
	"testing"
)

// The committed offsets have passed the bad record, but no checkpoint has, so only the log of dead letters contains it.
// A checkpoint follows a commit too closely for a kill to come between them, so the test restores the previous one.
func TestRecord_DeadLetterLog(t *testing.T) {
	c := newRecordingEnv(t, "dead-letter-log").asRelease("old")
	c.write("in/1.csv", "k,n\na,1\n")
	p := c.spawnFileStream("out", joinedFields)
	c.eventually("the first row is committed", func() bool { return slices.Contains(c.readRows("out"), `{"v":"a1"}`) })
	p.Signal(syscall.SIGSTOP)
	c.runShell("cp -a state/millrace/bookmarks earlier")
	p.Signal(syscall.SIGCONT)

	c.write("in/2.csv", "k,n\nx,y,z\nb,20\n")
	c.eventually("the second row is committed", func() bool { return slices.Contains(c.readRows("out"), `{"v":"b20"}`) })
	p.kill()
	c.runShell("cd state/millrace/bookmarks && rm */state-* */data-* && cp -a ../../../earlier/. .")
	c.remove("earlier", "job.yaml", "in/2.csv", "state/millrace/runs")
}

// The file with the bad record is gone, so a replay can't find it again.
func TestUpgrade_StreamReportsLoggedDeadLetters(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "dead-letter-log", func(w *testEnv) {
		c := w.asRelease("new")
		c.write("in/3.csv", "k,n\nc,300\n")
		c.runFileStreamUntil(syscall.SIGINT, "out", []string{"a1", "b20", "c300"}, joinedFields, "--name", "new")
		if got := c.runOK("dead", "export", "new"); got != "k,n\nx,y,z\n" {
			c.Errorf("the dead letters are %q, want the bad record of the killed run", got)
		}
	})
}

// The next run continues after the bad record, so the killed run's journal has the only copy of the dead letter.
func TestStream_KilledLocalRunKeepsDeadLetters(t *testing.T) {
	needSQL(t)
	c := newParallelEnv(t, map[string]string{"in/1.csv": "k,n\na,1\nx,y,z\n"}).asRelease("new")
	const letters = "k,n\nx,y,z\n"
	p := c.spawnFileStream("out", joinedFields, "--name", "killed")
	c.eventually("the dead letter is visible", func() bool { return c.run("dead", "export", "killed").stdout == letters })
	p.kill()

	c.write("in/2.csv", "k,n\nb,20\n")
	c.runFileStreamUntil(syscall.SIGINT, "out", []string{"a1", "b20"}, joinedFields)
	if got := c.runOK("dead", "export", "killed"); got != letters {
		t.Errorf("the killed run's dead letters are %q, want %q", got, letters)
	}
}
