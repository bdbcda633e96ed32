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
	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
)

// This file manages one running program. A process goes through these steps, in this order:
//
//  1. startInSandbox creates its pipes and starts it in a process group of its own.
//  2. feedStdin, copyStdoutTo and the stderrMonitor move data concurrently, while reap waits for the exit.
//  3. killRemainingProcesses kills whatever the program has left running, and sets deadlines on the pipes, so that a
//     descendant that has escaped the kill cannot block the readers forever.
//  4. releaseResources closes the pipes and removes the sandbox.
//
// Any goroutine may call kill at any time to stop the program early. The remaining steps are still required.

const (
	// pipeCloseTimeout is how long a pipe may stay open after the program and its children were killed. By then, only a
	// process that has escaped the kill can still hold the pipe.
	pipeCloseTimeout = time.Second
	// These two limits apply to reading the rest of a pipe after pipeCloseTimeout is over. Each read waits at most
	// pipeDrainReadTimeout. All reads together return at most maxPipeDrainBytes, which is more than a pipe holds.
	pipeDrainReadTimeout = 10 * time.Millisecond
	maxPipeDrainBytes    = 2 << 20
	// copyBufferBytes is the size of the buffer for copying a pipe's data. A single read or write of at least
	// pipeGrowThresholdBytes causes the pipe to be enlarged.
	copyBufferBytes, pipeGrowThresholdBytes = 128 << 10, 64 << 10
	// If a signal kills a sandboxed program, the sandbox exits with the status signalExitStatusBase plus the signal's
	// number. maxSignalNumber is the highest signal number.
	signalExitStatusBase, maxSignalNumber = 128, 64
)

// process is a running program. It leads its own process group.
type process struct {
	pid             int
	envMarker       string
	sandboxInstance *sandbox.Instance
	startedAt       time.Time
	waitStatus      syscall.WaitStatus // set by reap
	stderrMonitor   *stderrMonitor
	progress        progressEntry
	cursor          *sharedCursor // may be nil

	outFolder           string // the folder that holds {out}; see launchSpec.outFolder
	killedOutWriterName string // the name of a killed child that may have been writing {out}

	// hitMemoryLimit and hitProcessLimit mean that the program reached its limit on memory or on processes.
	// releaseResources sets them.
	hitMemoryLimit, hitProcessLimit bool

	pipelineReports *pipelineReportPipe          // nil unless the program is a script with a pipeline
	pipelineFailure *placeholder.PipelineFailure // the first failure in pipelineReports; set by releaseResources

	stdin, stderr *os.File // the worker's ends of the pipes; stdin is nil if the program reads a file
	stdout        *stdoutPipe
	stderrDone    chan struct{}

	triedToUseTerminal bool        // reap killed the program because it used the terminal
	hasGroupExited     atomic.Bool // the group has ended, so pid may have been reused

	mu             sync.Mutex
	hasEnded       bool // the program and its children have ended
	killedByWorker bool // the worker killed the program
}

// stdoutPipe is the worker's end of a program's standard output. A read deadline is set when the program ends, but
// a slow reader still gets the data that is left in the pipe at that deadline.
type stdoutPipe struct {
	*os.File
	reachedEOF     bool
	drainBytesLeft int // how many bytes may still be read after the deadline
}

// Read reads from the pipe.
func (o *stdoutPipe) Read(p []byte) (int, error) {
	n, err := o.File.Read(p)
	if errors.Is(err, os.ErrDeadlineExceeded) && o.drainBytesLeft > 0 {
		_ = o.SetReadDeadline(time.Now().Add(pipeDrainReadTimeout))
		n, err = o.File.Read(p)
		o.drainBytesLeft -= n
	}
	o.reachedEOF = o.reachedEOF || errors.Is(err, io.EOF)
	return n, err
}

