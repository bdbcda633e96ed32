package command

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// exitTimeoutMillis is how long a test waits for a process to exit. It is far longer than an exit ever takes.
const exitTimeoutMillis = 20_000

// processHandle is a process that the test expects to exit.
type processHandle struct{ pid, fd int }

// openProcessHandle opens a handle to a process, so that the test isn't confused if its PID is reused.
func openProcessHandle(t *testing.T, text string) processHandle {
	t.Helper()
	pid, err := strconv.Atoi(strings.TrimSpace(text))
	if err != nil {
		t.Fatal(err)
	}
	fd, err := unix.PidfdOpen(pid, 0)
	if errors.Is(err, unix.ESRCH) {
		return processHandle{pid, -1}
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { unix.Close(fd) })
	return processHandle{pid, fd}
}

// assertExits fails the test if the process does not exit.
func (w processHandle) assertExits(t *testing.T, what string) {
	t.Helper()
	if w.fd < 0 {
		return
	}
	for {
		n, err := unix.Poll([]unix.PollFd{{Fd: int32(w.fd), Events: unix.POLLIN}}, exitTimeoutMillis)
		if errors.Is(err, unix.EINTR) {
			continue
		}
		if n == 0 || err != nil {
			t.Errorf("%s (process %d) still runs: %v", what, w.pid, err)
			_ = unix.Kill(w.pid, unix.SIGKILL)
		}
		return
	}
}

var descendantNames = []string{"the child", "the grandchild", "the child in a session of its own"}

// forEachLaunchMode runs a test in four ways: for programs that get values as arguments and programs that read standard
// input, each with and without a sandbox. The test gets a folder, and a function that makes a step whose script
// starts in that folder.
func forEachLaunchMode(t *testing.T, test func(t *testing.T, folder string, step func(script string) processor.Step)) {
	for _, way := range []string{"input", "values", "input in a sandbox", "values in a sandbox"} {
		t.Run(way, func(t *testing.T) {
			f, folder := sandboxedWorker{}, t.TempDir()
			if strings.HasSuffix(way, "sandbox") {
				f = newSandboxedWorker(t)
				folder = f.dir + "/data"
			}
			test(t, folder, func(script string) processor.Step {
				s := New(&workpb.CommandStep{
					Argv: []string{"cd '" + folder + "' || exit; : {}; " + script}, Each: strings.HasPrefix(way, "values"), Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_BASH},
				}, f.Isolator)
				t.Cleanup(func() { s.Close() })
				return s
			})
		})
	}
}

// The test makes 100 invocations, 25 at a time, so that they compete for the cores.
func TestChildProcesses_FinishWritingBeforeInvocationEnds(t *testing.T) {
	longtest.Skip(t)
	defer func(before time.Duration) { childExitGracePeriod = before }(childExitGracePeriod)
	childExitGracePeriod = time.Minute // under this load, even exiting may take a child long
	forEachLaunchMode(t, func(t *testing.T, folder string, step func(string) processor.Step) {
		s := step("seq 30000 | tee >(gzip >$MILLRACE_BATCH.gz) >/dev/null")
		var invocations sync.WaitGroup
		for i := range uint64(25) {
			invocations.Go(func() {
				a := newAttempt(t)
				a.BatchNumber, a.EmitNote = i, func(n *pb.Note) { t.Error(n.GetText()) }
				err := s.Run(t.Context(), &a.Attempt, linesInput("a\n"), &recordingOutput{})
				text, unzipErr := exec.Command("gzip", "-dc", fmt.Sprint(folder, "/", i, ".gz")).Output()
				if err != nil || unzipErr != nil || !strings.HasSuffix(string(text), "\n30000\n") {
					t.Errorf("run %d: %v, %v, %d bytes", i, err, unzipErr, len(text))
				}
			})
		}
		invocations.Wait()
	})
}

