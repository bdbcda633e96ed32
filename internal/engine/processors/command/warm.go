package command

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"io"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/processors/command/box"
)

// exitGrace is how long a warm program may take to exit after its input is closed.
const exitGrace = 2 * time.Second

// Talk is the protocol with a warm program for one batch. Its methods are called once each,
// concurrently.
type Talk interface {
	// Send writes the batch to the program's standard input. first is set for a new process.
	Send(to io.Writer, first bool) error
	// Receive reads the answer, and nothing after it, and passes it on.
	Receive(from *bufio.Reader) error
}

// Survived is Receive's error for a failed batch whose answer is complete. The program is kept.
type Survived struct{ Failure error }

func (s Survived) Error() string { return s.Failure.Error() }

// Unwrap returns the failure.
func (s Survived) Unwrap() error { return s.Failure }

// Talker starts the Talk for a batch.
type Talker func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) Talk

// warm keeps programs running across batches. There is one process per concurrent batch.
type warm struct {
	*program
	talk Talker
	mu   sync.Mutex
	idle []*warmProcess
}

// NewWarm makes a step that runs warm programs in the box. name is the program's name in messages.
func NewWarm(step *pb.CommandStep, name string, in *box.Box, talk Talker) processor.Step {
	p := newProgram(step, in)
	p.name = name
	return &warm{program: p, talk: talk}
}

// warmProcess is a running warm program.
type warmProcess struct {
	*process
	fresh  bool          // no batch was sent to it yet
	out    *bufio.Reader // of its standard output
	exited chan struct{}
}

// Run sends one batch to a warm program. A failure kills the program, unless the error is Survived.
func (w *warm) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	k, err := w.borrow(a, in)
	if err != nil {
		return err
	}
	stop := context.AfterFunc(ctx, k.kill)
	err = w.answer(ctx, k, a, in, out)
	killed := !stop()
	if killed && err == nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	if survived := errors.As(err, new(Survived)); err != nil && (killed || !survived) {
		return w.discard(ctx, k, err)
	}
	k.report.catchUp(k.stderr)
	err = k.detailed(err)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.idle = append(w.idle, k)
	return err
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
		case <-k.exited: // it ended between batches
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
	widen(proc.stdin)
	widen(proc.stdout.File)
	k := &warmProcess{process: proc, fresh: true, exited: make(chan struct{})}
	k.out = bufio.NewReaderSize(proc.stdout, copyBytes)
	go func() { defer close(k.exited); proc.wait() }()
	return k, nil
}

// answer sends a batch and takes its answer at the same time.
func (w *warm) answer(ctx context.Context, k *warmProcess, a *processor.Attempt, in processor.Input, out processor.Output) error {
	talk, first := w.talk(ctx, a, in, out), k.fresh
	k.fresh = false
	sent := make(chan error, 1)
	go func() {
		err := chain.Caught(func() error { return talk.Send(k.stdin, first) })
		if err != nil {
			k.kill()
		}
		sent <- err
	}()
	err := chain.Caught(func() error { return talk.Receive(k.out) })
	var survived Survived
	if err != nil && !errors.As(err, &survived) {
		k.awaitOwnExit()
		k.kill()
	}
	if failed := ignoreClosed(<-sent); failed != nil { // the send error has killed the program
		return errors.Join(failed, cmp.Or(survived.Failure, err))
	}
	return err
}

// awaitOwnExit waits for a program that has closed its output, to learn its own exit status.
func (k *warmProcess) awaitOwnExit() {
	if !k.stdout.ended {
		return
	}
	select {
	case <-k.exited:
	case <-time.After(pipeGrace):
	}
}

// discard kills a program after a failure, and returns its exit status if that explains more.
func (w *warm) discard(ctx context.Context, k *warmProcess, err error) error {
	k.kill()
	<-k.exited
	k.finish()
	if ctx.Err() != nil {
		return w.stopped(ctx, k.process)
	}
	if k.died() {
		err = cmp.Or(w.exitFailure(k.process), err) // even an accepted status is a failure without an answer
	}
	return k.detailed(err)
}

// Close ends the input of the programs, and kills a program that doesn't exit in time.
func (w *warm) Close() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, k := range w.idle {
		k.stdin.Close()
		defer time.AfterFunc(exitGrace, k.kill).Stop()
	}
	for _, k := range w.idle {
		<-k.exited
		k.finish()
	}
	w.idle = nil
	return w.program.Close()
}