// startInSandbox starts a program in the given folder, or in the worker's folder if the argument is empty. The
// process takes ownership of the instance, which holds its sandbox and resource limits.
func startInSandbox(
	instance *sandbox.Instance, command *sandbox.Command, folder string, launch launchSpec, monitor *stderrMonitor,
) (*process, error) {
	defer command.Close()
	p := &process{
		stderrMonitor:   monitor,
		sandboxInstance: instance,
		outFolder:       launch.outFolder,
		stdout:          &stdoutPipe{drainBytesLeft: maxPipeDrainBytes},
		stderrDone:      make(chan struct{}),
	}

	var childFiles [3]*os.File // the program's standard input, output and error
	var errs [4]error
	childFiles[0] = launch.stdin
	if launch.stdin == nil {
		childFiles[0], p.stdin, errs[0] = os.Pipe()
	}
	p.stdout.File, childFiles[1], errs[1] = os.Pipe()
	p.stderr, childFiles[2], errs[2] = os.Pipe()
	if launch.reportsPipelines {
		p.pipelineReports, errs[3] = openPipelineReportPipe()
	}

	err := errors.Join(errs[:]...)
	if err == nil {
		files := p.pipelineReports.addTo(slices.Concat(childFiles[:], command.ExtraFiles))
		if launch.outFolder != "" {
			files[1] = files[2] // the result goes to {out}, so treat standard output as messages
		}
		err = instance.Start(command, func(sys *syscall.SysProcAttr) error {
			return p.spawn(command, &os.ProcAttr{Dir: folder, Env: command.Env, Files: files, Sys: sys})
		})
	}

	// Close our copies of the program's ends of the pipes, even after an error. Otherwise reads would never see EOF.
	for i, f := range childFiles {
		belongsToCaller := i == 0 && launch.stdin != nil
		if f != nil && !belongsToCaller {
			f.Close()
		}
	}
	if err != nil {
		p.closeFiles()
		return nil, err
	}

	p.startProgressUpdates()
	go func() { defer close(p.stderrDone); monitor.readUntilEOF(p.stderr) }()
	return p, nil
}

// feedStdin writes a batch to the program's standard input, and then closes the pipe. It is not an error if the program
// stops reading early.
func (p *process) feedStdin(in *stdinFeeder) error {
	if p.stdin == nil {
		return in.writeBatch(io.Discard)
	}
	defer p.stdin.Close()
	err := ignoreClosedPipe(chain.CatchPanic(func() error { return in.writeBatch(&growingPipe{pipe: p.stdin}) }))
	if in.hasProgramEnded.Load() {
		return nil // ignore the error, which the program's exit has caused
	}
	if err != nil {
		p.kill()
	}
	return err
}

// ignoreClosedPipe returns nil if err only means that the pipe was closed.
func ignoreClosedPipe(err error) error {
	if errors.Is(err, syscall.EPIPE) || errors.Is(err, os.ErrClosed) || errors.Is(err, os.ErrDeadlineExceeded) {
		return nil
	}
	return err
}

var copyBufferPool = sync.Pool{New: func() any { b := make([]byte, copyBufferBytes); return &b }}

// copyStdoutTo passes on what the program writes to its standard output.
func (p *process) copyStdoutTo(out io.Writer) error {
	buffer := copyBufferPool.Get().(*[]byte)
	defer copyBufferPool.Put(buffer)

	for isEnlarged := false; ; {
		n, err := p.stdout.Read(*buffer)
		if n >= pipeGrowThresholdBytes && !isEnlarged {
			isEnlarged = true
			enlargePipe(p.stdout.File)
		}
		if n > 0 {
			p.stderrMonitor.stdoutTail.add((*buffer)[:n])
			if _, writeErr := out.Write((*buffer)[:n]); writeErr != nil {
				return writeErr
			}
		}
		if err == io.EOF {
			return nil
		} else if err != nil {
			return ignoreClosedPipe(err)
		}
	}
}

// sigtermGracePeriod is how long a program has to exit after SIGTERM before it gets SIGKILL. It must be much shorter
// than the time that a worker waits for a cancelled attempt to stop. Tests change it.
var sigtermGracePeriod = 5 * time.Second

// SetSigtermGracePeriod sets the time from SIGTERM to SIGKILL for all programs. Call it before the first one starts.
func SetSigtermGracePeriod(grace time.Duration) { sigtermGracePeriod = grace }

// kill sends SIGTERM to the program and its descendants, waits up to sigtermGracePeriod for them to exit, and then
// sends SIGKILL. It holds p.mu throughout. That keeps killRemainingProcesses from killing the children while they clean
// up after their parent has exited.
func (p *process) kill() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.hasEnded || p.killedByWorker {
		return
	}
	p.killedByWorker = true

	running := p.terminate()
	p.signalGroup(syscall.SIGCONT) // a stopped program can't handle SIGTERM
	pollWhile(running, sigtermGracePeriod)
	p.killGroup()
	killProcessesWithMarker(p.envMarker, p.pid)
}

// killGroup kills the program's process group, and everything in its sandbox.
func (p *process) killGroup() {
	p.signalGroup(syscall.SIGKILL)
	p.sandboxInstance.Kill()
}

// pollWhile polls a condition until it is false, or the time is over.
func pollWhile(holds func() bool, limit time.Duration) {
	const longestPause = 50 * time.Millisecond
	pause := time.Millisecond
	began := activeclock.Now()
	for holds() && activeclock.Since(began) < limit {
		time.Sleep(pause)
		pause = min(2*pause, longestPause)
	}
}

