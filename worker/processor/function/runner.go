package function

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/exchange/sorted"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
)

// grace is how long a function may go on after its context has ended, before
// the attempt is abandoned with the function still running.
const grace = 5 * time.Second

// runner runs one phase of a function.
type runner struct {
	step     *pb.FunctionStep
	function Function
}

// Run runs the phase for one attempt. A function that doesn't return within the
// grace after ctx has ended is abandoned: a goroutine can't be killed.
func (r *runner) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	run := r.function.phases[r.step.GetPhase()]
	if run == nil {
		return processor.Fatal("this worker's binary has no function %q with a phase %v", r.step.GetName(), r.step.GetPhase())
	}
	gate := &gate{attempt: a, out: out}
	e := &env{name: r.step.GetName(), Attempt: gate.guarded(), in: in, out: gate}
	done := make(chan error, 1)
	go func() { done <- e.protect(func() error { return run(ctx, e) }) }()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
	}
	timer := time.NewTimer(grace)
	defer timer.Stop()
	select {
	case err := <-done:
		return errors.Join(context.Cause(ctx), err)
	case <-timer.C:
		gate.close()
		return r.abandoned()
	}
}

func (r *runner) abandoned() error {
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME,
		"function %s did not return within %v after its time limit, and was abandoned: its goroutine still runs; make "+
			"it return between records, or check its context", r.step.GetName(), grace)
}

// Close frees nothing: a function keeps nothing between batches.
func (r *runner) Close() error { return nil }

// env is one attempt at a batch, as the phases see it.
type env struct {
	*processor.Attempt
	name string
	in   processor.Input
	out  processor.Output
	at   place
	// placed and row tell where the record at hand lies, where at doesn't.
	placed processor.Placed
	row    int
	// line is the text of the record at hand, or it is a row of rows.
	line []byte
	rows arrow.RecordBatch
	// each says that the function is called for each record: what goes wrong is due to
	// the one at hand.
	each bool
}

// place is where the record at hand came from.
type place struct {
	file   string
	offset int64 // -1 where unknown
}

// place is where the record at hand lies.
func (e *env) place() (file string, offset int64) {
	if e.placed != nil {
		return e.placed.Place(e.row)
	}
	return e.at.file, e.at.offset
}

// bad makes a bad record of the one at hand.
func (e *env) bad(record []byte, reason string) *processor.BadRecord {
	file, offset := e.place()
	return format.NewBadRecord(file, offset, record, reason)
}

// record is the text of the record at hand.
func (e *env) record() []byte {
	if e.rows != nil {
		return format.RowText(e.rows, e.row)
	}
	return e.line
}

// fault is what goes wrong in a function of the user's, with the record that does it
// where only one can.
func (e *env) fault(how string, v any) *processor.Failure {
	file, offset := e.place()
	f := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "function %s %s%s: %v", e.name, how, format.Where(file, offset), v)
	if e.each {
		f.Detail.BadRecords = []*pb.BadRecord{format.Told(format.NewBadRecord(file, offset, e.record(), fmt.Sprint(v)))}
	}
	return f
}

// stop is panicked with to get out of a function of the user's.
type stop struct{ err error }

// protect calls what may panic, and makes a failure of a panic.
func (e *env) protect(f func() error) (err error) {
	defer func() {
		switch v := recover().(type) {
		case nil:
			err = e.explain(err)
		case stop:
			err = e.explain(v.err)
		default:
			err = e.panicked(v, debug.Stack())
		}
	}()
	return f()
}

// failed is an error that a function of the user's returned. All other errors
// are not its fault.
type failed struct{ error }

// Unwrap is the error itself.
func (f *failed) Unwrap() error { return f.error }

// called makes an error of the user's function known as such.
func called(err error) error {
	if err == nil {
		return nil
	}
	return &failed{err}
}

// explain finds the class of an error.
func (e *env) explain(err error) error {
	if err == nil {
		return nil
	}
	var p *sorted.Panic
	if errors.As(err, &p) {
		return e.panicked(p.Value, p.Stack)
	}
	var own *failed
	var failure *processor.Failure
	if !errors.As(err, &own) || errors.As(err, &failure) || errors.Is(err, context.Canceled) {
		return err
	}
	return e.fault("failed", err)
}

func (e *env) panicked(v any, stack []byte) error {
	f := e.fault("panicked", v)
	f.Detail.Detail = string(stack)
	return f
}
