package cli

import (
	"cmp"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// unreachableServerEnv is an environment setting that points clients at an address where no coordinator is running.
const unreachableServerEnv = "MILLRACE_SERVER=127.0.0.1:1"

// wantStdoutContains checks a command's exit status, and parts of its standard output.
func (w *workspace) wantStdoutContains(got commandResult, status int, parts ...string) {
	w.Helper()
	for _, part := range parts {
		if got.exitStatus != status || !strings.Contains(got.stdout, part) {
			w.Errorf("want status %d and %q: %+v", status, part, got)
		}
	}
}

// listJobIDs returns the IDs that `millrace list` prints, even if the cluster is down.
func (w *workspace) listJobIDs(args ...string) (ids []string) {
	w.Helper()
	list := &pb.ListJobsResponse{}
	w.decodeProtoJSON(w.run("", append([]string{"list", "--json"}, args...)...).stdout, list)
	for _, job := range list.GetJobs() {
		ids = append(ids, job.GetId())
	}
	return ids
}

func TestRetry_RepeatsOnlyFailedDownloads(t *testing.T) {
	longtest.SkipCostly(t)
	const downloads = 600
	// The script stands in for curl, which takes ten times as long to start. It logs each request.
	const get = `echo $1 >>requests
case $1 in n0007 | n0300 | n0599) test -e mended || { echo "the server returned 503" >&2; exit 22; } ;; esac
echo $1`
	w := newWorkspace(t, map[string]string{"names.txt": numberedLines(downloads), "get.sh": get})
	w.extraEnv = []string{unreachableServerEnv}
	w.want(w.run("", "run", "--each-line", "--command", "sh get.sh {}", "names.txt", "-o", "pages.txt"), 1, "", "3 invocations failed")
	w.writeFile("mended", "")

	id := w.listJobIDs("--bad")[0]
	w.wantStdoutContains(w.run("", "list"), 1, id, "partial", "local")
	w.wantStdoutContains(w.run("", "dead", "list", id), 0, "503")
	w.wantStdoutContains(w.run("", "dead", "list", "--json", id), 0, "n0007", "n0300", "n0599")
	w.want(w.run("", "retry"), 0, "", id)
	w.want(w.run("", "retry"), 0, "", "is complete")
	w.wantFileContent("pages.txt", numberedLines(downloads))
	if again := lineCount(w.readFile("requests")) - downloads; again != 3 {
		t.Errorf("the retry made %d requests", again)
	}
}

func TestJobLocator_FindsLocalRunForEveryCommand(t *testing.T) {
	longtest.SkipCostly(t)
	for _, store := range []string{"", " --store kept"} {
		t.Run(store, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"a.txt": "a\nb\n", "s.sh": `echo "saw $1" >&2; [ $1 = a ] && echo $1`})
			w.extraEnv = []string{unreachableServerEnv}
			run := func(line string) commandResult { return w.run("", w.splitArgs(line+store)...) }
			w.want(run("retry"), 1, "")
			w.want(run("run --each-line --command 'sh s.sh {}' a.txt --key k"), 1, "a\n")
			id := w.listJobIDs(strings.Fields(store)...)[0]
			w.wantStdoutContains(run("get "+id), 0, "partial", "key       k", "millrace retry "+id+store)
			w.wantStdoutContains(run("logs "+id), 0, "saw a")
			w.extraEnv = nil
			if got := run("list --state failed"); !strings.Contains(got.stderr, "--state partial") {
				t.Errorf("the partial job is not mentioned: %+v", got)
			}
			w.extraEnv = []string{unreachableServerEnv}
			w.wantStdoutContains(run("logs k"), 0, "saw a")
			w.wantStdoutContains(run("dead export "+id), 0, "b\n")
			w.wantStdoutContains(run("get --explain "+id), 0, "s.sh")
			w.wantStdoutContains(run("report -o - "+id), 0, "saw b")
			w.want(run("result "+id), 1, "a\n")
			w.want(run("get --watch "+id), 1, "", "dead list "+id+store)
			w.wantStdoutContains(w.run("", append(w.splitArgs("__complete retry"+store), "")...), 0, id)
			w.want(run("retry --command cat"), 2, "", "start a new job")
			w.want(run("retry --timeout -1s"), 2, "", "--timeout is -1s")
			w.want(run("retry --no-wait --rate 1/s --speculate --partitions 2 --max-record 1MB --start-after 1s --weight 2 -j 3"), 2, "", "leave out --no-wait")

			w.writeFile("s.sh", "echo $1")
			w.want(run("retry --key k"), 2, "", "repeat the command")
			w.want(run("run --retry-failed"), 2, "", "use millrace retry")
			if store == "" {
				w.want(run("retry other"), 1, "", `no run on this machine has the ID, name or key "other"`)
				replay := w.newCommand("replay", id, "letter", "1")
				replay.Dir = t.TempDir()
				w.want(w.runToExit(replay), 0, "b\n")
			}
			w.want(run("rm "+id), 0, id+" removed\n")
			w.want(run("get "+id), 1, "", "there is no job")
		})
	}
}

