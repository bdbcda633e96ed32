package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

const copyNumbers = "SELECT n FROM input"

// streamRuns repeatedly starts and stops a stream that reads p/in and writes p/out. The records are consecutive
// numbers.
type streamRuns struct {
	*cluster
	project string
	records int
}

func newStreamRuns(t *testing.T) *streamRuns {
	needSQL(t)
	w := parallel(t, map[string]string{"p/in/a.csv": "n\n"})
	w.env = append(w.env, "XDG_STATE_HOME="+w.path("state"))
	return &streamRuns{cluster: &cluster{world: w}, project: "p"}
}

func (w *world) shell(script string) {
	w.Helper()
	cmd := exec.Command("sh", "-ec", script)
	cmd.Dir = w.dir
	w.done(w.finish(cmd), "")
}

// job returns the arguments for a query.
func (s *streamRuns) job(query string, flags ...string) []string {
	const job = "{source: {files: [%s/in], format: csv}, follow: {}, stages: [{sql: %q}], sink: {format: csv, files: {folder: %[1]s/out, every: 1s}}}"
	s.write("job.yaml", fmt.Sprintf(job, s.project, query))
	return append([]string{"job.yaml"}, flags...)
}

func (s *streamRuns) command(query string, flags ...string) []string {
	return append([]string{"run", "--events=events"}, s.job(query, flags...)...)
}

func (s *streamRuns) add() {
	s.records++
	s.shell(fmt.Sprintf("echo %d >> '%s'/in/a.csv", s.records, s.project))
}

// catchesUp waits until the last number is in the output, and then checks that each number appears once.
func (s *streamRuns) catchesUp() {
	s.Helper()
	var got, want []string
	s.eventually(fmt.Sprint("the output has ", s.records), func() bool {
		got = slices.DeleteFunc(s.parts(strings.TrimPrefix(s.project, s.dir)+"/out"), func(word string) bool { return word == "n" })
		return slices.Contains(got, fmt.Sprint(s.records))
	})
	for n := range s.records {
		want = append(want, fmt.Sprint(n+1))
	}
	if slices.Sort(want); !slices.Equal(got, want) {
		s.Fatalf("got %q, want %q", got, want)
	}
}

// once adds a record, and runs the stream until the record's result appears.
func (s *streamRuns) once(stop syscall.Signal, query string, flags ...string) {
	s.Helper()
	s.add()
	p := s.spawn(millrace, s.command(query, flags...)...)
	s.catchesUp()
	s.stop(p, stop)
}

// wantNote checks that the events of the last run include a note of the given kind.
func (s *streamRuns) wantNote(kind *note.Kind) {
	s.Helper()
	if events, _ := os.ReadFile(s.path("events")); !strings.Contains(string(events), `"`+kind.Name+`"`) {
		s.Errorf("%s is missing from:\n%s", kind.Name, events)
	}
}

func (s *streamRuns) stop(p *process, with syscall.Signal) {
	s.signal(p.cmd, with)
	s.eventually("the stream has stopped", p.Exited)
}

// Both queries must write each number once. The query that counts does so only if its state survives the restarts.
func TestAStreamContinues(t *testing.T) {
	t.Parallel()
	for _, query := range []string{copyNumbers, "SELECT count(*) AS n FROM input"} {
		t.Run(query, func(t *testing.T) {
			s := newStreamRuns(t)
			s.once(syscall.SIGKILL, query)
			s.shell("cp -r p copy")
			s.project = "copy"
			s.once(syscall.SIGKILL, query)
			s.shell("mv copy moved; cd moved/in; mv a.csv a.1; echo n > a.csv")
			s.project = "./moved"
			s.once(syscall.SIGINT, query)
			s.wantNote(note.ContinuedStream)
			s.shell("rm moved/in/a.1; ln -s moved link")
			s.project = s.path("link")
			s.once(syscall.SIGINT, query, "--since", "now", "--types", "n INTEGER")
			s.project = "p"
			s.fails(s.run(s.command(query)...), "a copy or a backup")
		})
	}
}

