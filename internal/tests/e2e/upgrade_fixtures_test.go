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

// newFixtureEnv returns a world with a copy of files that version 0.1.0 wrote. Every later version must continue from
// them, so never regenerate them: see "Change a stored format" in CONTRIBUTING.md.
func newFixtureEnv(t *testing.T, name string) *testEnv {
	w := newQuickEnv(t)
	must.OK(t, os.CopyFS(w.dir, os.DirFS("testdata/v0.1.0/"+name)))
	w.runShell("chmod -R go-rwx store") // git doesn't keep permissions
	return w
}

// The store contains a ban of the name mallory, and two jobs that print each of their values with the worker's
// variable RELEASE. The running job has finished the values 1 and 2 of 4 on a worker with RELEASE=old. The queued job
// waits for the label release=new.
func TestUpgrade_ResumesJobsFromOldLog(t *testing.T) {
	c := newFixtureEnv(t, "cluster").newCluster(0, "--lease", "3s")
	running := strings.TrimSpace(c.read("running.id"))
	queued := strings.TrimSpace(c.read("queued.id"))
	if state := c.job(running).GetState(); state != pb.JobState_JOB_STATE_RUNNING {
		t.Errorf("the running job is %v", state)
	}
	if got := c.run("admin", "ban", "--list"); !strings.Contains(got.stdout, "mallory") {
		t.Errorf("the ban is lost: %+v", got)
	}
	c.workerEnv = []string{"RELEASE=new"}
	c.startWorker("w1", "--allow-env", "RELEASE", "--label", "release=new")
	c.wantSuccess(c.run("result", running), "1 old\n2 old\n3 new\n4 new\n")
	c.wantSuccess(c.run("result", queued), "5 new\n6 new\n")
}

// Two incremental jobs have read in/1.csv, whose rows are a,1 and b,2. One appends rows to its output, and the other
// carries totals in its bookmark.
func TestUpgrade_ResumesFromOldBookmark(t *testing.T) {
	needSQL(t)
	w := newFixtureEnv(t, "incremental")
	w.write("in/2.csv", "k,n\na,10\n")
	for _, job := range []struct {
		output, query string
		want          []string
	}{
		{"rows/", "SELECT k, n FROM input", []string{"a,1", "a,10", "b,2"}},
		{"totals/", "SELECT k, sum(n) AS n FROM input GROUP BY k", []string{"a,11", "b,2"}},
	} {
		run := w.run("run", "--incremental", "--store", "store", "--sql", job.query, "in", "-o", job.output, "--output-format", "csv")
		w.wantSuccess(run, "", ": 1 record,")
		got := slices.DeleteFunc(w.readPartWords(job.output), func(row string) bool { return row == "k,n" })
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
func TestUpgrade_ResumesJobsFromOldSnapshot(t *testing.T) {
	const partial, running = "5fdto-1", "5fdto-3"
	c := newFixtureEnv(t, "snapshot").newCluster(0, "--lease", "3s")
	if state := c.job(running).GetState(); state != pb.JobState_JOB_STATE_RUNNING {
		t.Errorf("the running job is %v", state)
	}
	c.awaitJobEnd(partial, "partial")
	c.wantExit(c.run("result", partial), 1, "1 old\n", "2 invocations failed")

	const script = "test {} = 1 -o $RELEASE = new && echo {} $RELEASE"
	if id := c.submitAsync("--user", "anna", "--key", "nightly", "--shell", "--command", script, ":::", "1", "2", "3"); id != partial {
		t.Fatalf("the key of job %s now names job %s", partial, id)
	}

	c.workerEnv = []string{"RELEASE=new"}
	c.startWorker("w1", "--allow-env", "RELEASE")
	c.wantSuccess(c.run("result", partial), "1 old\n2 new\n3 new\n")
	c.wantSuccess(c.run("result", running), "1 old\n2 old\n3 new\n4 new\n")
}

// A stream has read three records from in/1.csv and written the total of the first minute. Its checkpoint contains the
// open window of the second minute, whose total so far is 320.
func TestUpgrade_ResumesStreamFromOldCheckpoint(t *testing.T) {
	needSQL(t)
	s := &numberStream{cluster: &cluster{testEnv: newFixtureEnv(t, "stream")}, project: "."}
	s.write("in/1.csv", s.read("in/1.csv")+"2026-01-01 00:01:30,4000\n2026-01-01 00:02:10,50000\n")

	const query = "SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, sum(n) AS n FROM input GROUP BY minute"
	p := s.spawn(millraceBinary, s.runArgs(query, "--key", "totals", "--store", "store")...)
	totals := func() []string {
		return slices.DeleteFunc(s.readPartWords("out"), func(word string) bool { return word == "minute,n" || word == "2026-01-01" })
	}
	s.eventually("the second window is written", func() bool { return len(totals()) > 1 || p.HasExited() })
	s.stop(p, syscall.SIGINT)

	s.awaitExit(p, 130, ": 2 records,")
	if got, want := totals(), []string{"00:00:00,1", "00:01:00,4320"}; !slices.Equal(got, want) {
		t.Errorf("the output contains %q, want %q", got, want)
	}
}