func TestList_ShowsLocalAndClusterJobs(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, map[string]string{"a.txt": "a\n"}).startCluster()
	c.extraEnv = c.clientCommand().Env
	c.makeFIFO("started")
	c.makeFIFO("never")
	waiting := c.submit("--command", "cat", "a.txt")
	ended := make(chan commandResult, 1)
	go func() { ended <- c.run("", "run", "--command", "cat started never", "a.txt") }()
	c.unblockFIFO("started")
	var live []string
	for len(live) < 2 {
		live = c.listJobIDs()
	}
	c.want(c.runClient("retry"), 0, "", live[0], "still running")
	cancelled := c.submit("--command", "cat", "a.txt")
	c.mustStdout(c.runClient("cancel", cancelled))
	c.mustStdout(c.runClient("run", "--command", "cat", "a.txt"))
	done := c.listJobIDs("--state", "done")[0]

	for flags, want := range map[string][]string{
		"":              {done, cancelled, live[0], waiting},
		"-n 1":          {done, live[0], waiting},
		"-n 1 --skip 1": {cancelled},
		"--live":        {live[0], waiting},
		"--server " + c.coordinator.startupInfo["listen"]: {cancelled, waiting},
	} {
		if got := c.listJobIDs(strings.Fields(flags)...); !slices.Equal(got, want) {
			t.Errorf("list %s: %v, want %v", flags, got, want)
		}
	}
	if cut, all := c.runClient("list", "-n", "1"), c.runClient("list", "-n", "2"); !strings.Contains(cut.stderr, "--skip 1") || all.stderr != "" {
		t.Errorf("a cut list is %+v, and a whole one %+v", cut, all)
	}
	c.want(c.runClient("rm", live[0]), 1, "")
	c.mustStdout(c.runClient("cancel", live[0]))
	c.want(<-ended, 1, "", "cancelled")

	c.extraEnv = []string{unreachableServerEnv}
	down := c.run("", "list")
	c.wantStdoutContains(down, 1, done)
	c.want(down, 1, down.stdout, "no coordinator answers")
}

func TestList_MentionsClusterOnlyIfConfigured(t *testing.T) {
	w := newWorkspace(t, nil)
	w.mustStdout(w.runLine("run --command echo ::: a"))
	for _, line := range []string{"list", "list --bookmarks", "get typo"} {
		w.extraEnv = nil
		if got := w.runLine(line); strings.Contains(got.stderr, "coordinator") {
			t.Errorf("%s: %s", line, got.stderr)
		}
		w.extraEnv = []string{unreachableServerEnv}
		if got := w.runLine(line); got.exitStatus != 1 || !strings.Contains(got.stderr, "no coordinator answers") {
			t.Errorf("%s with a cluster: %s", line, got.stderr)
		}
	}
}

// `get --watch` notices when the process of the watched run is killed.
func TestWatch_DetectsKilledLocalRun(t *testing.T) {
	w := newWorkspace(t, nil)
	w.extraEnv = []string{unreachableServerEnv}
	w.makeFIFO("started")
	w.makeFIFO("never")
	run := w.newCommand("run", "--command", "cat started {}", ":::", "never")
	if err := run.Start(); err != nil {
		t.Fatal(err)
	}
	w.unblockFIFO("started")
	watch := w.newCommand("get", "--watch", "--json", w.listJobIDs()[0])
	states, err := watch.StdoutPipe()
	if err = cmp.Or(err, watch.Start()); err != nil {
		t.Fatal(err)
	}
	_, err = states.Read(make([]byte, 1))
	if err = errors.Join(err, run.Process.Kill()); err != nil || run.Wait() == nil {
		t.Fatal("the run was not killed", err)
	}
	rest, _ := io.ReadAll(states)
	if err := watch.Wait(); watch.ProcessState.ExitCode() != 1 || !strings.Contains(string(rest), "interrupted") {
		t.Errorf("the watch ends with %v after %s", err, rest)
	}
	w.mustStdout(w.run("", "run", "--command", "echo {}", ":::", "a")) // removes the killed run's temporary files
}

// A later, complete job doesn't hide an incomplete one from a bare retry.
func TestRetry_WithoutIDNamesEarlierIncompleteJob(t *testing.T) {
	longtest.SkipCostly(t)
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			c := startDefaultCluster(t, map[string]string{"a.txt": "a\nb\n", "s.sh": `test $1 = a -o -n "$OK"`})
			c.want(c.runLine(verb+" --max-bad 0 --each-line --command 'sh ./s.sh {}' a.txt"), 1, "")
			id := c.listJobIDs()[0]
			job := &pb.Job{}
			c.decodeProtoJSON(c.runLine("get --json "+id).stdout, job)
			if kept := job.GetExpires().AsTime().Sub(job.GetEnded().AsTime()); kept < 7*24*time.Hour {
				t.Errorf("the job expires after %v", kept)
			}
			c.mustStdout(c.runLine("run --command cat a.txt"))
			c.want(c.runLine("retry"), 1, "", "the earlier job "+id, "millrace retry "+id)
			c.mustStdout(c.runLine("retry --env OK=1 " + id))
			c.want(c.runLine("retry"), 0, "", "is complete")
		})
	}
}

// Jobs that differ only in --env are the same job. The refusal says so, whether an ID or a key asks for the retry.
func TestRetry_StaleErrorExplainsEnvVersusParam(t *testing.T) {
	longtest.SkipCostly(t)
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			c := startDefaultCluster(t, map[string]string{"a.txt": "a\nb\n", "s.sh": `test $1$DAY != bmon && echo $1 $DAY`})
			day := func(name string) commandResult {
				return c.runLine(verb + " --each-line --command 'sh ./s.sh {}' a.txt -o out/ --append --env DAY=" + name + " --key " + name)
			}
			day("mon")
			id := c.listJobIDs()[0]
			c.mustStdout(day("tue"))
			c.want(c.runLine("retry "+id), 1, "", "counts as the same job", "--param is part", "--env is not")
			c.want(day("mon"), 1, "", "counts as the same job")
			c.want(c.runLine("retry"), 0, "", "is complete")
		})
	}
}
