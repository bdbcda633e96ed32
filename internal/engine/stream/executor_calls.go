package stream

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file applies a job's limits on concurrency, retries and timeouts to the steps that call a user's program or
// function. It wraps each such step in a userCodeStep, which also reports the outcome of the calls, so that the driver
// can tell a bad record from an outage (fail_outage.go).

const (
	// maxSharedProcessCalls limits the number of concurrent calls to functions that run in a shared process.
	maxSharedProcessCalls = 1024
	// sharedCallsPerSlot is the number of concurrent calls per slot: a stream may use one more slot for every
	// sharedCallsPerSlot calls. Finite jobs have the same rule.
	sharedCallsPerSlot = 64
)

// maxConcurrentBundles returns how many bundles may run at once on one slot. The result is 1, unless every user
// function in the stream runs its calls in a shared process. In that case the result is the function's configured
// concurrency, which is a total that all slots share.
func maxConcurrentBundles(plan *workpb.StreamStep, job *workpb.JobContext) int {
	if !isDistributed(plan) {
		return 1
	}
	n := 1
	for _, step := range plan.GetRows() {
		if jobspec.CallsShareProcess(step.GetPython()) {
			configured := int(jobspec.NewLimitsByStep(job.GetSpec()).ForStep(step).GetConcurrency())
			n = min(cmp.Or(configured, jobspec.DefaultAsyncConcurrency), maxSharedProcessCalls)
		} else if callsUserCode(step) {
			return 1
		}
	}
	return n
}

func callsUserCode(step *workpb.Step) bool {
	return step.GetCommand() != nil || step.GetPython() != nil || step.GetFunction() != nil
}

// mayRetryDuringOutage reports whether the stream may repeat failed calls to test whether an outage is over. Such a
// test, called a probe, runs all of the steps. So probes are forbidden if any step has `retries: 0`.
func mayRetryDuringOutage(steps []*workpb.Step, spec *pb.JobSpec) bool {
	runsOnce := func(step *workpb.Step) bool {
		retries := jobspec.NewLimitsByStep(spec).ForStep(step).Retries
		return callsUserCode(step) && retries != nil && *retries == 0
	}
	return slices.ContainsFunc(steps, callsUserCode) && !slices.ContainsFunc(steps, runsOnce)
}

// withRetriesAndTimeouts wraps makeStep, which is a Deps.MakeStep. The wrapper applies the configured retries and
// timeout to each step that runs a user's program or function.
func withRetriesAndTimeouts(
	makeStep func(*workpb.Step) (processor.Step, error), spec *pb.JobSpec,
) func(*workpb.Step) (processor.Step, error) {
	return func(planned *workpb.Step) (processor.Step, error) {
		created, err := makeStep(planned)
		if err != nil || !callsUserCode(planned) {
			return created, err
		}

		limits := jobspec.NewLimitsByStep(spec).ForStep(planned)
		retries := int(jobspec.CallRetries(limits.Retries, planned.GetCommand().GetEach()))
		step := &userCodeStep{
			Step:       created,
			plan:       planned,
			callPolicy: processor.CallPolicy{MaxRetries: retries, InstantFailures: new(processor.InstantFailures), IsStreamBundle: true},
		}
		if timeout := limits.GetTimeout().AsDuration(); jobspec.HasPerCallTimeout(planned) {
			step.callPolicy.CallTimeout = timeout
		} else {
			step.bundleTimeout = timeout
		}
		return step, nil
	}
}

// userCodeStep wraps a stream's step that calls a user's program or function.
type userCodeStep struct {
	processor.Step
	plan       *workpb.Step
	callPolicy processor.CallPolicy
	// bundleTimeout limits the time for a whole bundle, if the step doesn't time its own calls. Zero means no limit.
	bundleTimeout time.Duration
}

// stepIndex returns the step's index in a queue.StepSet.
func (s *userCodeStep) stepIndex() int { return int(s.plan.GetJobStage() % queue.MaxSteps) }

