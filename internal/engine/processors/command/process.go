package command

import (
	"errors"
	"io"
	"log/slog"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
)

const (
	// pipeGrace is how long a pipe may stay open after the program and its children were killed. By then, only a
	// process that has escaped the kill can still hold the pipe.
	pipeGrace = time.Second
	// These two limits apply to reading the rest of a pipe after pipeGrace is over. Each read waits at most
	// lastReadWait. All reads together return at most leftBytes, which is more than a pipe holds.
	lastReadWait = 10 * time.Millisecond
	leftBytes    = 2 << 20
	// copyBytes is the size of the buffer for copying a pipe's data. A single read or write of at least largeBytes
	// causes the pipe to be enlarged.
	copyBytes, largeBytes = 128 << 10, 64 << 10
	// If a signal kills a sandboxed program, the sandbox exits with the status bySignal plus the signal's number.
	// lastSignal is the highest signal number.
	bySignal, lastSignal = 128, 64
)

// process is a running program. It leads its own process group.
type process struct {
	pid    int
	mark   string
	cell   *box.Cell
	began  time.Time
	status syscall.WaitStatus // set by reap
	report *report
	news   news
	cursor *cursor // may be nil

	outFolder  string // the folder that holds {out}; see launch.outFolder
	unfinished string // the name of a killed child that may have been writing {out}

	// lacksMemory and lacksProcesses mean that the program reached its limit on memory or on processes. The method
	// finish sets them.
	lacksMemory, lacksProcesses bool

	stdin, stderr *os.File // the worker's ends of the pipes; stdin is nil if the program reads a file
	stdout        *stdoutPipe
	reported      chan struct{}

	wantsTerminal bool        // reap killed the program because it used the terminal
	groupGone     atomic.Bool // the group has ended, so pid may have been reused

	mu     sync.Mutex
	ended  bool // the program and its children have ended
	killed bool // the worker killed the program
}

// stdoutPipe is the worker's end of a program's standard output. A read deadline is set when the program ends, but
// a slow reader still gets the data that is left in the pipe at that deadline.
type stdoutPipe struct {
	*os.File
	ended bool
	left  int // how many bytes may still be read after the deadline
}

// Read reads from the pipe.
func (o *stdoutPipe) Read(p []byte) (int, error) {
	n, err := o.File.Read(p)
	if errors.Is(err, os.ErrDeadlineExceeded) && o.left > 0 {
		_ = o.SetReadDeadline(time.Now().Add(lastReadWait))
		n, err = o.File.Read(p)
		o.left -= n
	}
	o.ended = o.ended || errors.Is(err, io.EOF)
	return n, err
}

// startProcess starts a program in the given folder, or in the worker's folder if the argument is empty. The
// process takes ownership of the cell, which holds its sandbox and resource limits.
func startProcess(cell *box.Cell, command *box.Command, folder string, l launch, r *report) (*process, error) {
	defer command.Close()
	p := &process{report: r, cell: cell, outFolder: l.outFolder, stdout: &stdoutPipe{left: leftBytes}, reported: make(chan struct{})}
	var theirs [3]*os.File
	var errs [3]error
	theirs[0] = l.stdin
	if l.stdin == nil {
		theirs[0], p.stdin, errs[0] = os.Pipe()
	}
	p.stdout.File, theirs[1], errs[1] = os.Pipe()
	p.stderr, theirs[2], errs[2] = os.Pipe()
	err := errors.Join(errs[:]...)
	if err == nil {
		files := slices.Concat(theirs[:], command.More)
		if l.outFolder != "" {
			files[1] = files[2]
		}
		err = cell.Start(command, func(sys *syscall.SysProcAttr) error {
			return p.spawn(command, &os.ProcAttr{Dir: folder, Env: command.Env, Files: files, Sys: sys})
		})
	}
	for i, f := range theirs {
		if f != nil && (i > 0 || l.stdin == nil) {
			f.Close()
		}
	}
	if err != nil {
		p.close()
		return nil, err
	}
	p.startNews()
	go func() { defer close(p.reported); r.follow(p.stderr) }()
	return p, nil
}

// feed writes a batch to the program's standard input, and then closes the pipe. It is not an error if the program
// stops reading early.
func (p *process) feed(in *input) error {
	if p.stdin == nil {
		return in.write(io.Discard)
	}
	defer p.stdin.Close()
	err := ignoreClosed(chain.Caught(func() error { return in.write(&growingPipe{pipe: p.stdin}) }))
	if in.over.Load() {
		return nil // ignore the error, which the program's exit has caused
	}
	if err != nil {
		p.kill()
	}
	return err
}

// ignoreClosed returns nil if err only means that the pipe was closed.
func ignoreClosed(err error) error {
	if errors.Is(err, syscall.EPIPE) || errors.Is(err, os.ErrClosed) || errors.Is(err, os.ErrDeadlineExceeded) {
		return nil
	}
	return err
}

var buffers = sync.Pool{New: func() any { b := make([]byte, copyBytes); return &b }}

// copyOut passes on what the program writes to its standard output.
func (p *process) copyOut(out io.Writer) error {
	buffer := buffers.Get().(*[]byte)
	defer buffers.Put(buffer)
	for large := false; ; {
		n, err := p.stdout.Read(*buffer)
		if n >= largeBytes && !large {
			large = true
			enlarge(p.stdout.File)
		}
		if n > 0 {
			p.report.stdout.add((*buffer)[:n])
			if _, writeErr := out.Write((*buffer)[:n]); writeErr != nil {
				return writeErr
			}
		}
		if err == io.EOF {
			return nil
		} else if err != nil {
			return ignoreClosed(err)
		}
	}
}

