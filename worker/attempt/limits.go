package attempt

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// WithLimits wraps the step of a program or a function, so that the step obeys its rate limit. The wrapper also
// enforces the step's timeout, unless the lease, the stream or the step itself already does. The parameter cores
// is the default concurrency.
func WithLimits(made processor.Step, planned *workpb.Step, job *workpb.JobContext, cores int) processor.Step {
	number := planned.GetJobStage()
	if number == 0 {
		return made
	}
	all := jobspec.AllLimits(job.GetSpec())
	stage := job.GetStage()
	own := all.OfStep(planned)
	if own.GetRate() != nil {
		made = adapted{made, func(a *processor.Attempt) {
			if a.PermitStep != nil {
				a.Permit = func(ctx context.Context) error { return a.PermitStep(ctx, number) }
			}
		}}
	}
	leaseIsTimed := all.OfBatches(stage).GetTimeout() != nil && !stage.GetCalls().GetTimed()
	isTimed := leaseIsTimed || jobspec.TimesItsCalls(planned) || stage.GetCut().GetSerial()
	if own.GetTimeout() != nil && !isTimed {
		made = timed{made, number, own.GetTimeout().AsDuration(), isOneInvocation(stage)}
	}
	if !all.Uneven(stage) {
		return made
	}
	if jobspec.SharesProcess(planned.GetPython()) {
		cores = jobspec.DefaultSharedCalls
	}
	return counted{made, make(chan struct{}, cmp.Or(int(own.GetConcurrency()), cores))}
}

// isOneInvocation reports whether each batch of a stage is one invocation of its programs. A timeout of the batch then counts as
// a failed invocation.
func isOneInvocation(stage *workpb.StagePlan) bool {
	return stage.GetInvocations().GetOfItems() || stage.GetInvocations() != nil && stage.GetCalls() == nil
}

// counted wraps a step, and limits how many batches run that step at once. All batches enter their steps in the
// same order, so they can't deadlock.
type counted struct {
	processor.Step
	inside chan struct{}
}

// Run waits for its turn, and runs the step.
func (s counted) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	select {
	case s.inside <- struct{}{}:
		defer func() { <-s.inside }()
		return s.Step.Run(ctx, a, in, out)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

var errStepTimeout = errors.New("the step ran too long")

// timed is a step with a time limit for each batch.
type timed struct {
	processor.Step
	number       uint32
	limit        time.Duration
	isInvocation bool
}

// Run runs the step, and stops it at its time limit.
func (s timed) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	late := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME, "step %d ran longer than the %v allowed (raise its --timeout)", s.number, s.limit)
	ctx, stop := awake.WithTimeout(ctx, s.limit, errStepTimeout)
	defer stop()
	err := s.Step.Run(ctx, a, in, out)
	if err == nil || !errors.Is(context.Cause(ctx), errStepTimeout) {
		return err
	}
	// Keep the last messages that the killed program has printed.
	if killed, ok := errors.AsType[*processor.Failure](err); ok {
		late.Detail.Detail = killed.Detail.GetDetail()
		late.Detail.Output = killed.Detail.GetOutput()
	}
	late.Detail.FailedInvocation = s.isInvocation
	return late.TimedOut(s.limit)
}

// withOwnRules returns a copy of links in which each program and function has its own timeout and retries. Without
// this, all steps would use the attempt's settings, which come from the first step that makes calls.
func (c *calling) withOwnRules(links []chain.Link, all jobspec.StepLimits) []chain.Link {
	stage := c.job.GetStage()
	first := all.OfCalls(stage)
	links = slices.Clone(links)
	for i, step := range stage.GetSteps() {
		own := all.OfStep(step)
		if step.GetJobStage() == 0 || own == first {
			continue
		}
		retries := c.attempt.Calls.Rules().Retries
		if isInvocation := step.GetCommand() != nil; !jobspec.SameRetries(own, first) || isInvocation != protocol.CallsProgram(stage) {
			retries = int(jobspec.CallRetries(own.Retries, isInvocation))
		}
		links[i].Step = adapted{
			links[i].Step,
			func(a *processor.Attempt) { a.Calls = a.Calls.WithLimits(retries, own.GetTimeout().AsDuration()) },
		}
	}
	return links
}