// Run runs the step over one bundle. If ctx carries a callTracker, Run reports to it whether the calls succeeded.
func (s *userCodeStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	own := *a
	policy := s.callPolicy
	tracker, isTracked := ctx.Value(callTrackerKey{}).(*callTracker)
	if !isTracked {
		tracker = &callTracker{}
	}

	var passed atomic.Int64 // the number of records that have passed the step
	if tracker.holdsFailedRecords {
		policy.BeforeSkip = func(at processor.RecordPosition, f *processor.Failure) error {
			return tracker.handleFailedRecord(s, at, f)
		}
		// The step may always try to skip a record, because SkipBadRecord enforces the job's limit.
		own.MaySkipBadRecords = true
		own.MaySkipFailedInvocations = true
		own.ReportRead = func(records, bytes int64) {
			passed.Add(records)
			a.ReportRead(records, bytes)
		}
		own.SkipBadRecord = func(bad *processor.BadRecord) error {
			passed.Add(-1)
			return a.SkipBadRecord(bad)
		}
	}
	if tracker.skipsRetries {
		policy.MaxRetries = 0
		policy.ExpectsFailures = true
	}
	own.Calls = processor.NewCallTracker(policy)
	own.IsSplittable = true

	err := s.runWithTimeout(ctx, &own, in, out)
	tracker.recordStepRun(s, err == nil && passed.Load() > 0, own.Calls.Report().StartupTime)

	// Check whether the run has failed as a whole, rather than at one call. This happens if a program refuses its
	// batch, or if a function's process can't start.
	failure, failed := errors.AsType[*processor.Failure](err)
	failedAsWhole := failed && ctx.Err() == nil && !errors.As(err, new(*callFailure))
	if tracker.holdsFailedRecords && failedAsWhole && mayBeOutage(failure) {
		return &callFailure{Failure: failure, stepIndex: s.stepIndex(), calls: own.Calls}
	}
	return err
}

var errBundleTimeout = errors.New("the bundle ran too long")

func (s *userCodeStep) runWithTimeout(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if s.bundleTimeout > 0 {
		var stop context.CancelFunc
		ctx, stop = activeclock.WithTimeout(ctx, s.bundleTimeout, errBundleTimeout)
		defer stop()
	}
	err := s.Step.Run(ctx, a, in, out)
	if err != nil && errors.Is(context.Cause(ctx), errBundleTimeout) {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "stage %s ran longer than the %v allowed (raise --timeout)", a.Stage, s.bundleTimeout)
	}
	return err
}

// checkInitialFailures counts a bundle's bad records for as long as no record of the job has succeeded, and fails once
// there are too many. Without this check, a broken function would cause the whole input to be dead-lettered.
func (d *driver) checkInitialFailures(result *bundleResult) error {
	failed := int64(len(result.badRecords))
	laterPassed := result.failedRecord != nil && d.pool.queue.HasStepSucceeded(result.failedRecord.stepIndex)
	hasGoodRecord := result.recordCount > failed || result.lateCount > 0 // a late record has passed the steps too
	d.AnyRecordPassed = d.AnyRecordPassed || hasGoodRecord || laterPassed
	if d.AnyRecordPassed || failed == 0 || d.mayAllRecordsFail() {
		return nil
	}
	d.InitialBadRecords += failed
	if d.InitialBadRecords <= maxInitialBadRecords {
		return nil
	}
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "all of the first %d records failed (set --max-bad to continue anyway): %s",
		d.InitialBadRecords, result.badRecords[0].Reason)
}

// mayAllRecordsFail reports whether a job may continue although all of its first records fail. For example, a program
// that runs once for each record may fail every time.
func (d *driver) mayAllRecordsFail() bool {
	each := slices.ContainsFunc(d.plan.GetRows(), func(s *workpb.Step) bool { return s.GetCommand().GetEach() })
	return each || !isDistributed(d.plan) || d.job.GetSpec().GetLimits().GetMaxBad() != nil
}
