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

// numberStream repeatedly starts and stops a stream that reads p/in and writes p/out. The records are consecutive
// numbers.
type numberStream struct {
	*cluster
	project string
	records int
}

func newNumberStream(t *testing.T) *numberStream {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"p/in/a.csv": "n\n"})
	w.extraEnv = append(w.extraEnv, "XDG_STATE_HOME="+w.path("state"))
	return &numberStream{cluster: &cluster{testEnv: w}, project: "p"}
}

func (w *testEnv) runShell(script string) {
	w.Helper()
	cmd := exec.Command("sh", "-ec", script)
	cmd.Dir = w.dir
	w.wantSuccess(w.runCommand(cmd), "")
}

// writeJobFile returns the arguments for a query.
func (s *numberStream) writeJobFile(query string, flags ...string) []string {
	const job = "{source: {files: [%s/in], format: csv}, follow: {}, stages: [{sql: %q}], sink: {format: csv, files: {folder: %[1]s/out, every: 1s}}}"
	s.write("job.yaml", fmt.Sprintf(job, s.project, query))
	return append([]string{"job.yaml"}, flags...)
}

func (s *numberStream) runArgs(query string, flags ...string) []string {
	return append([]string{"run", "--events=events"}, s.writeJobFile(query, flags...)...)
}

func (s *numberStream) appendRecord() {
	s.records++
	s.runShell(fmt.Sprintf("echo %d >> '%s'/in/a.csv", s.records, s.project))
}

// awaitCaughtUp waits until the last number is in the output, and then checks that each number appears once.
func (s *numberStream) awaitCaughtUp() {
	s.Helper()
	var got, want []string
	s.eventually(fmt.Sprint("the output has ", s.records), func() bool {
		got = slices.DeleteFunc(s.readPartWords(strings.TrimPrefix(s.project, s.dir)+"/out"), func(word string) bool { return word == "n" })
		return slices.Contains(got, fmt.Sprint(s.records))
	})
	for n := range s.records {
		want = append(want, fmt.Sprint(n+1))
	}
	if slices.Sort(want); !slices.Equal(got, want) {
		s.Fatalf("got %q, want %q", got, want)
	}
}

// runForOneRecord adds a record, and runs the stream until the record's result appears.
func (s *numberStream) runForOneRecord(stop syscall.Signal, query string, flags ...string) {
	s.Helper()
	s.appendRecord()
	p := s.spawn(millraceBinary, s.runArgs(query, flags...)...)
	s.awaitCaughtUp()
	s.stop(p, stop)
}

// wantNote checks that the events of the last run include a note of the given kind.
func (s *numberStream) wantNote(kind *note.Kind) {
	s.Helper()
	if events, _ := os.ReadFile(s.path("events")); !strings.Contains(string(events), `"`+kind.Name+`"`) {
		s.Errorf("%s is missing from:\n%s", kind.Name, events)
	}
}

func (s *numberStream) stop(p *process, with syscall.Signal) {
	s.signal(p.cmd, with)
	s.eventually("the stream has stopped", p.HasExited)
}

// Both queries must write each number once. The query that counts does so only if its state survives the restarts.
func TestStream_ResumesAfterKillsAndMoves(t *testing.T) {
	t.Parallel()
	for _, query := range []string{copyNumbers, "SELECT count(*) AS n FROM input"} {
		t.Run(query, func(t *testing.T) {
			s := newNumberStream(t)
			s.runForOneRecord(syscall.SIGKILL, query)
			s.runShell("cp -r p copy")
			s.project = "copy"
			s.runForOneRecord(syscall.SIGKILL, query)
			s.runShell("mv copy moved; cd moved/in; mv a.csv a.1; echo n > a.csv")
			s.project = "./moved"
			s.runForOneRecord(syscall.SIGINT, query)
			s.wantNote(note.ContinuedStream)
			s.runShell("rm moved/in/a.1; ln -s moved link")
			s.project = s.path("link")
			s.runForOneRecord(syscall.SIGINT, query, "--since", "now", "--types", "n INTEGER")
			s.project = "p"
			s.wantFailure(s.run(s.runArgs(query)...), "a copy or a backup")
		})
	}
}