func TestAStreamIsRefusedUntilItsAdviceIsFollowed(t *testing.T) {
	s := newStreamRuns(t)
	refused := func(query string, kind *note.Kind, advice ...string) {
		t.Helper()
		s.fails(s.run(s.command(query)...), advice[0])
		s.wantNote(kind)
		s.once(syscall.SIGINT, query, advice...)
	}
	s.add()
	incremental := []string{"run", "--incremental", copyNumbers, "p/in", "-o", "p/out/"}
	s.done(s.run(incremental...), "")
	refused(copyNumbers, note.OtherMode, "--overwrite")
	s.fails(s.run(incremental...), "runs with --follow")

	const changed = copyNumbers + " WHERE n > 0"
	refused(changed, note.QueryChanged, "--if-changed", "keep")
	s.shell("rm -r state")
	refused(changed, note.BookmarkLost, "--overwrite")

	// Simulate restoring the output from an old backup, by putting an earlier job's marker into it.
	s.shell("mv p/out/_progress-* .")
	refused(changed, note.StreamDiffers, "--overwrite")
	s.shell("rm -r p/out")
	s.once(syscall.SIGINT, copyNumbers)
}

func TestAStreamContinuesOnACluster(t *testing.T) {
	const count, other = "SELECT count(*) AS n FROM input", "SELECT count(*) + 0 AS n FROM input"
	s := newStreamRuns(t)
	s.cluster = s.newCluster(1)
	for range 2 {
		s.add()
		id := s.begin(s.job(count)...)
		s.catchesUp()
		if s.submit(s.job(count)...).status == 0 {
			t.Fatal("a second job was accepted")
		}
		s.run("cancel", id)
		s.ends(id, "cancelled")
		s.run("rm", id)
	}
	s.fails(s.submit(s.job(other)...), "has changed")
	s.add()
	old := s.begin(s.job(count)...)
	s.catchesUp()
	next := strings.TrimSpace(s.run(append([]string{"update", old}, s.job(copyNumbers)...)...).stdout)
	s.ends(old, "cancelled")
	s.add()
	s.catchesUp()
	s.run("cancel", next)
	s.ends(next, "cancelled")
	s.add()
	s.begin(s.job(copyNumbers)...)
	s.catchesUp()
}

func TestADryRunChangesNothing(t *testing.T) {
	s := newStreamRuns(t)
	s.add()
	s.done(s.run(s.command(copyNumbers, "--dry-run", "--key", "k")...), "n\n1\n")
	s.write("hook.yaml", "{source: {files: [p/in]}, stages: [{sql: FROM input}], sink: {webhook: {url: 'http://127.0.0.1:1/'}}}")
	for _, mode := range []string{"--follow", "--quiet", "--incremental", "--incremental"} {
		if got := s.run("run", "hook.yaml", "--dry-run", "--key", "k", mode); got.status != 0 || strings.Count(got.stdout, `"row":{"n":1}`) != 1 {
			t.Errorf("%s: %+v", mode, got)
		}
	}
	bookmarks, _ := filepath.Glob(s.path("state/*/bookmarks/*/state-*"))
	if _, err := os.Stat(s.path("p/out")); err == nil || len(bookmarks) > 0 {
		t.Errorf("there is an output, or the bookmarks %q", bookmarks)
	}
}

func TestAStreamNeverCountsItsTotalsFromZero(t *testing.T) {
	const highest = "SELECT max(n) AS n FROM input"
	s := newStreamRuns(t)
	s.once(syscall.SIGINT, highest)
	s.fails(s.run(s.command(highest+" WHERE n > 0", "--if-changed=keep")...), "can't be continued")
	s.wantNote(note.CarriedDiffers)
	s.once(syscall.SIGINT, highest)
}

func TestAChangedStreamBuildsItsWindowsAgain(t *testing.T) {
	const perMinute = "SELECT max(n) AS n FROM input WHERE n > %d GROUP BY time_bucket(INTERVAL 1 MINUTE, make_timestamp(2026, 1, 1, n, 0, 0))"
	s := newStreamRuns(t)
	s.once(syscall.SIGINT, fmt.Sprintf(perMinute, 0), "--results", "changes")
	changed, flags := fmt.Sprintf(perMinute, -1), []string{"--results", "changes", "--if-changed", "keep"}
	s.fails(s.run(s.command(changed, append(flags, "--since", "now")...)...), "leave out --since")
	defer s.stop(s.spawn(millrace, s.command(changed, flags...)...), syscall.SIGINT)
	s.add()
	s.eventually("the next window is written", func() bool { return slices.Contains(s.parts("p/out"), "2") })
	s.wantNote(note.RebuiltWindows)
}
