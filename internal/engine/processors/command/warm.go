package command

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
)

// This file runs warm programs (--warm), which keep running across batches so that an expensive start, such as loading
// a model, happens only once. For each batch, the worker writes one Arrow IPC stream to the program's standard input,
// and reads one stream from its standard output.
//
// A process is either idle or used by exactly one batch. It becomes idle again after a successful batch. After any
// failure it is killed, because its pipes may be in the middle of a stream. When the step closes, it closes the
// standard input of each idle process, which is the signal to exit.

// shortExitGracePeriod replaces protocol.ProcessExitGracePeriod after an interruption or an eviction. It isn't zero,
// because Ctrl-C is the usual way to end a stream, whose quick exit handlers should still run.
const shortExitGracePeriod = 2 * time.Second

// ErrUncleanExit is wrapped by the error from closing a step if an idle process had to be killed, or exited with an
// error. The results of the process's batches remain valid.
var ErrUncleanExit = errors.New("its exit handlers and threads may not have finished")

// warmStep keeps programs running across batches. There is one process per concurrent batch.
type warmStep struct {
	*program
	mu            sync.Mutex
	idleProcesses []*warmProcess
}

// warmProcess is a running warm program.
type warmProcess struct {
	*process
	// CallerState is for the Pool's caller to keep its own data about the process. It is nil in a new process.
	CallerState any
	// MayRunCancelledCalls is set by the Pool's caller if the process may still be running the calls of a cancelled
	// batch. Close doesn't wait for such calls.
	MayRunCancelledCalls bool

	bufferedStdout *bufio.Reader // reads the program's standard output
	exited         chan struct{}
	releaseOnce    func() // calls process.releaseResources at most once
}

// Run sends one batch to a warm program. A failure kills the program.
func (w *warmStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if ctx.Err() != nil {
		return context.Cause(ctx) // don't start a process that Close would have to wait for
	}

	proc, err := w.acquireProcess(a, in)
	if err != nil {
		return err
	}
	if a.OnlyStartsProcess {
		w.returnToIdle(proc)
		return nil
	}
	if err := waitForRateLimit(ctx, a); err != nil {
		w.returnToIdle(proc)
		return err
	}

	stop := context.AfterFunc(ctx, proc.kill)
	err = w.exchangeBatch(ctx, proc, a, in, out)
	if killed := !stop(); killed || err != nil {
		return w.discardAfterFailure(ctx, proc, err)
	}
	w.returnToIdle(proc)
	return nil
}

// returnToIdle adds a process to the idle list, for use by a later batch.
func (w *warmStep) returnToIdle(proc *warmProcess) {
	proc.stderrMonitor.readPendingOutput(proc.stderr)
	// An incomplete line is normally logged when the process exits, which is too late if it outlives its job.
	if proc.stderrMonitor.currentAttempt().MayReuseAcrossJobs {
		proc.stderrMonitor.flushPartialLine()
	}
	WarnOfDeletedFile(proc.stderrMonitor.currentAttempt(), proc.sandboxInstance.FindFileLeftInHome())

	w.mu.Lock()
	defer w.mu.Unlock()
	w.idleProcesses = append(w.idleProcesses, proc)
}

// attachStderrTail adds the end of the program's standard error to a failure.
func (w *warmProcess) attachStderrTail(err error) error {
	if failure, ok := errors.AsType[*processor.Failure](err); ok && failure.Detail.GetDetail() == "" {
		failure.Detail.Detail = w.stderrMonitor.stderrTail()
	}
	return err
}

// acquireProcess takes an idle program, or starts one.
func (w *warmStep) acquireProcess(a *processor.Attempt, in processor.Input) (*warmProcess, error) {
	w.mu.Lock()
	defer w.mu.Unlock()

	for len(w.idleProcesses) > 0 {
		warm := w.idleProcesses[len(w.idleProcesses)-1]
		w.idleProcesses = w.idleProcesses[:len(w.idleProcesses)-1]
		select {
		case <-warm.exited: // the process exited while it was idle
			warm.releaseOnce()
			continue
		default:
		}
		warm.stderrMonitor.readPendingOutput(warm.stderr)
		warm.stderrMonitor.resetForAttempt(a)
		warm.sandboxInstance.SetMemoryLimit(a.MemoryBytes)
		return warm, nil
	}

	proc, err := w.startWithDefaultArgs(a, in, nil)
	if err != nil {
		return nil, err
	}
	enlargePipe(proc.stdin)
	enlargePipe(proc.stdout.File)
	warm := &warmProcess{process: proc, releaseOnce: sync.OnceFunc(proc.releaseResources), exited: make(chan struct{})}
	warm.bufferedStdout = bufio.NewReaderSize(proc.stdout, copyBufferBytes)
	go func() {
		defer close(warm.exited)
		proc.reap()
		proc.killRemainingProcesses()
		killProcessesWithMarker(proc.envMarker, proc.pid)
	}()
	return warm, nil
}