func TestStream_RefusalNamesFlagThatResolvesIt(t *testing.T) {
	s := newNumberStream(t)
	refused := func(query string, kind *note.Kind, advice ...string) {
		t.Helper()
		s.wantFailure(s.run(s.runArgs(query)...), advice[0])
		s.wantNote(kind)
		s.runForOneRecord(syscall.SIGINT, query, advice...)
	}
	s.appendRecord()
	incremental := []string{"run", "--incremental", copyNumbers, "p/in", "-o", "p/out/"}
	s.wantSuccess(s.run(incremental...), "")
	refused(copyNumbers, note.OtherMode, "--overwrite")
	s.wantFailure(s.run(incremental...), "runs with --follow")

	const changed = copyNumbers + " WHERE n > 0"
	refused(changed, note.QueryChanged, "--if-changed", "keep")
	s.runShell("rm -r state")
	refused(changed, note.BookmarkLost, "--overwrite")

	// Simulate restoring the output from an old backup, by putting an earlier job's marker into it.
	s.runShell("mv p/out/_progress-* .")
	refused(changed, note.StreamDiffers, "--overwrite")
	s.runShell("rm -r p/out")
	s.runForOneRecord(syscall.SIGINT, copyNumbers)
}

func TestStream_ResumesOnCluster(t *testing.T) {
	const count, other = "SELECT count(*) AS n FROM input", "SELECT count(*) + 0 AS n FROM input"
	s := newNumberStream(t)
	s.cluster = s.newCluster(1)
	for range 2 {
		s.appendRecord()
		id := s.submitAsync(s.writeJobFile(count)...)
		s.awaitCaughtUp()
		if s.submitAndWait(s.writeJobFile(count)...).status == 0 {
			t.Fatal("a second job was accepted")
		}
		s.run("cancel", id)
		s.awaitJobEnd(id, "cancelled")
		s.run("rm", id)
	}
	s.wantFailure(s.submitAndWait(s.writeJobFile(other)...), "has changed")
	s.appendRecord()
	old := s.submitAsync(s.writeJobFile(count)...)
	s.awaitCaughtUp()
	next := strings.TrimSpace(s.run(append([]string{"update", old}, s.writeJobFile(copyNumbers)...)...).stdout)
	s.awaitJobEnd(old, "cancelled")
	s.appendRecord()
	s.awaitCaughtUp()
	s.run("cancel", next)
	s.awaitJobEnd(next, "cancelled")
	s.appendRecord()
	s.submitAsync(s.writeJobFile(copyNumbers)...)
	s.awaitCaughtUp()
}

func TestStream_DryRunWritesNoOutputOrBookmark(t *testing.T) {
	s := newNumberStream(t)
	s.appendRecord()
	s.wantSuccess(s.run(s.runArgs(copyNumbers, "--dry-run", "--key", "k")...), "n\n1\n")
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

func TestStream_ChangedQueryCannotResetTotals(t *testing.T) {
	const highest = "SELECT max(n) AS n FROM input"
	s := newNumberStream(t)
	s.runForOneRecord(syscall.SIGINT, highest)
	s.wantFailure(s.run(s.runArgs(highest+" WHERE n > 0", "--if-changed=keep")...), "can't be continued")
	s.wantNote(note.CarriedDiffers)
	s.runForOneRecord(syscall.SIGINT, highest)
}

func TestStream_ChangedQueryRebuildsWindows(t *testing.T) {
	const perMinute = "SELECT max(n) AS n FROM input WHERE n > %d GROUP BY time_bucket(INTERVAL 1 MINUTE, make_timestamp(2026, 1, 1, n, 0, 0))"
	s := newNumberStream(t)
	s.runForOneRecord(syscall.SIGINT, fmt.Sprintf(perMinute, 0), "--results", "changes")
	changed, flags := fmt.Sprintf(perMinute, -1), []string{"--results", "changes", "--if-changed", "keep"}
	s.wantFailure(s.run(s.runArgs(changed, append(flags, "--since", "now")...)...), "leave out --since")
	defer s.stop(s.spawn(millraceBinary, s.runArgs(changed, flags...)...), syscall.SIGINT)
	s.appendRecord()
	s.eventually("the next window is written", func() bool { return slices.Contains(s.readPartWords("p/out"), "2") })
	s.wantNote(note.RebuiltWindows)
}
