package supervisor

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// supervisorEnvVar is the environment variable that makes the test binary act as the supervisor of a child that hangs.
const supervisorEnvVar = "TEST_AS_SUPERVISOR"

func TestMain(m *testing.M) {
	switch {
	case IsChild():
		runTestChild()
	case os.Getenv(supervisorEnvVar) != "":
		_, _ = Run(Config{ChildSettings: []string{"hang"}, InheritedFiles: []*os.File{os.Stdout}, MaxMemoryBytes: 1 << 40, Logger: slog.Default()})
	default:
		os.Exit(m.Run())
	}
}

// runTestChild is the child's main function. Its settings are a list of actions, one for each successive child. It
// writes the reason for the previous crash to the file that it inherits.
func runTestChild() {
	var actions []string
	c, err := AttachChild(&actions)
	if err != nil {
		panic(err)
	}
	null, _ := os.Open(os.DevNull)
	_ = unix.Dup2(int(null.Fd()), 2) // keeps crash messages out of the test's output
	action, previousCrash := actions[0], "first"
	if c.PreviousCrash != nil {
		action, previousCrash = actions[c.PreviousCrash.TotalCrashes], c.PreviousCrash.Reason+string(c.PreviousCrash.NoteForSuccessor)
	}
	switch action {
	case "crash at start":
		os.Exit(9)
	case "fail at start":
		c.AnnounceExit()
		os.Exit(2)
	case "die of the signal":
		<-c.DrainRequested
		killSelf()
	}
	_ = c.ReportStartupComplete(actions)
	fmt.Fprintln(c.InheritedFiles[0], previousCrash)
	switch action {
	case "panic":
		panic("oh no")
	case "exit":
		os.Exit(0)
	case "kill":
		killSelf()
	case "restart":
		c.Restart("gave up", []byte(", with a note"))
	case "grow":
		for held := [][]byte(nil); len(held) < 1000; {
			held = append(held, []byte(strings.Repeat("x", 1<<20)))
			defer runtime.KeepAlive(held)
		}
		<-c.StopRequested
	case "leave programs":
		cmd := exec.Command("sh", "-c", "env -i setsid sh -c 'sleep 1000 & sleep 1000' & echo started")
		cmd.Stdout = c.InheritedFiles[0]
		_ = cmd.Run()
		killSelf()
	case "hang":
		<-c.StopRequested
	case "drain":
		<-c.DrainRequested
		fmt.Fprintln(c.InheritedFiles[0], "drains")
		<-c.StopRequested
	case "crash in drain":
		<-c.DrainRequested
		panic("late")
	}
	c.AnnounceExit()
	os.Exit(7)
}

// testSupervisor is a supervisor in this process. A process can have only one at a time.
type testSupervisor struct {
	output      *bufio.Reader
	drain, stop chan struct{}
	status      int
	err         error
}

func startSupervisor(t *testing.T, memoryBytes int64, actions ...string) *testSupervisor {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close() })
	s := &testSupervisor{drain: make(chan struct{}), stop: make(chan struct{})}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		defer w.Close()
		s.status, s.err = Run(Config{
			ChildSettings: actions, InheritedFiles: []*os.File{w}, MaxMemoryBytes: memoryBytes, MemoryLimitDescription: "its limit",
			DrainRequested: s.drain, StopRequested: s.stop, Logger: slog.New(slog.DiscardHandler),
		})
	}()
	s.output = bufio.NewReader(io.MultiReader(r, blockingEOFReader(ended)))
	return s
}

// blockingEOFReader is an empty reader that ends when the channel is closed.
type blockingEOFReader chan struct{}

func (r blockingEOFReader) Read([]byte) (int, error) {
	<-r
	return 0, io.EOF
}

// readRemainingOutput returns the remaining lines that the children write. It blocks until the supervisor and all other
// processes that have the pipe open have ended.
func (s *testSupervisor) readRemainingOutput() string {
	text, _ := io.ReadAll(s.output)
	return string(text)
}

func TestRestart_ReplacesCrashedChildAndReportsReason(t *testing.T) {
	s := startSupervisor(t, 1<<40, "panic", "exit", "kill", "end")
	want := `first
died of "panic: oh no"
exited with status 0
was killed by SIGKILL, perhaps because the system ran out of memory
`
	if got := s.readRemainingOutput(); got != want || s.status != 7 || s.err != nil {
		t.Errorf("status %d, %v, after:\n%s", s.status, s.err, got)
	}
}

