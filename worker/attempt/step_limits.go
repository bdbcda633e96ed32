package attempt

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Each program or function of a job can have its own rate, timeout, concurrency and retries, even if the planner has
// put several of them into one stage. This file enforces those limits by wrapping the steps.

// WithStepLimits wraps the step of a program or a function, so that the step obeys its rate limit and its concurrency.
// The wrapper also enforces the step's timeout, unless the lease, the stream or the step itself already does. cores is
// the default concurrency.
func WithStepLimits(step processor.Step, planned *workpb.Step, stage *workpb.StagePlan, cores int) processor.Step {
	if planned.GetJobStage() == 0 { // not a program or a function of the user's
		return step
	}
	if jobspec.CallsShareProcess(planned.GetPython()) {
		cores = jobspec.DefaultAsyncConcurrency
	}
	return &limitedStep{Step: step, planned: planned, stage: stage, defaultConcurrency: cores}
}

// limitedStep takes a step's limits from each attempt, because they can be updated while the step's processes live on.
type limitedStep struct {
	processor.Step
	planned            *workpb.Step
	stage              *workpb.StagePlan
	defaultConcurrency int

	mu        sync.Mutex
	semaphore chan struct{} // its capacity is the concurrency of the latest attempt that needed it
}

// Run runs the step within its limits.
func (s *limitedStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	step := s.Step
	allLimits := jobspec.LimitsByStep(a.StepLimits)
	if len(allLimits) == 0 {
		return step.Run(ctx, a, in, out)
	}
	stepNumber := s.planned.GetJobStage()
	stepLimits := allLimits.ForStep(s.planned)

	if stepLimits.GetRate() != nil && a.WaitForStepRateLimit != nil {
		step = attemptOverrideStep{Step: step, overrideAttempt: func(a *processor.Attempt) {
			a.WaitForRateLimit = func(ctx context.Context) error { return a.WaitForStepRateLimit(ctx, stepNumber) }
		}}
	}

	leaseIsTimed := allLimits.CombinedForBatch(s.stage).GetTimeout() != nil && !s.stage.GetCalls().GetTimed()
	isTimed := leaseIsTimed || jobspec.HasPerCallTimeout(s.planned) || s.stage.GetCut().GetSerial()
	if stepLimits.GetTimeout() != nil && !isTimed {
		step = timeLimitedStep{
			Step: step, stepNumber: stepNumber, timeout: stepLimits.GetTimeout().AsDuration(),
			timeoutFailsInvocation: hasOneInvocationPerBatch(s.stage),
		}
	}

	if allLimits.HasMixedConcurrency(s.stage) {
		concurrency := cmp.Or(int(stepLimits.GetConcurrency()), s.defaultConcurrency)
		step = concurrencyLimitedStep{Step: step, semaphore: s.semaphoreWithCapacity(concurrency)}
	}
	return step.Run(ctx, a, in, out)
}

func (s *limitedStep) semaphoreWithCapacity(capacity int) chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if cap(s.semaphore) != capacity {
		s.semaphore = make(chan struct{}, capacity)
	}
	return s.semaphore
}

// hasOneInvocationPerBatch reports whether each batch of a stage is one invocation of its programs. A timeout of the
// batch then counts as a failed invocation.
func hasOneInvocationPerBatch(stage *workpb.StagePlan) bool {
	invocations := stage.GetInvocations()
	return invocations != nil && (invocations.GetOfItems() || stage.GetCalls() == nil)
}

// concurrencyLimitedStep wraps a step, and limits how many batches run that step at once. All batches enter their steps
// in the same order, so they can't deadlock.
type concurrencyLimitedStep struct {
	processor.Step
	semaphore chan struct{}
}

// Run waits for its turn, and runs the step.
func (s concurrencyLimitedStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	select {
	case s.semaphore <- struct{}{}:
		defer func() { <-s.semaphore }()
		return s.Step.Run(ctx, a, in, out)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

var errStepTimeout = errors.New("the step ran too long")

// timeLimitedStep is a step with a time limit for each batch.
type timeLimitedStep struct {
	processor.Step
	stepNumber             uint32
	timeout                time.Duration
	timeoutFailsInvocation bool // a timeout counts as a failed invocation
}

// Run runs the step, and stops it at its time limit.
func (s timeLimitedStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	ctx, stop := activeclock.WithTimeout(ctx, s.timeout, errStepTimeout)
	defer stop()
	err := s.Step.Run(ctx, a, in, out)
	if err == nil || !errors.Is(context.Cause(ctx), errStepTimeout) {
		return err
	}

	timeoutFailure := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME,
		"step %d ran longer than the %v allowed (raise its --timeout)", s.stepNumber, s.timeout)
	// Keep the last messages that the killed program has printed.
	if killed, ok := errors.AsType[*processor.Failure](err); ok {
		timeoutFailure.Detail.Detail = killed.Detail.GetDetail()
		timeoutFailure.Detail.Output = killed.Detail.GetOutput()
	}
	timeoutFailure.Detail.FailedInvocation = s.timeoutFailsInvocation
	return timeoutFailure.MarkTimedOut(s.timeout)
}

// withPerStepTimeoutAndRetries returns a copy of links in which each program and function has its own timeout and
// retries. Without this, all steps would use the attempt's settings, which come from the first step that makes calls.
func (c *perRecordCallBatch) withPerStepTimeoutAndRetries(links []chain.PreparedStep, allLimits jobspec.LimitsByStep) []chain.PreparedStep {
	stage := c.job.GetStage()
	attemptLimits := allLimits.ForFirstCallingStep(stage)
	links = slices.Clone(links)
	for i, step := range stage.GetSteps() {
		stepLimits := allLimits.ForStep(step)
		if step.GetJobStage() == 0 || stepLimits == attemptLimits {
			continue
		}

		retries := c.stepAttempt.Calls.Policy().MaxRetries
		isInvocation := step.GetCommand() != nil
		sharesRetries := jobspec.HaveSameRetryLimit(stepLimits, attemptLimits) && isInvocation == protocol.RunsProgramPerItem(stage)
		if !sharesRetries {
			retries = int(jobspec.CallRetries(stepLimits.Retries, isInvocation))
		}
		links[i].Step = attemptOverrideStep{Step: links[i].Step, overrideAttempt: func(a *processor.Attempt) {
			a.Calls = a.Calls.WithRetriesAndTimeout(retries, stepLimits.GetTimeout().AsDuration())
		}}
	}
	return links
}