// exchangeBatch sends a batch to the program, and reads the program's response concurrently. Doing one after the other
// would deadlock once both pipes were full.
func (w *warmStep) exchangeBatch(
	ctx context.Context, proc *warmProcess, a *processor.Attempt, in processor.Input, out processor.Output,
) error {
	sent := make(chan error, 1)
	go func() {
		err := chain.CatchPanic(func() error { return WriteArrow(ctx, a, in, proc.stdin) })
		if err != nil {
			proc.kill()
		}
		sent <- err
	}()

	err := chain.CatchPanic(func() error { return w.readWarmResponse(proc.bufferedStdout, out) })
	if err != nil {
		proc.awaitExitIfStdoutClosed()
		proc.kill()
	}

	// Sending failed and killed the program, so the send error is the real cause.
	if failed := ignoreClosedPipe(<-sent); failed != nil {
		return errors.Join(failed, err)
	}
	return err
}

// awaitExitIfStdoutClosed gives a program that has closed its output a moment to exit by itself. Killing it at once
// would hide its real exit status.
func (w *warmProcess) awaitExitIfStdoutClosed() {
	if !w.stdout.reachedEOF {
		return
	}
	select {
	case <-w.exited:
	case <-time.After(pipeCloseTimeout):
	}
}

// discardAfterFailure kills a program after a failure. If the program had already failed on its own, it returns that
// failure instead of err, because it explains more.
func (w *warmStep) discardAfterFailure(ctx context.Context, proc *warmProcess, err error) error {
	proc.Discard()
	if ctx.Err() != nil {
		return w.newCancellationError(ctx, proc.process)
	}
	if proc.failedOnItsOwn() {
		// If the step accepts the program's exit status, checkShutdownAndExit returns nil. Keep err then, because
		// exiting without a response is still a failure.
		err = cmp.Or(w.checkShutdownAndExit(ctx, proc.process), err)
	}
	return proc.attachStderrTail(err)
}

// Close ends the idle programs concurrently, and waits for them.
func (w *warmStep) Close() error {
	w.mu.Lock()
	defer w.mu.Unlock()

	errs := make([]error, len(w.idleProcesses))
	var exiting sync.WaitGroup
	for i, warm := range w.idleProcesses {
		exiting.Go(func() { errs[i] = w.shutDownIdleProcess(warm) })
	}
	exiting.Wait()
	w.idleProcesses = nil
	return errors.Join(cmp.Or(errs...), w.program.Close())
}

// shutDownIdleProcess closes the standard input of an idle program, and kills the program if it doesn't exit in time.
func (w *warmStep) shutDownIdleProcess(proc *warmProcess) error {
	proc.stdin.Close()
	timeoutErr := proc.awaitGracefulExit(proc.stderrMonitor.currentAttempt().Shutdown)
	proc.Discard()
	switch {
	case timeoutErr != nil:
		return fmt.Errorf("%s was killed because %w; %w", w.displayName, timeoutErr, ErrUncleanExit)
	case proc.waitStatus.ExitStatus() != 0 && !w.exitedSuccessfully(proc.process):
		return fmt.Errorf("after its last batch, %v; %w", w.diagnoseFailedExit(proc.process), ErrUncleanExit)
	}
	return nil
}

// awaitGracefulExit waits for a program whose input is closed. If it gives up, it returns the reason. The program
// always gets shortExitGracePeriod; only the rest of the wait can be cut short.
func (w *warmProcess) awaitGracefulExit(shutdown processor.ShutdownSignals) error {
	full, stop := activeclock.WithTimeout(context.Background(), protocol.ProcessExitGracePeriod, nil)
	defer stop()
	brief, stopBrief := activeclock.WithTimeout(full, shortExitGracePeriod, nil)
	defer stopBrief()

	select {
	case <-w.exited:
		return nil
	case <-brief.Done():
	}

	if w.MayRunCancelledCalls {
		return errors.New("its batch was cancelled")
	}
	select {
	case <-w.exited:
		return nil
	case <-shutdown.ProcessEvicted:
		return errors.New("another job needed its resources, or its user was banned")
	case <-shutdown.ExitWaitInterrupted:
		return errors.New("the wait for its exit was interrupted")
	case <-full.Done():
		return fmt.Errorf("it did not exit within %v", protocol.ProcessExitGracePeriod)
	}
}
