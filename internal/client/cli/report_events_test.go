//go:build unix

package cli

import (
	"bufio"
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// eventList is the content of an --events file.
type eventList []*pb.Event

// parseEvents decodes events, and checks that the last event is the only end event.
func (w *workspace) parseEvents(text string) (events eventList) {
	w.Helper()
	for line := range strings.Lines(text) {
		event := &pb.Event{}
		w.decodeProtoJSON(line, event)
		events = append(events, event)
	}
	if end := slices.IndexFunc(events, func(e *pb.Event) bool { return e.GetEnd() != nil }); end < 0 || end != len(events)-1 {
		w.Fatalf("want exactly one end event, as the last:\n%s", text)
	}
	return events
}

func (w *workspace) readEvents(name string) eventList {
	w.Helper()
	return w.parseEvents(w.readFile(name))
}

func (l eventList) finalSummary() *pb.Summary { return l[len(l)-1].GetEnd() }

// concatField concatenates one text field of all events.
func (l eventList) concatField(field func(*pb.Event) string) (all string) {
	for _, event := range l {
		all += field(event)
	}
	return all
}

func eventProgramOutput(e *pb.Event) string    { return e.GetProgramOutput().GetText() }
func eventDeadLetterRecord(e *pb.Event) string { return e.GetDeadLetter().GetRecord() }

func TestEvents_ReportProgressOutputAndDeadLetters(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, map[string]string{"1.txt": "good\n", "2.txt": "bad\n"}).startCluster()
	c.startWorker("w1")
	job := []string{"--retries", "0", "--max-bad", "1", "--shell", "--command", `read x; echo "saw $x" >&2; [ $x = good ] && echo $x`, "?.txt"}
	id := c.submit(job...)
	for _, args := range [][]string{append([]string{"run"}, job...), append([]string{"submit", "--wait"}, job...), {"get", "--watch", id}, {"result", id}} {
		got := c.runClient(append(args, "--events", "events.jsonl", "--json", "--dead-letters", "bad.jsonl")...)
		events := c.readEvents("events.jsonl")
		if end := events.finalSummary(); got.exitStatus != 0 || end.GetError() != "" || end.GetJob().GetState() != pb.JobState_JOB_STATE_PARTIAL {
			t.Errorf("%s: status %d, end %v", args[0], got.exitStatus, end)
		}
		if events[0].GetProgress().GetId() == "" && events[0].GetProgramOutput() == nil {
			t.Errorf("%s: the first event is %v", args[0], events[0])
		}
		if text := events.concatField(eventProgramOutput); !strings.Contains(text, "saw good\n") || !strings.Contains(text, "saw bad\n") {
			t.Errorf("%s: the program's output is %q", args[0], text)
		}
		letter := &pb.DeadLetter{}
		c.decodeProtoJSON(c.readFile("bad.jsonl"), letter)
		if records := events.concatField(eventDeadLetterRecord); strings.TrimSpace(records) != "bad" || letter.GetRecord() != records {
			t.Errorf("%s: the dead letters are %q and %v", args[0], records, letter)
		}
		if args[0] == "get" { // prints jobs instead of a summary
			continue
		}
		if summary := c.parseSummary(got); summary.String() != events.finalSummary().String() {
			t.Errorf("%s: --json prints %v, but the end is %v", args[0], summary, events.finalSummary())
		}
	}
	c.runClient("retry", id, "--events", "events.jsonl")
	if retry := c.readEvents("events.jsonl").finalSummary().GetRetry(); retry.GetRecords() != 1 || retry.GetSucceeded() != 0 {
		t.Errorf("the retry's outcome is %v", retry)
	}
}

func TestEvents_EndWithError(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.txt": "a\n", "o.txt": "old\n", "broken.yaml": "stages: 3\n"})
	for _, test := range []struct{ args, code, message string }{
		{"run --command false --retries 0 a.txt", "FAILED", "the job failed: "},
		{"run --command cat", "INVALID", "no input"},
		{"run broken.yaml", "INVALID", "stages"},
		{"run --command cat a.txt --no-such-flag", "INVALID", "unknown flag"},
		{"run --command cat a.txt --dead-letters o.txt", "INVALID", "o.txt already exists"},
		{"run --command cat a.txt -o o.txt", "CONFLICT", "add --overwrite"},
		{"submit --server 127.0.0.1:1 --command cat a.txt", "UNAVAILABLE", "no coordinator answers"},
		{"get --watch", "INVALID", "which job?"},
	} {
		args := slices.Insert(strings.Fields(test.args), 1, "--events", "events.jsonl")
		got := w.run("", args...)
		if end := w.readEvents("events.jsonl").finalSummary(); got.exitStatus == 0 || end.GetErrorCode() != test.code || !strings.Contains(end.GetError(), test.message) {
			t.Errorf("%s: status %d, end %v", test.args, got.exitStatus, end)
		}
	}
}

// Events reach a socket while the job runs, and a signal doesn't prevent the end event.
func TestEvents_EndAfterInterrupt(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	ours, theirs := socketPair(t)
	cmd := w.newCommand("run", "--events", "/dev/fd/3", "--shell", "--command", "echo started >&2; sleep 1000", "books/a.txt")
	cmd.ExtraFiles = []*os.File{theirs}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	theirs.Close()
	end := w.interruptOnEvent(cmd, ours, `"text":"started\n"`).finalSummary()
	if end.GetErrorCode() != "CANCELLED" || end.GetJob().GetState() != pb.JobState_JOB_STATE_CANCELLED {
		t.Errorf("the end is %v", end)
	}
}

