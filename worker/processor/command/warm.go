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
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/chain"
	"github.com/millrace/millrace/worker/processor/command/box"
)

// farewell is how long a warm program may take to end once its input has.
const farewell = 2 * time.Second

// Talk is what is said to a warm program about one batch, and what it answers.
// Its methods are called once each, at the same time.
type Talk interface {
	// Send writes the batch to the program's standard input. first says that the
	// program has been told nothing yet.
	Send(to io.Writer, first bool) error
	// Receive reads the answer, and nothing behind it, and passes it on.
	Receive(from *bufio.Reader) error
}

// Spared is what Receive returns of a batch that has failed when the program has ended its
// answer, and can serve others.
type Spared struct{ Failure error }

func (s Spared) Error() string { return s.Failure.Error() }

// Unwrap returns the failure.
func (s Spared) Unwrap() error { return s.Failure }

// Talker begins the talk about a batch.
type Talker func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) Talk

// warm runs programs that are kept for many batches. A program serves one batch
// at a time; there are as many as batches run at once.
type warm struct {
	*program
	talk Talker
	mu   sync.Mutex
	idle []*kept
}

// NewWarm makes the step that keeps programs for many batches, and speaks to them
// as talk does. name is what messages call the program; it sees and uses what the box
// gives it.
func NewWarm(step *pb.CommandStep, name string, in *box.Box, talk Talker) processor.Step {
	p := newProgram(step, in)
	p.name = name
	return &warm{program: p, talk: talk}
}

// kept is a warm program.
type kept struct {
	*process
	fresh  bool          // no batch was sent to it yet
	out    *bufio.Reader // of its standard output
	exited chan struct{}
}

// Run has a warm program answer one batch. A program that fails is not used
// again, unless it says that it can be.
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
	if spared := errors.As(err, new(Spared)); err != nil && (killed || !spared) {
		return w.bury(ctx, k, err)
	}
	k.report.catchUp(k.stderr)
	err = k.detailed(err)
	w.giveBack(k)
	return err
}

// detailed adds to a failure what the program has written to its standard error.
func (k *kept) detailed(err error) error {
	var failure *processor.Failure
	if errors.As(err, &failure) && failure.Detail.GetDetail() == "" {
		failure.Detail.Detail = k.report.end()
	}
	return err
}

// borrow takes an idle program, or starts one.
func (w *warm) borrow(a *processor.Attempt, in processor.Input) (*kept, error) {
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
		k.cell.Give(a.MemoryBytes)
		return k, nil
	}
	return w.fresh(a, in)
}

func (w *warm) fresh(a *processor.Attempt, in processor.Input) (*kept, error) {
	proc, err := w.start(a, in, nil, newReport(a))
	if err != nil {
		return nil, err
	}
	widen(proc.stdin)
	widen(proc.stdout.File)
	k := &kept{process: proc, fresh: true, exited: make(chan struct{})}
	k.out = bufio.NewReaderSize(proc.stdout, copyBytes)
	go func() { defer close(k.exited); proc.wait() }()
	return k, nil
}

func (w *warm) giveBack(k *kept) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.idle = append(w.idle, k)
}

// answer sends a batch and takes its answer at the same time.
func (w *warm) answer(ctx context.Context, k *kept, a *processor.Attempt, in processor.Input, out processor.Output) error {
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
	var spared Spared
	if err != nil && !errors.As(err, &spared) {
		k.letEnd()
		k.kill()
	}
	if failed := ignoreClosed(<-sent); failed != nil { // which has killed it
		return errors.Join(failed, cmp.Or(spared.Failure, err))
	}
	return err
}

// letEnd waits for a program that has ended its output: how it ends by itself says
// more than how it is killed.
func (k *kept) letEnd() {
	if !k.stdout.ended {
		return
	}
	select {
	case <-k.exited:
	case <-time.After(lastWords):
	}
}

// bury ends a program after a failure, and says what it died of where that is
// the better explanation.
func (w *warm) bury(ctx context.Context, k *kept, err error) error {
	k.kill()
	<-k.exited
	k.finish()
	if ctx.Err() != nil {
		return w.stopped(ctx, k.process)
	}
	if k.died() {
		err = cmp.Or(w.judge(k.process), err) // whatever its status means, it has not answered
	}
	return k.detailed(err)
}

// Close ends the programs: their input ends, and those that do not follow are
// killed.
func (w *warm) Close() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, k := range w.idle {
		k.stdin.Close()
	}
	late := time.After(farewell)
	for _, k := range w.idle {
		select {
		case <-k.exited:
		case <-late:
			late = closedTime()
			k.kill()
			<-k.exited
		}
		k.finish()
	}
	w.idle = nil
	return w.program.Close()
}

// closedTime is a time that has come.
func closedTime() <-chan time.Time {
	c := make(chan time.Time)
	close(c)
	return c
}