// termGrace is how long a program has to exit after SIGTERM before it gets SIGKILL. It must be much shorter than
// the time that a worker waits for a cancelled attempt to stop. Tests change it.
var termGrace = 5 * time.Second

// SetGrace sets the time from SIGTERM to SIGKILL for all programs. Call it before the first one starts.
func SetGrace(grace time.Duration) { termGrace = grace }

// kill sends SIGTERM to the program and its descendants, waits up to termGrace for them to exit, and then sends
// SIGKILL. It holds p.mu throughout. That keeps the method `end` from killing the children while they clean up
// after their parent has exited.
func (p *process) kill() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.ended || p.killed {
		return
	}
	p.killed = true
	running := p.terminate()
	p.signalGroup(syscall.SIGCONT) // a stopped program can't handle SIGTERM
	waitWhile(running, termGrace)
	p.killGroup()
	killMarked(p.mark, p.pid)
}

// killGroup kills the program's process group, and everything in its sandbox.
func (p *process) killGroup() {
	p.signalGroup(syscall.SIGKILL)
	p.cell.Kill()
}

// waitWhile polls a condition until it is false, or the time is over.
func waitWhile(holds func() bool, limit time.Duration) {
	const longestPause = 50 * time.Millisecond
	for pause, began := time.Millisecond, awake.Now(); holds() && awake.Since(began) < limit; pause = min(2*pause, longestPause) {
		time.Sleep(pause)
	}
}

// signalGroup signals the program's process group, and reports whether the group still exists. Signal 0 only
// checks for existence.
func (p *process) signalGroup(signal syscall.Signal) bool {
	if !p.groupGone.Load() && errors.Is(syscall.Kill(-p.pid, signal), syscall.ESRCH) {
		p.groupGone.Store(true)
	}
	return !p.groupGone.Load()
}

// failure returns a failure that includes the last part of the program's standard error and standard output.
func (p *process) failure(class pb.OutcomeClass, format string, args ...any) *processor.Failure {
	f := processor.Fail(class, format, args...)
	f.Detail.Detail = p.report.end()
	f.Detail.Output = p.report.stdout.end()
	return f
}

// died reports whether the program failed on its own, rather than because the worker killed it.
func (p *process) died() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	byUs := p.killed && (p.signal() == syscall.SIGTERM || p.signal() == syscall.SIGKILL)
	return p.wantsTerminal || p.status.ExitStatus() != 0 && !byUs
}

// reap waits for the program itself to exit, and records its status. If the program tries to use the terminal, the
// system suspends it, because its process group is in the background. It could never continue, so reap kills it.
func (p *process) reap() {
	for {
		_, err := syscall.Wait4(p.pid, &p.status, syscall.WUNTRACED, nil)
		switch stop := p.status.StopSignal(); {
		case errors.Is(err, syscall.EINTR):
		case err != nil: // the status is unknown, so record a failure
			p.status = syscall.WaitStatus(syscall.SIGKILL)
			return
		case p.status.Exited(), p.status.Signaled():
			return
		case stop != syscall.SIGTTIN && stop != syscall.SIGTTOU:
		// The program used the terminal again while handling SIGTERM, so kill it outright.
		case p.wantsTerminal:
			p.signalGroup(syscall.SIGKILL)
		default:
			p.wantsTerminal = true
			go p.kill()
		}
	}
}

// end kills the rest of the process group and the sandbox of a program that has exited.
func (p *process) end() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.killGroup()
	p.ended = true
	started.Delete(p)
	p.limitPipes()
}

// limitPipes sets a deadline on the pipes of a program that has ended, in case a detached process keeps them open.
func (p *process) limitPipes() {
	deadline := time.Now().Add(pipeGrace)
	_ = p.stdout.SetReadDeadline(deadline)
	_ = p.stderr.SetReadDeadline(deadline)
	if p.stdin != nil {
		_ = p.stdin.SetWriteDeadline(deadline)
	}
}

// finish waits for the end of standard error, closes the pipes and removes the program's files.
func (p *process) finish() {
	<-p.reported
	p.stopNews()
	p.close()
	p.lacksMemory, p.lacksProcesses = p.cell.LimitsReached()
	WarnOfDeletion(p.report.current(), p.cell.FindWritten())
	if err := p.cell.Close(); err != nil {
		slog.Warn("cleaning up after a program failed", "error", err)
	}
}

// WarnOfDeletion warns that a file which the user's code has written will be deleted. It ignores an empty name.
func WarnOfDeletion(a *processor.Attempt, file string) {
	if file != "" && a.Note != nil {
		a.Note(note.DeletedFiles.New("file", strconv.Quote(shorten(file))))
	}
}

func (p *process) close() {
	p.cursor.close()
	for _, f := range []*os.File{p.stdin, p.stdout.File, p.stderr} {
		if f != nil {
			f.Close()
		}
	}
}

// signal returns the signal that ended the program; 0 if there is none.
func (p *process) signal() syscall.Signal {
	switch status := p.status; {
	case status.Signaled():
		return status.Signal()
	case p.cell.Sandboxed() && status.ExitStatus() > bySignal && status.ExitStatus() <= bySignal+lastSignal:
		return syscall.Signal(status.ExitStatus() - bySignal)
	}
	return 0
}
