package function

import (
	"bytes"
	"fmt"
	"runtime/debug"
	"sync"

	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// The emit function has no error result, and a function may call it from several goroutines. This file serializes those
// calls, and passes on the two kinds of error that they can meet:
//
//   - A value that the output can't hold makes its record a bad record, once the function has returned. A function for
//     whole batches has no such record, so there the value itself is reported as bad.
//   - If the output can't be written, the attempt is over. The function's context ends, and a panic unwinds the
//     function. Nothing would recover that panic in a goroutine that the function has started, so there emit returns.

// emitBuffer buffers the values that a function has emitted. It is not safe for concurrent use.
type emitBuffer[O any] interface {
	callResults
	// add buffers a value. It returns a *BadRecord if the value can't be written.
	add(O) error
}

// callResults holds the values of the calls for one batch.
type callResults interface {
	// commitCall commits the values of the latest call.
	commitCall() error
	// rollBackCall discards the values of a failed call. It returns false if some of them were already written.
	rollBackCall() bool
	// flush writes the remaining values.
	flush() error
}

// emitter is the receiver of a function's emit calls in one attempt.
type emitter[O any] struct {
	attempt *attemptState

	mu       sync.Mutex
	buffer   emitBuffer[O]
	badValue *BadRecord // why the current call's record is bad, or nil
	writeErr error
}

func (e *emitter[O]) emit(value O) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.badValue == nil && e.writeErr == nil {
		if err := e.buffer.add(value); err != nil {
			e.handleAddError(value, err)
		}
	}
	if e.writeErr != nil && canUnwind() {
		unwindOnError(e.writeErr)
	}
}

func (e *emitter[O]) handleAddError(value O, err error) {
	if bad, isBad := err.(*BadRecord); isBad {
		if e.attempt.isInRecordCall {
			e.badValue = bad
			return
		}
		text := redact.ProcessEnvSecrets().RedactExactMatches(fmt.Sprintf("%+v", value))
		err = e.attempt.SkipBadRecord(format.NewBadRecord("", -1, []byte(text), bad.Reason))
	}
	if err != nil {
		e.writeErr = err
		e.attempt.abort(err)
	}
}

// canUnwind reports whether the caller runs below runCatchingPanics, and not in a goroutine of the user's.
func canUnwind() bool {
	return bytes.Contains(debug.Stack(), []byte("function.(*attemptState).runCatchingPanics("))
}

// unwindOnError panics if err, an error from writing the output, is not nil. The panic unwinds the user's function.
func unwindOnError(err error) {
	if err != nil {
		panic(unwindPanic{err})
	}
}

// callOutcome returns the outcome of a call for one record, given the error that the function has returned.
func (e *emitter[O]) callOutcome(err error) error {
	if err == nil && e.badValue != nil {
		return e.badValue
	}
	return err
}

func (e *emitter[O]) commitCall() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.writeErr != nil {
		return e.writeErr
	}
	return e.buffer.commitCall()
}

func (e *emitter[O]) rollBackCall() bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	bad := e.badValue
	e.badValue = nil
	isUndone := e.buffer.rollBackCall()
	if bad != nil && !isUndone {
		unwindOnError(processor.Fatal("function %s%s: %s", e.attempt.functionName, format.FormatPosition(e.attempt.currentLocation()), bad.Reason))
	}
	return isUndone
}

func (e *emitter[O]) flush() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.writeErr != nil {
		return e.writeErr
	}
	return e.buffer.flush()
}

// newBadValueError describes a value of a column that can't be written.
func newBadValueError(column string, err error) *BadRecord {
	if column == format.JSONRowColumn {
		return &BadRecord{"in the function's result: " + err.Error()}
	}
	return &BadRecord{fmt.Sprintf("in column %s of the function's result: %v", column, err)}
}