func shortenChildWaits(t *testing.T) {
	grace, quiet := childExitGracePeriod, childWaitReportDelay
	t.Cleanup(func() { childExitGracePeriod, childWaitReportDelay = grace, quiet })
	childExitGracePeriod, childWaitReportDelay = 50*time.Millisecond, 0
}

func TestChildProcesses_AwaitedChildIsShownInProgress(t *testing.T) {
	shortenChildWaits(t)
	forEachLaunchMode(t, func(t *testing.T, folder string, step func(string) processor.Step) {
		a, out := newAttempt(t), &recordingOutput{}
		release := sync.OnceValue(func() error { return os.WriteFile(folder+"/go", []byte("late\n"), 0) })
		a.ShowProgramProgress = func(_ int, p *pb.RunningProgram) {
			if p.GetAwaitedChild() == "cat" && p.GetLine() == "early" && release() != nil {
				t.Error(release())
			}
		}
		err := step("mkfifo go; setsid cat go 2>&- & until grep -qx cat /proc/$!/comm; do :; done; echo early").Run(t.Context(), &a.Attempt, linesInput("a\n"), out)
		if err != nil || out.String() != "early\nlate\n" {
			t.Errorf("got %q, %v", out.String(), err)
		}
	})
}

func TestChildProcesses_LeftoversAreKilledAndReported(t *testing.T) {
	longtest.Skip(t)
	shortenChildWaits(t)
	forEachLaunchMode(t, func(t *testing.T, folder string, step func(string) processor.Step) {
		for _, child := range []string{"sleep 1000 &>/dev/null &", "setsid sleep 1000 &>/dev/null &", "sleep 1000 & exit 3"} {
			a, named := newAttempt(t), false
			a.EmitNote = func(n *pb.Note) { named = note.ChildKilled.Is(n) }
			err := step("exec 7>lock; flock 7; "+child).Run(t.Context(), &a.Attempt, linesInput("a\n"), &recordingOutput{})
			if !named || (err != nil) != strings.Contains(child, "exit") {
				t.Errorf("%s: named: %v, error: %v", child, named, err)
			}
			if err := exec.Command("flock", "-w", "20", folder+"/lock", "true").Run(); err != nil {
				t.Fatalf("%s: the child lives on: %v", child, err)
			}
		}
	})
}

func TestTermination_CancelKillsAllDescendants(t *testing.T) {
	ctx, cancel := context.WithCancelCause(t.Context())
	stop := errors.New("out of time")
	var left []processHandle
	out := &lineCallbackOutput{line: func(line string) {
		if left = append(left, openProcessHandle(t, line)); len(left) == len(descendantNames) {
			cancel(stop)
		}
	}}
	err := newShellStep(t, nil, "echo some words >&2;"+spawnDescendantsScript+"wait").Run(ctx, &newAttempt(t).Attempt, linesInput(""), out)
	if !errors.Is(err, stop) {
		t.Errorf("got %v", err)
	}
	if f := requireFailure(t, err, pb.OutcomeClass_OUTCOME_CLASS_CANCELLED); f.GetDetail() != "some words\n" {
		t.Errorf("its last words are %q", f.GetDetail())
	}
	for i, w := range left {
		w.assertExits(t, descendantNames[i])
	}
}

func TestTermination_TimeoutKillsProgramIgnoringSignals(t *testing.T) {
	longtest.Skip(t)
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	err := newShellStep(t, nil, `trap '' TERM INT HUP; while :; do sleep 1; done`).Run(ctx, &newAttempt(t).Attempt, linesInput(""), &recordingOutput{})
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v", err)
	}
}

