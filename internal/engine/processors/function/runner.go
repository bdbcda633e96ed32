package function

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/function/extsort"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// abandonGracePeriod is how long a function may keep running after its context has ended.
const abandonGracePeriod = 5 * time.Second

// New returns the step that runs one phase of a function. When the context ends, the function has a grace period
// in which to return. After that the step abandons it, because a goroutine can't be killed.
func New(step *workpb.FunctionStep, functions *Registry) processor.Step {
	var logged, hasSucceeded atomic.Bool
	return processor.StepFunc(func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		run := functions.functionsByName[step.GetName()].phases[step.GetPhase()]
		if run == nil {
			return processor.Fatal("this worker's binary has no function %q with a phase %v", step.GetName(), step.GetPhase())
		}
		functionCtx, abort := context.WithCancelCause(ctx)
		defer abort(nil)
		attempt := &attemptState{
			step:           step,
			abort:          abort,
			functionName:   step.GetName(),
			Attempt:        a,
			in:             in,
			out:            outputGate{out: out},
			hasLoggedRetry: &logged,
			hasSucceeded:   &hasSucceeded,
		}

		done := make(chan error, 1)
		go func() {
			growStack(0)
			returned := false
			defer func() {
				if !returned {
					done <- processor.Fatal("function %s called runtime.Goexit, as t.Fatal does: return an error instead", attempt.functionName)
				}
			}()
			done <- attempt.runCatchingPanics(func() error { return run(functionCtx, attempt) })
			returned = true
		}()

		select {
		case err := <-done:
			return err
		case <-ctx.Done():
		}

		// The context has ended. Give the function time to notice.
		select {
		case err := <-done:
			return errors.Join(context.Cause(ctx), err)
		case <-time.After(abandonGracePeriod):
			attempt.out.close()
			return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME,
				"function %s did not return within %v after its time limit, and was abandoned: its goroutine still runs; make "+
					"it return between records, or check its context", step.GetName(), abandonGracePeriod)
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

// attemptState is the state of one attempt at a batch. Each phase of a function receives it.
type attemptState struct {
	*processor.Attempt
	step         *workpb.FunctionStep
	functionName string
	in           processor.Input
	out          outputGate
	// abort ends the function's context.
	abort context.CancelCauseFunc
	// hasLoggedRetry means that the step has already logged a failed call. Logging later failures would flood the log.
	hasLoggedRetry *atomic.Bool
	// hasSucceeded means that a call of the step has succeeded, in any batch.
	hasSucceeded *atomic.Bool
	// isInRecordCall is true while the function is being called for one record. A failure then names that record.
	isInRecordCall bool
	// isCallUndoable is true if the current call is timed, and its output can be undone. See undoableCallsPerInterval.
	isCallUndoable bool
	// isLastRecord is true if the batch must stop after the current record, because the later records were returned for
	// other batches.
	isLastRecord bool
	// finishedRecords is the number of finished records, and callsSinceProgressReport is the number of calls since the
	// last periodic progress report.
	finishedRecords, callsSinceProgressReport int64

	// These fields locate the current record. If currentRows is set, the record is its row at currentRowIndex.
	// Otherwise it is currentLine, which starts at currentOffset in currentFile.
	currentRows     format.PositionedBatch
	currentRowIndex int
	currentLine     []byte
	currentFile     string
	currentOffset   int64
}

// currentLocation returns the file and offset of the current record.
func (s *attemptState) currentLocation() (file string, offset int64) {
	if s.currentRows.RecordBatch != nil {
		return s.currentRows.LocateRow(s.currentRowIndex)
	}
	return s.currentFile, s.currentOffset
}

// currentAsBadRecord describes the current record as a bad record.
func (s *attemptState) currentAsBadRecord(reason string) *processor.BadRecord {
	reason = redact.ProcessEnvSecrets().RedactExactMatches(reason)
	if s.currentRows.RecordBatch != nil {
		return s.currentRows.ToBadRecord(s.currentRowIndex, reason)
	}
	return format.NewBadRecord(s.currentFile, s.currentOffset, s.currentLine, reason)
}

// newUserCodeFailure describes an error or a panic of the user's function.
func (s *attemptState) newUserCodeFailure(how string, v any, stack []byte) *processor.Failure {
	reason := redact.ProcessEnvSecrets().RedactExactMatches(fmt.Sprint(v))
	f := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "function %s %s%s: %s", s.functionName, how,
		format.FormatPosition(s.currentLocation()), reason)
	f.Detail.Detail = string(stack)
	if s.isInRecordCall {
		f.Detail.BadRecords = []*pb.BadRecord{format.BadRecordToProto(s.currentAsBadRecord(reason))}
		s.Calls.SetErrorKind(innermostTypeName(v))
	}
	return f
}

// innermostTypeName returns the type of a panic's value, or of the error at the end of an error's chain.
func innermostTypeName(v any) string {
	if err, ok := v.(error); ok && errors.Unwrap(err) != nil {
		return innermostTypeName(errors.Unwrap(err))
	}
	return fmt.Sprintf("%T", v)
}

// unwindPanic is the panic value that unwinds the user's function when writing its output fails.
type unwindPanic struct{ err error }

// runCatchingPanics calls f, and turns a panic or an error of the user's function into a failure.
func (s *attemptState) runCatchingPanics(f func() error) (err error) {
	defer func() {
		switch v := recover().(type) {
		case nil:
		case unwindPanic:
			err = v.err
		default:
			err = s.newUserCodeFailure("panicked", v, debug.Stack())
		}
		if err == nil {
			return
		}

		if p, ok := errors.AsType[*extsort.PanicError](err); ok {
			err = s.newUserCodeFailure("panicked", p.Value, p.Stack)
			return
		}
		isFromUserCode := errors.As(err, new(*userFunctionError))
		if isFromUserCode && !errors.As(err, new(*processor.Failure)) && !errors.Is(err, context.Canceled) {
			err = s.newUserCodeFailure("failed", err, nil)
		}
	}()
	return f()
}

// userFunctionError is an error that the user's function returned.
type userFunctionError struct{ error }

// Unwrap returns the error itself.
func (f *userFunctionError) Unwrap() error { return f.error }

// wrapUserError marks an error as coming from the user's function.
func wrapUserError(err error) error {
	if err == nil {
		return nil
	}
	return &userFunctionError{err}
}