// signalGroup signals the program's process group, and reports whether the group still exists. Signal 0 only
// checks for existence.
func (p *process) signalGroup(signal syscall.Signal) bool {
	if !p.hasGroupExited.Load() && errors.Is(syscall.Kill(-p.pid, signal), syscall.ESRCH) {
		p.hasGroupExited.Store(true)
	}
	return !p.hasGroupExited.Load()
}

// newFailureWithOutput returns a failure that includes the last part of the program's standard error and standard
// output.
func (p *process) newFailureWithOutput(class pb.OutcomeClass, format string, args ...any) *processor.Failure {
	f := processor.Fail(class, format, args...)
	f.Detail.Detail = p.stderrMonitor.stderrTail()
	f.Detail.Output = p.stderrMonitor.stdoutTail.formatForFailure()
	return f
}

// failedOnItsOwn reports whether the program failed on its own, rather than because the worker killed it.
func (p *process) failedOnItsOwn() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	killedByOurSignal := p.killedByWorker && (p.exitSignal() == syscall.SIGTERM || p.exitSignal() == syscall.SIGKILL)
	return p.triedToUseTerminal || p.waitStatus.ExitStatus() != 0 && !killedByOurSignal
}

// reap waits for the program itself to exit, and records its status. If the program tries to use the terminal, the
// system suspends it, because its process group is in the background. It could never continue, so reap kills it.
func (p *process) reap() {
	for {
		_, err := syscall.Wait4(p.pid, &p.waitStatus, syscall.WUNTRACED, nil)
		switch stop := p.waitStatus.StopSignal(); {
		case errors.Is(err, syscall.EINTR):
		case err != nil: // the status is unknown, so record a failure
			p.waitStatus = syscall.WaitStatus(syscall.SIGKILL)
			return
		case p.waitStatus.Exited(), p.waitStatus.Signaled():
			return
		case stop != syscall.SIGTTIN && stop != syscall.SIGTTOU: // suspended for another reason, such as Ctrl-Z
		// The program used the terminal again while handling SIGTERM, so kill it outright.
		case p.triedToUseTerminal:
			p.signalGroup(syscall.SIGKILL)
		default:
			p.triedToUseTerminal = true
			go p.kill()
		}
	}
}

// killRemainingProcesses kills the rest of the process group and the sandbox of a program that has exited.
func (p *process) killRemainingProcesses() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.killGroup()
	p.hasEnded = true
	liveProcesses.Delete(p)
	p.setPipeDeadlines()
}

// setPipeDeadlines sets a deadline on the pipes of a program that has ended, in case a detached process keeps them
// open.
func (p *process) setPipeDeadlines() {
	deadline := time.Now().Add(pipeCloseTimeout)
	_ = p.stdout.SetReadDeadline(deadline)
	_ = p.stderr.SetReadDeadline(deadline)
	if p.stdin != nil {
		_ = p.stdin.SetWriteDeadline(deadline)
	}
}

// releaseResources waits for the end of standard error, closes the pipes and removes the program's files.
func (p *process) releaseResources() {
	<-p.stderrDone
	p.stopProgressUpdates()
	p.pipelineFailure = p.pipelineReports.readFailure()
	p.closeFiles()
	p.hitMemoryLimit, p.hitProcessLimit = p.sandboxInstance.LimitsReached()
	WarnOfDeletedFile(p.stderrMonitor.currentAttempt(), p.sandboxInstance.FindFileLeftInHome())
	if err := p.sandboxInstance.Close(); err != nil {
		slog.Warn("cleaning up after a program failed", "error", err)
	}
}

// WarnOfDeletedFile warns that a file which the user's code has written will be deleted. It ignores an empty name.
func WarnOfDeletedFile(a *processor.Attempt, file string) {
	if file != "" && a.EmitNote != nil {
		a.EmitNote(note.DeletedFiles.New("file", strconv.Quote(truncateForMessage(file))))
	}
}

func (p *process) closeFiles() {
	p.cursor.close()
	p.pipelineReports.close()
	for _, f := range []*os.File{p.stdin, p.stdout.File, p.stderr} {
		if f != nil {
			f.Close()
		}
	}
}

// exitSignal returns the signal that ended the program; 0 if there is none.
func (p *process) exitSignal() syscall.Signal {
	if p.waitStatus.Signaled() {
		return p.waitStatus.Signal()
	}

	// Bubblewrap reports its program's signal as an exit status, as a shell does.
	signal := p.waitStatus.ExitStatus() - signalExitStatusBase
	if p.sandboxInstance.HasInitProcess() && signal > 0 && signal <= maxSignalNumber {
		return syscall.Signal(signal)
	}
	return 0
}
