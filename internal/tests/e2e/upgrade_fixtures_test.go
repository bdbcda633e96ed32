//go:build unix

package e2e

import (
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// fixtureWorld returns a world with a copy of files that version 0.1.0 wrote. Every later version must continue from
// them, so never regenerate them: see "Change a stored format" in CONTRIBUTING.md.
func fixtureWorld(t *testing.T, name string) *world {
	w := quick(t)
	must.OK(t, os.CopyFS(w.dir, os.DirFS("testdata/v0.1.0/"+name)))
	w.shell("chmod -R go-rwx store") // git doesn't keep permissions
	return w
}

// The store contains a ban of the name mallory, and two jobs that print each of their values with the worker's
// variable RELEASE. The running job has finished the values 1 and 2 of 4 on a worker with RELEASE=old. The queued job
// waits for the label release=new.
func TestUpgradeFromAStoredCluster(t *testing.T) {
	c := fixtureWorld(t, "cluster").newCluster(0, "--lease", "3s")
	running := strings.TrimSpace(c.read("running.id"))
	queued := strings.TrimSpace(c.read("queued.id"))
	if state := c.job(running).GetState(); state != pb.JobState_JOB_STATE_RUNNING {
		t.Errorf("the running job is %v", state)
	}
	if got := c.run("admin", "ban", "--list"); !strings.Contains(got.stdout, "mallory") {
		t.Errorf("the ban is lost: %+v", got)
	}
	c.env = []string{"RELEASE=new"}
	c.start("w1", "--allow-env", "RELEASE", "--label", "release=new")
	c.done(c.run("result", running), "1 old\n2 old\n3 new\n4 new\n")
	c.done(c.run("result", queued), "5 new\n6 new\n")
}

// Two incremental jobs have read in/1.csv, whose rows are a,1 and b,2. One appends rows to its output, and the other
// carries totals in its bookmark.
func TestUpgradeFromAStoredBookmark(t *testing.T) {
	needSQL(t)
	w := fixtureWorld(t, "incremental")
	w.write("in/2.csv", "k,n\na,10\n")
	for _, job := range []struct {
		output, query string
		want          []string
	}{
		{"rows/", "SELECT k, n FROM input", []string{"a,1", "a,10", "b,2"}},
		{"totals/", "SELECT k, sum(n) AS n FROM input GROUP BY k", []string{"a,11", "b,2"}},
	} {
		run := w.run("run", "--incremental", "--store", "store", "--sql", job.query, "in", "-o", job.output, "--output-format", "csv")
		w.done(run, "", ": 1 record,")
		got := slices.DeleteFunc(w.parts(job.output), func(row string) bool { return row == "k,n" })
		if !slices.Equal(got, job.want) {
			t.Errorf("%s contains %q, want %q", job.output, got, job.want)
		}
	}
}

// Only snapshots describe the jobs in this store, because the log entries that created them have been deleted. Both
// jobs print each of their values with the worker's variable RELEASE. On a worker with RELEASE=old, the running job has
// finished the values 1 and 2 of 4, and the partial job, which has the key nightly, has failed for 2 and 3.
//
// The partial job has the longest possible --keep, and expires in December 2036. The store's request ID lasts only ten
// minutes, so TestUpgrade_RequestIDWithoutHashCountsAsResend in package coordinator tests it with a simulated clock.
func TestUpgradeFromAStoredSnapshot(t *testing.T) {
	const partial, running = "5fdto-1", "5fdto-3"
	c := fixtureWorld(t, "snapshot").newCluster(0, "--lease", "3s")
	if state := c.job(running).GetState(); state != pb.JobState_JOB_STATE_RUNNING {
		t.Errorf("the running job is %v", state)
	}
	c.ends(partial, "partial")
	c.want(c.run("result", partial), 1, "1 old\n", "2 invocations failed")

	const script = "test {} = 1 -o $RELEASE = new && echo {} $RELEASE"
	if id := c.begin("--user", "anna", "--key", "nightly", "--shell", "--command", script, ":::", "1", "2", "3"); id != partial {
		t.Fatalf("the key of job %s now names job %s", partial, id)
	}

	c.env = []string{"RELEASE=new"}
	c.start("w1", "--allow-env", "RELEASE")
	c.done(c.run("result", partial), "1 old\n2 new\n3 new\n")
	c.done(c.run("result", running), "1 old\n2 old\n3 new\n4 new\n")
}

// A stream has read three records from in/1.csv and written the total of the first minute. Its checkpoint contains the
// open window of the second minute, whose total so far is 320.
func TestUpgradeFromAStoredCheckpoint(t *testing.T) {
	needSQL(t)
	s := &streamRuns{cluster: &cluster{world: fixtureWorld(t, "stream")}, project: "."}
	s.write("in/1.csv", s.read("in/1.csv")+"2026-01-01 00:01:30,4000\n2026-01-01 00:02:10,50000\n")

	const query = "SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, sum(n) AS n FROM input GROUP BY minute"
	p := s.spawn(millrace, s.command(query, "--key", "totals", "--store", "store")...)
	totals := func() []string {
		return slices.DeleteFunc(s.parts("out"), func(word string) bool { return word == "minute,n" || word == "2026-01-01" })
	}
	s.eventually("the second window is written", func() bool { return len(totals()) > 1 || p.Exited() })
	s.stop(p, syscall.SIGINT)

	s.exits(p, 130, ": 2 records,")
	if got, want := totals(), []string{"00:00:00,1", "00:01:00,4320"}; !slices.Equal(got, want) {
		t.Errorf("the output contains %q, want %q", got, want)
	}
}
