package command

import (
	"encoding/binary"
	"errors"
	"io"
	"os"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/sandbox"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Pool manages long-running (warm) processes for a step that talks to them with its own protocol, such as the
// Python step.
type Pool struct{ *warmStep }

// NewPool makes a pool whose processes are confined by the isolator. name is the program's name in messages.
func NewPool(step *workpb.CommandStep, name string, isolator *sandbox.Isolator) Pool {
	p := newProgram(step, isolator)
	p.displayName = name
	p.usesSharedCursor = true
	return Pool{&warmStep{program: p}}
}

// PooledProcess is a process of a Pool.
type PooledProcess = warmProcess

// Borrow takes an idle process, or starts one. The caller must call Return or Discard when it is done.
func (p Pool) Borrow(a *processor.Attempt, in processor.Input) (*PooledProcess, error) {
	return p.acquireProcess(a, in)
}

// Return keeps a process for later batches.
func (p Pool) Return(proc *PooledProcess) { p.returnToIdle(proc) }

// StopAndDiagnose stops a process whose output has ended or is invalid. It returns a failure that describes how the
// process ended. Only the goroutine that reads Stdout may call it.
func (p Pool) StopAndDiagnose(proc *PooledProcess) *processor.Failure {
	proc.awaitExitIfStdoutClosed()
	proc.Discard()
	if failure, ok := errors.AsType[*processor.Failure](p.checkExitStatus(proc.process)); ok && proc.failedOnItsOwn() {
		return failure
	}
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s ended without an answer to the input that it was sent", p.displayName)
}

// Stdin returns the process's standard input.
func (w *warmProcess) Stdin() io.Writer { return w.stdin }

// Stdout returns the process's standard output.
func (w *warmProcess) Stdout() io.Reader { return w.bufferedStdout }

// StderrTail returns the last part of what the process has written to standard error since Borrow.
func (w *warmProcess) StderrTail() string {
	w.stderrMonitor.readPendingOutput(w.stderr)
	return w.stderrMonitor.stderrTail()
}

// Secrets returns the secret values that the process has inherited in its environment. They must be masked in its
// error messages.
func (w *warmProcess) Secrets() redact.Secrets { return w.stderrMonitor.secrets }

// SetReportingAttempt directs everything that the process writes to standard error from now on to the given attempt.
func (w *warmProcess) SetReportingAttempt(a *processor.Attempt) {
	w.stderrMonitor.readPendingOutput(w.stderr)
	w.stderrMonitor.mu.Lock()
	defer w.stderrMonitor.mu.Unlock()
	w.stderrMonitor.attempt = a
}

// StopGracefully is like Discard, but first gives an idle process some time to run its exit handlers and flush its
// files.
func (w *warmProcess) StopGracefully() {
	w.stdin.Close()
	select {
	case <-w.exited:
	case <-time.After(shortExitGracePeriod):
	}
	w.Discard()
}

// Discard stops the process, and waits until it has ended. It may be called several times.
func (w *warmProcess) Discard() {
	// Close stdin first, so that a process that handles SIGTERM doesn't keep waiting for input.
	w.stdin.Close()
	w.kill()
	<-w.exited
	w.releaseOnce()
}

// sharedCursor is a number that a process shares with the worker through a memory-mapped file. The process sets it
// without a system call, and the worker can read it even if the process hangs or has crashed. The file holds two uint32
// values: the cursor itself, and the ID that RunningRequest reads.
type sharedCursor struct {
	file          *os.File
	childFD       int              // the file's descriptor in the process
	valuesAtClose [2]atomic.Uint32 // the values when the file was closed
}

// open creates the cursor's file, and adds it to the files that the new process inherits.
func (c *sharedCursor) open(a *processor.Attempt, command *sandbox.Command) error {
	folder, err := a.TempDir()
	if err != nil {
		return err
	}
	childFile, err := os.CreateTemp(folder, "cursor")
	if err != nil {
		return err
	}
	defer os.Remove(childFile.Name())

	c.childFD = 3 + len(command.ExtraFiles) // the extra files follow the three standard descriptors
	command.ExtraFiles = append(command.ExtraFiles, childFile)
	if err := binary.Write(childFile, binary.NativeEndian, [2]uint32{}); err != nil {
		return err
	}
	c.file, err = os.Open(childFile.Name())
	return err
}

// CursorFD returns the process's file descriptor for its cursor.
func (w *warmProcess) CursorFD() int { return w.cursor.childFD }

// Cursor returns the number that the process has last written to its cursor.
func (w *warmProcess) Cursor() uint32 { return w.cursor.read(0) }

// RunningRequest returns the ID of the request for which the process is calling the user's code, or 0. The process
// writes it to the second uint32 in the cursor's file.
func (w *warmProcess) RunningRequest() uint32 { return w.cursor.read(1) }

func (c *sharedCursor) read(index int) uint32 {
	var value [4]byte
	if _, err := c.file.ReadAt(value[:], int64(index*len(value))); err != nil {
		return c.valuesAtClose[index].Load()
	}
	return binary.NativeEndian.Uint32(value[:])
}

func (c *sharedCursor) close() {
	if c != nil {
		for i := range c.valuesAtClose {
			c.valuesAtClose[i].Store(c.read(i))
		}
		c.file.Close()
	}
}