// interruptOnEvent reads a process's events, and interrupts the process as soon as an event contains the given text.
func (w *workspace) interruptOnEvent(cmd *exec.Cmd, events io.Reader, text string) eventList {
	w.Helper()
	var all strings.Builder
	for lines, interrupted := bufio.NewScanner(io.TeeReader(events, &all)), false; lines.Scan(); {
		if !interrupted && strings.Contains(lines.Text(), text) {
			interrupted = cmd.Process.Signal(syscall.SIGINT) == nil
		}
	}
	cmd.Wait() // ignore the error: the events say how the process ended
	return w.parseEvents(all.String())
}

// A second signal exits the process while the runner is still busy.
func TestEvents_EndBeforeForcedExit(t *testing.T) {
	w := newWorkspace(t, nil)
	file, err := openForWriting(filepath.Join(w.dir, "events.jsonl"))
	if err != nil {
		t.Fatal(err)
	}
	log := &eventLog{signalCtx: t.Context(), file: file}
	progress := &pb.Event{Kind: &pb.Event_Progress{Progress: &pb.Job{Id: "j"}}}
	log.write(progress)
	log.writeEndAndClose(&exitError{130, signalError{os.Interrupt}})
	log.write(progress)
	log.closeBeforeForcedExit(signalError{os.Interrupt})
	if end := w.readEvents("events.jsonl").finalSummary(); end.GetErrorCode() != "CANCELLED" || end.GetJob().GetId() != "j" {
		t.Errorf("the end is %v", end)
	}
}

func socketPair(t *testing.T) (ours, theirs *os.File) {
	syscall.ForkLock.RLock() // keep processes that other tests start from inheriting the sockets
	defer syscall.ForkLock.RUnlock()
	fds, err := syscall.Socketpair(syscall.AF_UNIX, syscall.SOCK_STREAM, 0)
	if err != nil {
		t.Fatal(err)
	}
	syscall.CloseOnExec(fds[0])
	syscall.CloseOnExec(fds[1])
	ours, theirs = os.NewFile(uintptr(fds[0]), "ours"), os.NewFile(uintptr(fds[1]), "theirs")
	t.Cleanup(func() { ours.Close() })
	return ours, theirs
}

func TestEvents_SayWhyJobWaits(t *testing.T) {
	c := newWorkspace(t, bookFiles).startCluster() // without a worker
	c.makeFIFO("events")
	cmd := c.clientCommand("submit", "--wait", "-q", "--events", "events", "--command", "cat", "books")
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	fifo, err := os.Open(filepath.Join(c.dir, "events"))
	if err != nil {
		t.Fatal(err)
	}
	defer fifo.Close()
	end := c.interruptOnEvent(cmd, fifo, `"waiting":{"reasons":["`).finalSummary()
	if end.GetErrorCode() != "CANCELLED" || !strings.Contains(end.GetError(), "still running") {
		t.Errorf("the end is %v", end)
	}
}

func TestEvents_OmitEnvVarValues(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	got := w.run("", "run", "--explain", "--json", "--events", "events.jsonl", "--env", "TOKEN=hunter2", "--command", "cat", "books")
	for _, text := range []string{got.stdout, w.readFile("events.jsonl")} {
		if got.exitStatus != 0 || strings.Contains(text, "hunter2") {
			t.Errorf("want a report without the variable's value:\n%s", text)
		}
	}
}

func TestEvents_OfRetryOmitEarlierProgramOutput(t *testing.T) {
	longtest.Skip(t)
	c := newWorkspace(t, map[string]string{"a.txt": "a\n", "word": "first"}).startCluster()
	c.startWorker("w1")
	command := `w=$(cat "$(dirname "$MILLRACE_FILE")/word"); echo "$w" >&2; [ "$w" = second ]`
	id := c.submit("--retries", "0", "--shell", "--command", command, "a.txt")
	c.runClient("get", "--watch", id)
	// Wait for the first log line, because a slow worker may store it only after the job has ended.
	for !strings.Contains(c.runClient("logs", id).stdout, "first") {
	}
	c.writePrivateFile("word", "second")
	c.want(c.runClient("retry", id, "--events", "events"), 0, "")
	if got := c.readEvents("events").concatField(eventProgramOutput); got != "second\n" {
		t.Errorf("the retry printed %q", got)
	}
}

func TestEvents_BlockedReaderDoesNotPreventExit(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.txt": "a\n"})
	from, to, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer from.Close()
	cmd := w.newCommand("run", "--events", "/dev/fd/3", "--shell", "--command", "yes >&2", "a.txt")
	cmd.ExtraFiles = []*os.File{to}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	to.Close()
	for lines := bufio.NewScanner(from); lines.Scan() && !strings.Contains(lines.Text(), "program_output"); {
	}
	if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if _ = cmd.Wait(); cmd.ProcessState.ExitCode() != 143 {
		t.Errorf("the command ends with %v", cmd.ProcessState)
	}
}

func TestRunWithGracePeriod_AbandonsTaskOnlyAfterSignal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		slow := func() error { time.Sleep(time.Hour); return io.EOF }
		if err := runWithGracePeriod(ctx, time.Second, slow); !errors.Is(err, io.EOF) {
			t.Errorf("without a signal: %v", err)
		}
		cancel()
		if err := runWithGracePeriod(ctx, time.Second, slow); !errors.Is(err, errBlockedAfterSignal) {
			t.Errorf("after a signal: %v", err)
		}
		if err := runWithGracePeriod(ctx, 2*time.Hour, slow); !errors.Is(err, io.EOF) {
			t.Errorf("within the grace: %v", err)
		}
	})
}
