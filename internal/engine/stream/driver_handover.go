package stream

import (
	"errors"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When a stream's columns grow, a new driver replaces the old one in the same process. This file passes on what the new
// driver should not start again: the source, because a pipe can be read only once, and the user's code, which would lose
// its variables and load its models again.

// handover holds the parts of a closed driver that its successor takes. The zero value holds nothing.
type handover struct {
	reader inputReader
	steps  runningSteps
}

// closeForHandover closes a driver whose columns have changed, except for the parts that it returns.
func (d *driver) closeForHandover() (*handover, error) {
	d.pool.cancel()
	d.pool.goroutines.Wait()
	h := &handover{steps: runningSteps{}}
	h.steps.detach(d.plan.GetRows(), d.rowSteps)
	h.steps.detach(d.plan.GetDistinct().GetRows(), d.postDistinctSteps)
	h.steps.detach(d.plan.GetMerge(), d.mergeSteps)
	if d.statefulFunc != nil {
		h.steps.detach(d.plan.GetStateful(), d.statefulFunc.steps)
	}

	// A source must start again if it has stopped at a new schema, or if it compares CSV headers with the old columns.
	_, _, _, sourceErr := d.inputBuffer.PendingInput()
	hasNewHeader := d.dialect.Header && len(d.evolvedColumns) != len(d.job.GetPlan().GetColumns())
	if d.readsPipe || sourceErr == nil && !hasNewHeader {
		d.returnQueuedInput()
		h.reader = d.inputReader
		d.cancelRead = nil
	}
	return h, d.close()
}

// takeReader returns the running source, if there is one, and makes the caller its owner.
func (h *handover) takeReader() (reader inputReader, isRunning bool) {
	reader = h.reader
	h.reader = inputReader{}
	return reader, reader.cancelRead != nil
}

// close ends the parts that no driver has taken.
func (h *handover) close() error {
	h.reader.stopReading()
	return h.steps.close()
}

// runningSteps holds steps that run the user's code, by the digests of their plans.
type runningSteps map[string]processor.Step

// detach moves the steps that run the user's code out of prepared, so that closing that list leaves them running. It
// omits steps with tables, whose snapshots belong to one driver.
func (r runningSteps) detach(planned []*workpb.Step, prepared []chain.PreparedStep) {
	for i, step := range planned[:len(prepared)] {
		if callsUserCode(step) && len(tablesReadByStep(step)) == 0 && r[protoDigest(step)] == nil {
			r[protoDigest(step)] = prepared[i].Step
			prepared[i].Step = processor.StepFunc(nil)
		}
	}
}

// reuseOr returns a function that takes a step from r if its plan is unchanged, and otherwise calls makeStep.
func (r runningSteps) reuseOr(makeStep func(*workpb.Step) (processor.Step, error)) func(*workpb.Step) (processor.Step, error) {
	return func(planned *workpb.Step) (processor.Step, error) {
		if len(r) > 0 {
			if step := r[protoDigest(planned)]; step != nil {
				delete(r, protoDigest(planned))
				return step, nil
			}
		}
		return makeStep(planned)
	}
}

func (r runningSteps) close() (err error) {
	for _, step := range r {
		err = errors.Join(err, step.Close())
	}
	return err
}
