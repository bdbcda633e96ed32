package python

import (
	"context"
	"io"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job or a stream calls a deployed function through an ordinary callSession, which provides the retries, the dead
// letters and the conversion of results. However, the session owns no process. It waits for a turn before each request,
// and if it is cancelled or reaches the job's timeout, it leaves the request to finish in the background.

// IsAsync reports whether the function is async.
func (f *DeployedFunction) IsAsync() bool { return f.signature.isAsync }

// NewStep returns the step that calls the function for a job. Of the planned step, it uses only the description of the
// input and the output, because a job must not influence how the function runs.
func (f *DeployedFunction) NewStep(planned *workpb.PythonStep) processor.Step {
	step := newFunctionStep(&workpb.PythonStep{
		Function: f.Module + ":" + f.Attribute,
		Options:  &pb.PythonOptions{Interpreter: f.host.Interpreter, Batches: f.CallSize > 0, Size: uint32(f.CallSize)},
		Async:    f.signature.isAsync, Json: planned.GetJson(), AfterProgram: planned.GetAfterProgram(), Columns: planned.GetColumns(),
	}, "", nil)
	step.deployed = f
	step.displayName = "the function " + f.Name
	step.timeoutGracePeriod = requestCallWindow // nothing interrupts the call, so there is no reason to wait for its end
	if f.CallSize > 0 {
		step.maxBlockBytes = callspec.MaxBytes
	}
	return step
}

// runDeployedRequest is runCallRequest for a deployed function.
func (s *callSession) runDeployedRequest(b *recordBlock, end int) (*callFailure, error) {
	if err := s.awaitProcessAndRateLimit(); err != nil {
		return nil, err
	}

	for {
		t, err := s.deployed.awaitTurn(s.ctx, jobQueue, s.needsIsolatedProcess)
		if s.ctx.Err() != nil && err != nil {
			return nil, err
		} else if err != nil {
			return nil, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "%s is unavailable: %v", s.displayName, err)
		}
		s.turn = t
		s.process = t.load.process

		resp := t.openRequest(s.attempt)
		began := time.Now()
		failure, err := s.sendAndAwaitResponse(resp, b, end)
		if failure == nil && err == nil {
			return s.acceptResponse(resp, b, end, time.Since(began))
		}

		s.process.leaveRequest(resp)
		switch {
		case err != nil:
			return nil, err
		case failure.kind == failureCrash && !t.hasStarted(resp): // the process had already ended, so blame no record
			continue
		}
		s.recordFailedCall(failure, time.Since(began))
		return failure, nil
	}
}

// sendDuringTurn writes a job's request to the process of a deployed function.
func (p *process) sendDuringTurn(ctx context.Context, resp *callResponse, frames func(io.Writer) error) error {
	err := p.sendInBackground(ctx, resp, frames)
	if err != nil {
		p.abandonRequest(resp) // nothing was sent, so no response would end the turn
	}
	return err
}

// writeRecordsRequest writes the records [from, end) of a batch as a frameCallPerRecord, from which a deployed function
// makes its list. A value that Python can't represent raises BadRecord, so that halving finds its record.
func (arg *batchArgument) writeRecordsRequest(to io.Writer, request uint32, from, end int) error {
	batches := arg.sliceRecords(from, end)
	defer releaseBatches(batches)

	parts := [][]byte{append(newPickle(), opEmptyList, opMark)}
	for _, rows := range batches {
		pickler := &valuePickler{reportNote: arg.attempt.EmitNote}
		appendRow := pickler.argumentAppender(rows, arg.function.readsProgramOutput)
		if pickler.unsupportedTypeErr != nil {
			return processor.Fatal("%s can't be given the records: %v", arg.function.displayName, pickler.unsupportedTypeErr)
		}

		group := slices.Concat(newPickle(), pickler.memoPrelude, pickle{opEmptyList, opMark})
		for i := 0; i < int(rows.NumRows()) && pickler.badValueReason == ""; i++ {
			group = appendRow(group, i)
		}
		group = append(group, opAppends, opStop)
		if pickler.badValueReason != "" {
			group = append(newPickle().appendGlobal(helperModuleName, "refuse").appendString(pickler.badValueReason).appendCall(1), opStop)
		}
		parts = append(parts, pickle{}.appendBytesHeader(len(group)), group)
	}
	return writeFrame(to, frameCallPerRecord, request, append(parts, []byte{opAppends, opStop})...)
}