func TestStdin_BlockedReadEndsWhenProgramExits(t *testing.T) {
	reader, writer := io.Pipe()
	defer writer.Close()
	in := processor.Input{Format: pb.Format_FORMAT_LINES, Parts: []processor.Part{{
		OpenText: func(ctx context.Context) (io.ReadCloser, error) {
			context.AfterFunc(ctx, func() { reader.CloseWithError(ctx.Err()) })
			return reader, nil
		},
	}}}
	if got, err := runStep(t, newShellStep(t, nil, "echo done"), in); err != nil || got != "done\n" {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestTermination_WorkerDeathKillsAllDescendants(t *testing.T) {
	worker := exec.Command(os.Args[0])
	worker.Env = append(os.Environ(), workerModeEnvVar+"=1")
	worker.Stderr = os.Stderr
	pipe, err := worker.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := worker.Start(); err != nil {
		t.Fatal(err)
	}
	var left []processHandle
	lines := bufio.NewScanner(pipe)
	for len(left) < len(descendantNames)+1 && lines.Scan() {
		left = append(left, openProcessHandle(t, lines.Text()))
	}
	if err := worker.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	_ = worker.Wait()
	if len(left) != len(descendantNames)+1 {
		t.Fatalf("the worker started %d processes", len(left))
	}
	for i, w := range left {
		w.assertExits(t, append(descendantNames, "the program")[i])
	}
}

// A process shows an empty environment while it is in exec, so the search for marked processes must check it
// again. Other processes with an empty environment are not checked again.
func TestWasInExec(t *testing.T) {
	stat := filepath.Join(t.TempDir(), "stat")
	write := func(state, flags, envStart, envEnd string) {
		fields := append([]string{state}, strings.Fields(strings.Repeat("1 ", 50))...)
		fields[statFieldFlags-statFieldState], fields[statFieldEnvStart-statFieldState], fields[statFieldEnvEnd-statFieldState] = flags, envStart, envEnd
		if err := os.WriteFile(stat, []byte("7 (a ) b) "+strings.Join(fields, " ")+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, test := range []struct {
		state, flags, envStart, envEnd string
		want                           bool
	}{
		{"R", "4194304", "0", "0", true}, {"R", "4194304", "140725214400001", "0", true},
		// This process has an environment now, so it was in exec when the environment appeared empty.
		{"S", "4194304", "140725214400001", "140725214400489", true},
		{"S", "4194304", "140725214400489", "140725214400489", false},
		{"Z", "4194304", "0", "0", false}, {"S", "2129984", "0", "0", false},
	} {
		write(test.state, test.flags, test.envStart, test.envEnd)
		if wasInExec(stat) != test.want {
			t.Errorf("%+v: wasInExec = %t", test, !test.want)
		}
	}
	if wasInExec("/proc/0/stat") {
		t.Error("no process is changing")
	}
}

// The sandbox must end with the worker even if a child is hard to find. Here the program has exited, and its child
// has left the process group and cleared its environment.
func TestSandbox_EndsWhenWorkerIsKilled(t *testing.T) {
	f := newSandboxedWorker(t)
	f.skipWithoutInitProcess(t) // for Landlock, see TestSandbox_GuardKillsProgramsOfDeadWorker
	s := New(&workpb.CommandStep{
		Argv:    []string{`env -i setsid sh -c "while kill -0 $$; do :; done; echo; sleep 1000" &`},
		Options: &pb.CommandOptions{Shell: pb.Shell_SHELL_SH},
	}, f.Isolator)
	defer s.Close()
	defer func(before time.Duration) { childExitGracePeriod = before }(childExitGracePeriod)
	childExitGracePeriod = time.Hour
	ctx, cancel := context.WithTimeout(t.Context(), exitTimeoutMillis*time.Millisecond)
	defer cancel()
	// Simulate the worker's death by closing the orphan killer's pipe, which is all that it would notice.
	die := func(string) { orphanKiller.mu.Lock(); defer orphanKiller.mu.Unlock(); orphanKiller.pipe.Close() }
	if _ = s.Run(ctx, &newAttempt(t).Attempt, linesInput(""), &lineCallbackOutput{line: die}); ctx.Err() != nil {
		t.Error("the child lives on")
	}
}
