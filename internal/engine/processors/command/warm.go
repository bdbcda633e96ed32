package command

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
)

// briefGrace replaces protocol.ExitGrace after an interruption or an eviction. It isn't zero, because Ctrl-C is the
// usual way to end a stream, whose quick exit handlers should still run.
const briefGrace = 2 * time.Second

// ErrUncleanExit is wrapped by the error from closing a step if an idle process had to be killed, or exited with an
// error. The results of the process's batches remain valid.
var ErrUncleanExit = errors.New("its exit handlers and threads may not have finished")

// warm keeps programs running across batches. There is one process per concurrent batch.
type warm struct {
	*program
	mu   sync.Mutex
	idle []*warmProcess
}

// warmProcess is a running warm program.
type warmProcess struct {
	*process
	// State is for the Pool's caller to keep its own data about the process. It is nil in a new process.
	State any
	// Cancelled is set by the Pool's caller if the process may still be running the calls of a cancelled batch.
	// Close doesn't wait for such calls.
	Cancelled bool

	out    *bufio.Reader // reads the program's standard output
	exited chan struct{}
	finish func() // calls process.finish at most once
}

// Run sends one batch to a warm program. A failure kills the program.
func (w *warm) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if ctx.Err() != nil {
		return context.Cause(ctx) // don't start a process that Close would have to wait for
	}
	k, err := w.borrow(a, in)
	if err != nil {
		return err
	}
	if a.StartOnly {
		w.keep(k)
		return nil
	}
	if err := permit(ctx, a); err != nil {
		w.keep(k)
		return err
	}
	stop := context.AfterFunc(ctx, k.kill)
	err = w.answer(ctx, k, a, in, out)
	if killed := !stop(); killed || err != nil {
		return w.discard(ctx, k, err)
	}
	w.keep(k)
	return nil
}

// keep adds a process to the idle list, for use by a later batch.
func (w *warm) keep(k *warmProcess) {
	k.report.catchUp(k.stderr)
	// An incomplete line is normally logged when the process exits, which is too late if it outlives its job.
	if k.report.current().KeepWarm {
		k.report.flush()
	}
	WarnOfDeletion(k.report.current(), k.cell.FindWritten())
	w.mu.Lock()
	defer w.mu.Unlock()
	w.idle = append(w.idle, k)
}

// detailed adds the end of the program's standard error to a failure.
func (k *warmProcess) detailed(err error) error {
	if failure, ok := errors.AsType[*processor.Failure](err); ok && failure.Detail.GetDetail() == "" {
		failure.Detail.Detail = k.report.end()
	}
	return err
}

// borrow takes an idle program, or starts one.
func (w *warm) borrow(a *processor.Attempt, in processor.Input) (*warmProcess, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for len(w.idle) > 0 {
		k := w.idle[len(w.idle)-1]
		w.idle = w.idle[:len(w.idle)-1]
		select {
		case <-k.exited: // the process exited while it was idle
			k.finish()
			continue
		default:
		}
		k.report.catchUp(k.stderr)
		k.report.begin(a)
		k.cell.SetMemory(a.MemoryBytes)
		return k, nil
	}
	proc, err := w.start(a, in, nil)
	if err != nil {
		return nil, err
	}
	enlarge(proc.stdin)
	enlarge(proc.stdout.File)
	k := &warmProcess{process: proc, finish: sync.OnceFunc(proc.finish), exited: make(chan struct{})}
	k.out = bufio.NewReaderSize(proc.stdout, copyBytes)
	go func() { defer close(k.exited); proc.reap(); proc.end(); killMarked(proc.mark, proc.pid) }()
	return k, nil
}

// answer sends a batch to the program, and reads the program's answer concurrently.
func (w *warm) answer(ctx context.Context, k *warmProcess, a *processor.Attempt, in processor.Input, out processor.Output) error {
	sent := make(chan error, 1)
	go func() {
		err := chain.Caught(func() error { return WriteArrow(ctx, a, in, k.stdin) })
		if err != nil {
			k.kill()
		}
		sent <- err
	}()
	err := chain.Caught(func() error { return w.receive(k.out, out) })
	if err != nil {
		k.awaitOwnExit()
		k.kill()
	}
	// Sending failed and killed the program, so the send error is the real cause.
	if failed := ignoreClosed(<-sent); failed != nil {
		return errors.Join(failed, err)
	}
	return err
}

// awaitOwnExit gives a program that has closed its output a moment to exit by itself. Killing it at once would
// hide its real exit status.
func (k *warmProcess) awaitOwnExit() {
	if !k.stdout.ended {
		return
	}
	select {
	case <-k.exited:
	case <-time.After(pipeGrace):
	}
}

// discard kills a program after a failure. If the program had already failed on its own, discard returns that
// failure instead of err, because it explains more.
func (w *warm) discard(ctx context.Context, k *warmProcess, err error) error {
	k.Discard()
	if ctx.Err() != nil {
		return w.stopped(ctx, k.process)
	}
	if k.died() {
		// If the step accepts the program's exit status, judge returns nil. Keep err then, because exiting without
		// an answer is still a failure.
		err = cmp.Or(w.judge(ctx, k.process), err)
	}
	return k.detailed(err)
}

// Close ends the idle programs concurrently, and waits for them.
func (w *warm) Close() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	errs := make([]error, len(w.idle))
	var exiting sync.WaitGroup
	for i, k := range w.idle {
		exiting.Go(func() { errs[i] = w.retire(k) })
	}
	exiting.Wait()
	w.idle = nil
	return errors.Join(cmp.Or(errs...), w.program.Close())
}

// retire closes the standard input of an idle program, and kills the program if it doesn't exit in time.
func (w *warm) retire(k *warmProcess) error {
	k.stdin.Close()
	late := k.awaitExit(k.report.current().Shutdown)
	k.Discard()
	switch {
	case late != nil:
		return fmt.Errorf("%s was killed because %w; %w", w.name, late, ErrUncleanExit)
	case k.status.ExitStatus() != 0 && !w.succeeded(k.process):
		return fmt.Errorf("after its last batch, %v; %w", w.failureOf(k.process), ErrUncleanExit)
	}
	return nil
}

// awaitExit waits for a program whose input is closed. If it gives up, it returns the reason.
func (k *warmProcess) awaitExit(shutdown processor.Shutdown) error {
	full, stop := awake.WithTimeout(context.Background(), protocol.ExitGrace, nil)
	defer stop()
	brief, stopBrief := awake.WithTimeout(full, briefGrace, nil)
	defer stopBrief()
	select {
	case <-k.exited:
		return nil
	case <-brief.Done():
	}
	if k.Cancelled {
		return errors.New("its batch was cancelled")
	}
	select {
	case <-k.exited:
		return nil
	case <-shutdown.Evicted:
		return errors.New("another job needed its resources, or its user was banned")
	case <-shutdown.Interrupted:
		return errors.New("the wait for its exit was interrupted")
	case <-full.Done():
		return fmt.Errorf("it did not exit within %v", protocol.ExitGrace)
	}
}
