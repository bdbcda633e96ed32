package function

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/function/sorted"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// grace is how long a function may keep running after its context has ended.
const grace = 5 * time.Second

// New returns the step that runs one phase of a function. When the context ends, the function has a grace period
// in which to return. After that the step abandons it, because a goroutine can't be killed.
func New(step *workpb.FunctionStep, functions *Registry) processor.Step {
	var logged, hasSucceeded atomic.Bool
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		run := functions.functions[step.GetName()].phases[step.GetPhase()]
		if run == nil {
			return processor.Fatal("this worker's binary has no function %q with a phase %v", step.GetName(), step.GetPhase())
		}
		e := &env{name: step.GetName(), Attempt: a, in: in, out: gate{out: out}, logged: &logged, hasSucceeded: &hasSucceeded}
		done := make(chan error, 1)
		go func() {
			growStack(0)
			returned := false
			defer func() {
				if !returned {
					done <- processor.Fatal("function %s called runtime.Goexit, as t.Fatal does: return an error instead", e.name)
				}
			}()
			done <- e.protect(func() error { return run(ctx, e) })
			returned = true
		}()
		select {
		case err := <-done:
			return err
		case <-ctx.Done():
		}
		select {
		case err := <-done:
			return errors.Join(context.Cause(ctx), err)
		case <-time.After(grace):
			e.out.close()
			return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME,
				"function %s did not return within %v after its time limit, and was abandoned: its goroutine still runs; make "+
					"it return between records, or check its context", step.GetName(), grace)
		}
	})
}

// growStack grows a new goroutine's stack to the size that reading needs. Growing it later would copy every frame,
// which took 8 % of the time for a batch of one record.
//
//go:noinline
func growStack(i int) byte {
	var room [10 << 10]byte
	return room[i]
}

// env is the state of one attempt at a batch. Each phase of a function receives it.
type env struct {
	*processor.Attempt
	name string
	in   processor.Input
	out  gate
	// logged means that the step has already logged a failed call. Logging later failures would flood the log.
	logged *atomic.Bool
	// hasSucceeded means that a call of the step has succeeded, in any batch.
	hasSucceeded *atomic.Bool
	// each is true while the function is being called for one record. A failure then names that record.
	each bool
	// careful is true if the current call is timed, and its output can be undone. See carefulCalls.
	careful bool
	// isLast is true if the batch must stop after the current record, because the later records were returned for
	// other batches.
	isLast bool
	// index is the number of finished records, and sincePulse is the number of calls since the last pulse.
	index, sincePulse int64

	// These fields locate the current record. If rows is set, the record is the row at index `row`. Otherwise it
	// is `line`, which starts at `offset` in `file`.
	rows   format.Rows
	row    int
	line   []byte
	file   string
	offset int64
}

// place returns the file and offset of the current record.
func (e *env) place() (file string, offset int64) {
	if e.rows.RecordBatch != nil {
		return e.rows.Place(e.row)
	}
	return e.file, e.offset
}

// bad describes the current record as a bad record.
func (e *env) bad(reason string) *processor.BadRecord {
	reason = mask.Own().Whole(reason)
	if e.rows.RecordBatch != nil {
		return e.rows.Bad(e.row, reason)
	}
	return format.NewBadRecord(e.file, e.offset, e.line, reason)
}

// fault describes an error or a panic of the user's function.
func (e *env) fault(how string, v any, stack []byte) *processor.Failure {
	reason := mask.Own().Whole(fmt.Sprint(v))
	f := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "function %s %s%s: %s", e.name, how, format.Where(e.place()), reason)
	f.Detail.Detail = string(stack)
	if e.each {
		f.Detail.BadRecords = []*pb.BadRecord{format.ReportOf(e.bad(reason))}
	}
	return f
}

// stop is the panic value that unwinds the user's function when writing its output fails.
type stop struct{ err error }

// protect calls f, and turns a panic or an error of the user's function into a failure.
func (e *env) protect(f func() error) (err error) {
	defer func() {
		switch v := recover().(type) {
		case nil:
		case stop:
			err = v.err
		default:
			err = e.fault("panicked", v, debug.Stack())
		}
		if err == nil {
			return
		}
		if p, ok := errors.AsType[*sorted.Panic](err); ok {
			err = e.fault("panicked", p.Value, p.Stack)
		} else if errors.As(err, new(*failed)) && !errors.As(err, new(*processor.Failure)) && !errors.Is(err, context.Canceled) {
			err = e.fault("failed", err, nil)
		}
	}()
	return f()
}

// failed is an error that the user's function returned.
type failed struct{ error }

// Unwrap returns the error itself.
func (f *failed) Unwrap() error { return f.error }

// called marks an error as coming from the user's function.
func called(err error) error {
	if err == nil {
		return nil
	}
	return &failed{err}
}
