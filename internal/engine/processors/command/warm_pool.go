package command

import (
	"encoding/binary"
	"errors"
	"io"
	"os"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Pool manages long-running (warm) processes for a step that talks to them with its own protocol, such as the
// Python step.
type Pool struct{ *warm }

// NewPool makes a pool whose processes run in the box. name is the program's name in messages.
func NewPool(step *workpb.CommandStep, name string, in *box.Box) Pool {
	p := newProgram(step, in)
	p.name = name
	p.hasCursor = true
	return Pool{&warm{program: p}}
}

// Warm is a process of a Pool.
type Warm = warmProcess

// Borrow takes an idle process, or starts one. The caller must call Return or Discard when it is done.
func (p Pool) Borrow(a *processor.Attempt, in processor.Input) (*Warm, error) { return p.borrow(a, in) }

// Return keeps a process for later batches.
func (p Pool) Return(k *Warm) { p.keep(k) }

// Exit stops a process whose output has ended or is invalid. It returns a failure that describes how the process
// ended. Only the goroutine that reads Stdout may call it.
func (p Pool) Exit(k *Warm) *processor.Failure {
	k.awaitOwnExit()
	k.Discard()
	if failure, ok := errors.AsType[*processor.Failure](p.exitFailure(k.process)); ok && k.died() {
		return failure
	}
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s ended without an answer", p.name)
}

// Stdin returns the process's standard input.
func (k *warmProcess) Stdin() io.Writer { return k.stdin }

// Stdout returns the process's standard output.
func (k *warmProcess) Stdout() io.Reader { return k.out }

// Printed returns the last part of what the process has written to standard error since Borrow.
func (k *warmProcess) Printed() string {
	k.report.catchUp(k.stderr)
	return k.report.end()
}

// Secrets returns the secret values that the process has inherited in its environment. They must be masked in its
// error messages.
func (k *warmProcess) Secrets() mask.Secrets { return k.report.secrets }

// ReportTo directs everything that the process writes to standard error from now on to the given attempt.
func (k *warmProcess) ReportTo(a *processor.Attempt) {
	k.report.catchUp(k.stderr)
	k.report.mu.Lock()
	defer k.report.mu.Unlock()
	k.report.attempt = a
}

// Stop is like Discard, but first gives an idle process some time to run its exit handlers and flush its files.
func (k *warmProcess) Stop() {
	k.stdin.Close()
	select {
	case <-k.exited:
	case <-time.After(briefGrace):
	}
	k.Discard()
}

// Discard stops the process, and waits until it has ended. It may be called several times.
func (k *warmProcess) Discard() {
	// Close stdin first, so that a process that handles SIGTERM doesn't keep waiting for input.
	k.stdin.Close()
	k.kill()
	<-k.exited
	k.finish()
}

// cursor is a number that a process shares with the worker through a memory-mapped file. The process sets it
// without a system call, and the worker can read it even if the process hangs or has crashed.
type cursor struct {
	file *os.File
	fd   int           // the file's descriptor in the process
	last atomic.Uint32 // the value when the file was closed
}

// open creates the cursor's file, and adds it to the files that the new process inherits.
func (c *cursor) open(a *processor.Attempt, command *box.Command) error {
	folder, err := a.TempDir()
	if err != nil {
		return err
	}
	theirs, err := os.CreateTemp(folder, "cursor")
	if err != nil {
		return err
	}
	defer os.Remove(theirs.Name())
	c.fd = 3 + len(command.More)
	command.More = append(command.More, theirs)
	if err = binary.Write(theirs, binary.NativeEndian, [2]uint32{}); err == nil {
		c.file, err = os.Open(theirs.Name())
	}
	return err
}

// CursorFD returns the process's file descriptor for its cursor.
func (k *warmProcess) CursorFD() int { return k.cursor.fd }

// Cursor returns the number that the process has last written to its cursor.
func (k *warmProcess) Cursor() uint32 { return k.cursor.read() }

// Calling reports whether the process is calling the user's code. The process signals this by writing a non-zero
// value to the second uint32 in the cursor's file.
func (k *warmProcess) Calling() bool {
	var value [4]byte
	_, err := k.cursor.file.ReadAt(value[:], 4)
	return err == nil && value != [4]byte{}
}

func (c *cursor) read() uint32 {
	var value [4]byte
	if _, err := c.file.ReadAt(value[:], 0); err != nil {
		return c.last.Load()
	}
	return binary.NativeEndian.Uint32(value[:])
}

func (c *cursor) close() {
	if c != nil {
		c.last.Store(c.read())
		c.file.Close()
	}
}
