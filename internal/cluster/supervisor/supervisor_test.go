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

// asSupervisor is the environment variable that makes the test binary act as the supervisor of a child that hangs.
const asSupervisor = "TEST_AS_SUPERVISOR"

func TestMain(m *testing.M) {
	switch {
	case IsChild():
		act()
	case os.Getenv(asSupervisor) != "":
		_, _ = Run(Config{Settings: []string{"hang"}, Files: []*os.File{os.Stdout}, MemoryBytes: 1 << 40, Logger: slog.Default()})
	default:
		os.Exit(m.Run())
	}
}

// act is the child's main function. Its settings are a list of actions, one for each successive child. It writes
// the reason for the previous crash to the file that it inherits.
func act() {
	var deeds []string
	c, err := Join(&deeds)
	if err != nil {
		panic(err)
	}
	null, _ := os.Open(os.DevNull)
	_ = unix.Dup2(int(null.Fd()), 2) // keeps crash messages out of the test's output
	deed, said := deeds[0], "first"
	if c.Crash != nil {
		deed, said = deeds[c.Crash.Count], c.Crash.Reason+string(c.Crash.Note)
	}
	switch deed {
	case "crash at start":
		os.Exit(9)
	case "fail at start":
		c.Exits()
		os.Exit(2)
	case "die of the signal":
		<-c.Drain
		die()
	}
	_ = c.Started(deeds)
	fmt.Fprintln(c.Files[0], said)
	switch deed {
	case "panic":
		panic("oh no")
	case "exit":
		os.Exit(0)
	case "kill":
		die()
	case "restart":
		c.Restart("gave up", []byte(", with a note"))
	case "grow":
		for held := [][]byte(nil); len(held) < 1000; {
			held = append(held, []byte(strings.Repeat("x", 1<<20)))
			defer runtime.KeepAlive(held)
		}
		<-c.Stop
	case "leave programs":
		cmd := exec.Command("sh", "-c", "env -i setsid sh -c 'sleep 1000 & sleep 1000' & echo started")
		cmd.Stdout = c.Files[0]
		_ = cmd.Run()
		die()
	case "hang":
		<-c.Stop
	case "drain":
		<-c.Drain
		fmt.Fprintln(c.Files[0], "drains")
		<-c.Stop
	case "crash in drain":
		<-c.Drain
		panic("late")
	}
	c.Exits()
	os.Exit(7)
}

// supervised is a supervisor in this process. A process can have only one at a time.
type supervised struct {
	said        *bufio.Reader
	drain, stop chan struct{}
	status      int
	err         error
}

func supervise(t *testing.T, memoryBytes int64, deeds ...string) *supervised {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { r.Close() })
	s := &supervised{drain: make(chan struct{}), stop: make(chan struct{})}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		defer w.Close()
		s.status, s.err = Run(Config{
			Settings: deeds, Files: []*os.File{w}, MemoryBytes: memoryBytes, MemoryName: "its limit",
			Drain: s.drain, Stop: s.stop, Logger: slog.New(slog.DiscardHandler),
		})
	}()
	s.said = bufio.NewReader(io.MultiReader(r, waiter(ended)))
	return s
}

// waiter is an empty reader that ends when the channel is closed.
type waiter chan struct{}

func (w waiter) Read([]byte) (int, error) {
	<-w
	return 0, io.EOF
}

// rest returns the remaining lines that the children write. It blocks until the supervisor and all other processes
// that have the pipe open have ended.
func (s *supervised) rest() string {
	text, _ := io.ReadAll(s.said)
	return string(text)
}

func TestCrashedChildrenAreReplaced(t *testing.T) {
	s := supervise(t, 1<<40, "panic", "exit", "kill", "end")
	want := `first
died of "panic: oh no"
exited with status 0
was killed by SIGKILL, perhaps because the system ran out of memory
`
	if got := s.rest(); got != want || s.status != 7 || s.err != nil {
		t.Errorf("status %d, %v, after:\n%s", s.status, s.err, got)
	}
}

