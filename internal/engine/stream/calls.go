package stream

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/jobspec"
	workpb "github.com/millrace/millrace/internal/workv1"
)

const (
	// maxLanes limits the concurrent calls of functions that share a process.
	maxLanes = 1024
	// lanesPerSlot is the number of such calls for which a stream may get one more slot, like a job that ends.
	lanesPerSlot = 64
)

// lanes returns how many slices one slot may run at once. That is 1, unless the calls of each of the stream's
// functions share a process. Then all slots divide that number among them.
func lanes(plan *workpb.StreamStep, job *workpb.JobContext) int {
	if !spreads(plan) {
		return 1
	}
	n := 1
	for _, step := range plan.GetRows() {
		if jobspec.SharesProcess(step.GetPython()) {
			n = min(cmp.Or(int(jobspec.AllLimits(job.GetSpec()).OfStep(step).GetConcurrency()), jobspec.DefaultSharedCalls), maxLanes)
		} else if callsUsersCode(step) {
			return 1
		}
	}
	return n
}

// takeCalls takes about most bytes of records that came before a time. It rounds them up to whole calls of a
// function with a size.
func (k *keeper) takeCalls(most int64, before time.Time) []sources.Piece {
	size := 0
	for _, step := range k.plan.GetRows() {
		size = max(size, int(step.GetPython().GetOptions().GetSize()))
	}
	return k.buffer.Fill(k.buffer.Take(most, before, nil), size, before)
}

func callsUsersCode(step *workpb.Step) bool {
	return step.GetCommand() != nil || step.GetPython() != nil || step.GetFunction() != nil
}

// withCallRules returns a Deps.Make whose programs and functions follow their retries and timeout.
func withCallRules(makeStep func(*workpb.Step) (processor.Step, error), spec *pb.JobSpec) func(*workpb.Step) (processor.Step, error) {
	return func(planned *workpb.Step) (processor.Step, error) {
		made, err := makeStep(planned)
		if err != nil || !callsUsersCode(planned) {
			return made, err
		}
		each, limits := planned.GetCommand().GetEach(), jobspec.AllLimits(spec).OfStep(planned)
		c := &callingStep{Step: made, rules: processor.CallRules{Retries: int(jobspec.CallRetries(limits.Retries, each)), Futile: new(atomic.Int64), Endless: true}}
		c.proven.Store(each || spec.GetLimits().GetMaxBad() != nil) // see allMayFail
		if timeout := limits.GetTimeout().AsDuration(); jobspec.TimesItsCalls(planned) {
			c.rules.Timeout = timeout
		} else {
			c.sliceTimeout = timeout
		}
		return c, nil
	}
}

// callingStep is a program or a function of a stream.
type callingStep struct {
	processor.Step
	rules        processor.CallRules
	sliceTimeout time.Duration // of a step that doesn't time its own calls; 0 for none

	proven atomic.Bool  // failures are the records' fault, because one record has passed
	failed atomic.Int64 // records until then
}

var errSliceTimeout = errors.New("the slice ran too long")

// Run runs the step over one slice.
func (c *callingStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	own, rules := *a, c.rules
	if !c.proven.Load() && !a.Executes { // a new executor may begin in a run of bad records
		rules.BeforeSkip = c.refuseAllAlike(&own)
	}
	own.Calls, own.Divisible = processor.NewCalls(rules), true
	if c.sliceTimeout > 0 {
		var stop context.CancelFunc
		ctx, stop = context.WithTimeoutCause(ctx, c.sliceTimeout, errSliceTimeout)
		defer stop()
	}
	err := c.Step.Run(ctx, &own, in, out)
	if err != nil && errors.Is(context.Cause(ctx), errSliceTimeout) {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "stage %s ran longer than the %v allowed (raise --timeout)", a.Stage, c.sliceTimeout)
	}
	return err
}

// refuseAllAlike watches a run. Its result fails when too many records have failed before any has passed.
func (c *callingStep) refuseAllAlike(a *processor.Attempt) func(processor.Mark, *processor.Failure) error {
	var read, failed atomic.Int64
	count := a.Read
	a.Read = func(records, bytes int64) {
		if count(records, bytes); read.Add(records) > failed.Load() {
			c.proven.Store(true)
		}
	}
	return func(at processor.Mark, failure *processor.Failure) error {
		nonePassed := at.Index < failed.Add(1) && !c.proven.Load() // a step may count its records late
		if nonePassed && c.failed.Add(1) > allAlike {
			return stepFault{failure}
		}
		return nil
	}
}

// checkFirstRecords fails if all of a job's first records are bad. Each slot checks that too, but resets its count
// after each failure, so a broken function would in time set the whole input aside.
func (k *keeper) checkFirstRecords(got *answer) error {
	failed := int64(len(got.bad))
	k.Passed = k.Passed || got.records > failed || got.late > 0
	if k.Passed || failed == 0 || k.allMayFail() {
		return nil
	}
	if k.Failed += failed; k.Failed <= allAlike {
		return nil
	}
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "all of the first %d records failed (--max-bad allows that): %s", k.Failed, got.bad[0].Reason)
}

// allMayFail reports whether checkFirstRecords doesn't apply. All runs of a program for each record may fail.
func (k *keeper) allMayFail() bool {
	each := slices.ContainsFunc(k.plan.GetRows(), func(s *workpb.Step) bool { return s.GetCommand().GetEach() })
	return each || !spreads(k.plan) || k.job.GetSpec().GetLimits().GetMaxBad() != nil
}

// stepFault is a failure for which no record is set aside.
type stepFault struct{ error }

// Unwrap returns the failure.
func (f stepFault) Unwrap() error { return f.error }
