package harness

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

// Process is a child process that runs in the background.
type Process struct {
	Cmd    *exec.Cmd
	Stdout *bufio.Reader   // its standard output, which remains readable after it has exited
	Log    *Log            // its standard error, unless the caller has set Cmd.Stderr
	Done   <-chan struct{} // closed when it has exited; Cmd.ProcessState is valid from then on

	// StartupValues has the values that AwaitStartup has read, such as "listen", "gossip" and "name".
	StartupValues map[string]string

	stdoutPipe *os.File
	closeOnce  sync.Once
}

// Launch starts a command. The caller must call Close, so most tests use Start instead.
func Launch(cmd *exec.Cmd) (*Process, error) {
	// Cmd.StdoutPipe would be closed as soon as the process exits, possibly before the test has read it.
	reader, writer, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer writer.Close()

	done := make(chan struct{})
	p := &Process{
		Cmd: cmd, Stdout: bufio.NewReader(reader), Log: &Log{writeSignal: make(chan struct{})}, Done: done,
		StartupValues: map[string]string{}, stdoutPipe: reader,
	}
	cmd.Stdout = writer
	if cmd.Stderr == nil {
		cmd.Stderr = p.Log
	}

	// Don't wait forever for an orphan that has inherited the standard error.
	cmd.WaitDelay = cmp.Or(cmd.WaitDelay, 5*time.Second)
	if err := cmd.Start(); err != nil {
		reader.Close()
		return nil, err
	}

	go func() {
		_ = cmd.Wait() // ProcessState has the exit status
		close(done)
	}()
	return p, nil
}

// Start starts a command, and kills it when the test ends.
func Start(t testing.TB, cmd *exec.Cmd) *Process {
	t.Helper()
	p, err := Launch(cmd)
	must.OK(t, err)
	t.Cleanup(p.Close)
	return p
}

// StartServer starts a coordinator or a worker like Start, and waits until it has printed its addresses.
func StartServer(t testing.TB, cmd *exec.Cmd) *Process {
	t.Helper()
	p := Start(t, cmd)
	must.OK(t, p.AwaitStartup())
	return p
}

// AwaitStartup reads what a coordinator or a worker prints when it starts, and stores it in StartupValues. That is
// either one JSON object, or lines of the form "key value", which it reads up to the one for "gossip". A process that
// hasn't printed these within HangTimeout is killed.
func (p *Process) AwaitStartup() error {
	defer time.AfterFunc(HangTimeout, p.Kill).Stop()
	for p.StartupValues["gossip"] == "" {
		line, err := p.Stdout.ReadString('\n')
		if err != nil {
			<-p.Done
			return fmt.Errorf("%q ended during its startup (%v):\n%s", p.Cmd.Args[1:], p.Cmd.ProcessState, p.Log)
		}
		if strings.HasPrefix(line, "{") {
			return json.Unmarshal([]byte(line), &p.StartupValues)
		}
		key, value, _ := strings.Cut(strings.TrimSpace(line), " ")
		p.StartupValues[key] = value
	}
	return nil
}

// AwaitAttached waits until a worker has logged that it is attached to its coordinator.
func (p *Process) AwaitAttached() error { return p.AwaitLog(HangTimeout, "attached") }

// AwaitLog waits until the process has logged a line that contains all the words. It returns an error if the
// process exits or the timeout expires first.
func (p *Process) AwaitLog(timeout time.Duration, words ...string) error {
	deadline := time.After(timeout)
	for {
		// Look at these before the log, so that a line that arrives in between isn't missed.
		grown, exited := p.Log.nextWrite(), p.HasExited()
		switch {
		case p.Log.HasLineWith(words...):
			return nil
		case exited:
			return fmt.Errorf("%q ended without logging %q:\n%s", p.Cmd.Args[1:], words, p.Log)
		}
		select {
		case <-grown:
		case <-p.Done:
		case <-deadline:
			return fmt.Errorf("%q did not log %q within %v:\n%s", p.Cmd.Args[1:], words, timeout, p.Log)
		}
	}
}

// HasExited reports whether the process has exited.
func (p *Process) HasExited() bool {
	select {
	case <-p.Done:
		return true
	default:
		return false
	}
}

// Wait waits until the process exits, and returns its exit status, which is -1 after a signal.
func (p *Process) Wait() int {
	<-p.Done
	return p.Cmd.ProcessState.ExitCode()
}

// Signal sends a signal to the process, or to its whole group if it was started with Setpgid. It does nothing if
// no such process is left.
func (p *Process) Signal(s syscall.Signal) {
	if attributes := p.Cmd.SysProcAttr; attributes != nil && attributes.Setpgid {
		_ = syscall.Kill(-p.Cmd.Process.Pid, s)
		return
	}
	_ = p.Cmd.Process.Signal(s)
}

// Kill sends SIGKILL with Signal, and waits until the process has exited.
func (p *Process) Kill() {
	p.Signal(syscall.SIGKILL)
	<-p.Done
}

// Close kills the process, and closes its standard output. Later calls do nothing, because the ID of its process
// group may have been reused by then.
func (p *Process) Close() {
	p.closeOnce.Do(func() {
		p.Kill()
		p.stdoutPipe.Close()
	})
}

// Log collects a process's standard error. It is safe for concurrent use.
type Log struct {
	mu          sync.Mutex
	text        bytes.Buffer
	writeSignal chan struct{} // closed and replaced by each write
}

// Write appends to the log.
func (l *Log) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	close(l.writeSignal)
	l.writeSignal = make(chan struct{})
	return l.text.Write(p)
}

// String returns everything that has been logged so far.
func (l *Log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// HasLineWith reports whether a single line of the log contains all the words.
func (l *Log) HasLineWith(words ...string) bool {
	for line := range strings.Lines(l.String()) {
		if !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(line, word) }) {
			return true
		}
	}
	return false
}

// nextWrite returns a channel that is closed when the log grows.
func (l *Log) nextWrite() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.writeSignal
}