func TestPatienceEnds(t *testing.T) {
	null, err := os.Open(os.DevNull)
	if err != nil {
		t.Fatal(err)
	}
	defer null.Close()
	_, err = Run(Config{
		Settings: []string{"kill", "fail at start", "end"}, Files: []*os.File{null}, MemoryBytes: 1 << 40,
		Patience: 1, Logger: slog.New(slog.DiscardHandler),
	})
	if err == nil || !strings.Contains(err.Error(), "status 2") {
		t.Errorf("want the failure of the second child: %v", err)
	}
}

func TestNoteOutlivesChildrenThatFailToStart(t *testing.T) {
	for _, deed := range []string{"crash at start", "fail at start"} {
		if got := supervise(t, 1<<40, "restart", deed, "end").rest(); got != "first\ngave up, with a note\n" {
			t.Errorf("%s: %s", deed, got)
		}
	}
}

func TestChildIsKilledBeyondItsMemory(t *testing.T) {
	if got := supervise(t, 100<<20, "grow", "end").rest(); got != "first\nwas killed because it used more memory than its limit\n" {
		t.Error(got)
	}
}

func TestMemoryIsMeasuredBeforeItCanBeFull(t *testing.T) {
	for _, c := range []struct {
		roomBytes int64
		cores     int
		want      time.Duration
	}{
		{math.MaxInt64, 1, maxMeasurePause},
		{6 * fillRate, 4, 1500 * time.Millisecond},
		{6 * fillRate, 128, minMeasurePause},
		{-1, 1, minMeasurePause},
	} {
		if got := measurePause(c.roomBytes, c.cores); got != c.want {
			t.Errorf("room for %d bytes, on %d cores: got %v, want %v", c.roomBytes, c.cores, got, c.want)
		}
	}
}

func TestFirstChildMustStart(t *testing.T) {
	s := supervise(t, 1<<40, "crash at start")
	s.rest()
	if crash, ok := errors.AsType[*Crash](s.err); !ok || crash.Reason != "exited with status 9" {
		t.Errorf("Run = %d, %v", s.status, s.err)
	}
	s = supervise(t, 1<<40, "fail at start")
	if s.rest(); s.status != 2 || s.err != nil {
		t.Errorf("Run = %d, %v", s.status, s.err)
	}
}

func TestDrainBeforeTheStart(t *testing.T) {
	s := supervise(t, 1<<40, "die of the signal")
	close(s.drain)
	if s.rest(); s.status != 0 || s.err != nil {
		t.Errorf("Run = %d, %v", s.status, s.err)
	}
}

func TestDrainAndStop(t *testing.T) {
	s := supervise(t, 1<<40, "drain")
	close(s.drain)
	for line, err := "", error(nil); line != "drains\n" && err == nil; {
		line, err = s.said.ReadString('\n')
	}
	close(s.stop)
	if s.rest(); s.status != 7 || s.err != nil {
		t.Errorf("Run = %d, %v", s.status, s.err)
	}

	s = supervise(t, 1<<40, "crash in drain", "end")
	close(s.drain)
	if got := s.rest(); got != "first\n" || s.err == nil {
		t.Errorf("Run = %d, %v, after:\n%s", s.status, s.err, got)
	}
}

// The child's programs inherit the output pipe, so supervised.rest returns only once they are dead.
func TestProgramsDieWithTheChild(t *testing.T) {
	if _, err := exec.LookPath("setsid"); err != nil || runtime.GOOS != "linux" {
		t.Skip("it needs Linux and setsid")
	}
	if got := supervise(t, 1<<40, "leave programs", "end").rest(); !strings.Contains(got, "started") {
		t.Error(got)
	}
}

func TestChildDiesWithTheSupervisor(t *testing.T) {
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), asSupervisor+"=1")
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