func TestRestart_GivesUpAfterTimeout(t *testing.T) {
	null, err := os.Open(os.DevNull)
	if err != nil {
		t.Fatal(err)
	}
	defer null.Close()
	_, err = Run(Config{
		ChildSettings: []string{"kill", "fail at start", "end"}, InheritedFiles: []*os.File{null}, MaxMemoryBytes: 1 << 40,
		RestartTimeout: 1, Logger: slog.New(slog.DiscardHandler),
	})
	if err == nil || !strings.Contains(err.Error(), "status 2") {
		t.Errorf("want the failure of the second child: %v", err)
	}
}

func TestRestart_KeepsSuccessorNoteAcrossFailedStarts(t *testing.T) {
	for _, action := range []string{"crash at start", "fail at start"} {
		if got := startSupervisor(t, 1<<40, "restart", action, "end").readRemainingOutput(); got != "first\ngave up, with a note\n" {
			t.Errorf("%s: %s", action, got)
		}
	}
}

func TestMemoryLimit_KillsChildThatExceedsIt(t *testing.T) {
	if got := startSupervisor(t, 100<<20, "grow", "end").readRemainingOutput(); got != "first\nwas killed because it used more memory than its limit\n" {
		t.Error(got)
	}
}

func TestMemoryLimit_PollIntervalShrinksWithHeadroom(t *testing.T) {
	for _, c := range []struct {
		headroomBytes int64
		cores         int
		want          time.Duration
	}{
		{math.MaxInt64, 1, maxMemoryPollInterval},
		{6 * maxAllocBytesPerSecond, 4, 1500 * time.Millisecond},
		{6 * maxAllocBytesPerSecond, 128, minMemoryPollInterval},
		{-1, 1, minMemoryPollInterval},
	} {
		if got := memoryPollInterval(c.headroomBytes, c.cores); got != c.want {
			t.Errorf("room for %d bytes, on %d cores: got %v, want %v", c.headroomBytes, c.cores, got, c.want)
		}
	}
}

func TestRestart_NotAttemptedIfFirstChildFailsToStart(t *testing.T) {
	s := startSupervisor(t, 1<<40, "crash at start")
	s.readRemainingOutput()
	if crash, ok := errors.AsType[*Crash](s.err); !ok || crash.Reason != "exited with status 9" {
		t.Errorf("Run = %d, %v", s.status, s.err)
	}
	s = startSupervisor(t, 1<<40, "fail at start")
	if s.readRemainingOutput(); s.status != 2 || s.err != nil {
		t.Errorf("Run = %d, %v", s.status, s.err)
	}
}

func TestDrain_DuringStartupIsNotACrash(t *testing.T) {
	s := startSupervisor(t, 1<<40, "die of the signal")
	close(s.drain)
	if s.readRemainingOutput(); s.status != 0 || s.err != nil {
		t.Errorf("Run = %d, %v", s.status, s.err)
	}
}

func TestDrain_IsForwardedToChildAndPreventsRestart(t *testing.T) {
	s := startSupervisor(t, 1<<40, "drain")
	close(s.drain)
	for line, err := "", error(nil); line != "drains\n" && err == nil; {
		line, err = s.output.ReadString('\n')
	}
	close(s.stop)
	if s.readRemainingOutput(); s.status != 7 || s.err != nil {
		t.Errorf("Run = %d, %v", s.status, s.err)
	}

	s = startSupervisor(t, 1<<40, "crash in drain", "end")
	close(s.drain)
	if got := s.readRemainingOutput(); got != "first\n" || s.err == nil {
		t.Errorf("Run = %d, %v, after:\n%s", s.status, s.err, got)
	}
}

// The child's programs inherit the output pipe, so testSupervisor.readRemainingOutput returns only once they are dead.
func TestOrphans_ProgramsAreKilledWhenChildDies(t *testing.T) {
	if _, err := exec.LookPath("setsid"); err != nil || runtime.GOOS != "linux" {
		t.Skip("it needs Linux and setsid")
	}
	if got := startSupervisor(t, 1<<40, "leave programs", "end").readRemainingOutput(); !strings.Contains(got, "started") {
		t.Error(got)
	}
}

func TestOrphans_ChildIsKilledWhenSupervisorDies(t *testing.T) {
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), supervisorEnvVar+"=1")
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	if line, err := bufio.NewReader(out).ReadString('\n'); line != "first\n" {
		t.Errorf("the child said %q, %v", line, err)
	}
	_ = cmd.Process.Kill()
	_, _ = io.Copy(io.Discard, out) // returns only when the child has died and closed the pipe too
	_ = cmd.Wait()
}
