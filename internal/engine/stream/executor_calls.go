package stream

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// maxLanes limits the number of concurrent calls to functions that run in a shared process.
	maxLanes = 1024
	// lanesPerSlot is the number of concurrent calls per slot: a stream may use one more slot for every
	// lanesPerSlot calls. Finite jobs have the same rule.
	lanesPerSlot = 64
)

// lanes returns how many bundles may run at once on one slot. The result is 1, unless every user function in the
// stream runs its calls in a shared process. In that case the result is the function's configured concurrency,
// which is a total that all slots share.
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

func callsUsersCode(step *workpb.Step) bool {
	return step.GetCommand() != nil || step.GetPython() != nil || step.GetFunction() != nil
}

// mayProbe reports whether the stream may repeat failed calls to test whether an outage is over. Such a test,
// called a probe, runs all of the steps. So probes are forbidden if any step has `retries: 0`.
func mayProbe(steps []*workpb.Step, spec *pb.JobSpec) bool {
	runsOnce := func(step *workpb.Step) bool {
		retries := jobspec.AllLimits(spec).OfStep(step).Retries
		return callsUsersCode(step) && retries != nil && *retries == 0
	}
	return slices.ContainsFunc(steps, callsUsersCode) && !slices.ContainsFunc(steps, runsOnce)
}

// withCallRules wraps makeStep, which is a Deps.Make. The wrapper applies the configured retries and timeout to
// each step that runs a user's program or function.
func withCallRules(makeStep func(*workpb.Step) (processor.Step, error), spec *pb.JobSpec) func(*workpb.Step) (processor.Step, error) {
	return func(planned *workpb.Step) (processor.Step, error) {
		made, err := makeStep(planned)
		if err != nil || !callsUsersCode(planned) {
			return made, err
		}
		limits := jobspec.AllLimits(spec).OfStep(planned)
		retries := int(jobspec.CallRetries(limits.Retries, planned.GetCommand().GetEach()))
		c := &callingStep{
			Step:    made,
			planned: planned,
			rules:   processor.CallRules{Retries: retries, Futile: new(atomic.Int64), Endless: true},
		}
		if timeout := limits.GetTimeout().AsDuration(); jobspec.TimesItsCalls(planned) {
			c.rules.Timeout = timeout
		} else {
			c.bundleTimeout = timeout
		}
		return c, nil
	}
}

// callingStep wraps a stream's step that calls a user's program or function.
type callingStep struct {
	processor.Step
	planned *workpb.Step
	rules   processor.CallRules
	// bundleTimeout limits the time for a whole bundle, if the step doesn't time its own calls. Zero means no limit.
	bundleTimeout time.Duration
}

// number returns the step's index in a queue.Steps set.
func (c *callingStep) number() int { return int(c.planned.GetJobStage() % queue.MaxSteps) }

// Run runs the step over one bundle. If ctx carries a *watch, Run reports to it whether the calls succeeded.
func (c *callingStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	own := *a
	rules := c.rules
	w, watched := ctx.Value(watchKey{}).(*watch)
	if !watched {
		w = &watch{}
	}
	var passed atomic.Int64 // the number of records that have passed the step
	if w.holds {
		rules.BeforeSkip = func(at processor.Mark, f *processor.Failure) error { return w.beforeSkip(c, at, f) }
		// the step may always try to skip; Skip enforces the job's limit
		own.MaySkip = true
		own.MaySkipInvocations = true
		own.Read = func(records, bytes int64) { passed.Add(records); a.Read(records, bytes) }
		own.Skip = func(bad *processor.BadRecord) error { passed.Add(-1); return a.Skip(bad) }
	}
	if w.hurries {
		rules.Retries = 0
		rules.Probes = true
	}
	own.Calls = processor.NewCalls(rules)
	own.Divisible = true
	err := c.runTimed(ctx, &own, in, out)
	w.ran(c, err == nil && passed.Load() > 0, own.Calls.Report().Loading)

	// Check whether the run has failed as a whole, rather than at one call. This happens if a program refuses its
	// batch, or if a function's process can't start.
	failure, failed := errors.AsType[*processor.Failure](err)
	isOwn := failed && ctx.Err() == nil && !errors.As(err, new(*callFailure))
	if w.holds && isOwn && mayBeOutage(failure) {
		return &callFailure{Failure: failure, step: c.number(), calls: own.Calls}
	}
	return err
}

var errBundleTimeout = errors.New("the bundle ran too long")

func (c *callingStep) runTimed(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	if c.bundleTimeout > 0 {
		var stop context.CancelFunc
		ctx, stop = awake.WithTimeout(ctx, c.bundleTimeout, errBundleTimeout)
		defer stop()
	}
	err := c.Step.Run(ctx, a, in, out)
	if err != nil && errors.Is(context.Cause(ctx), errBundleTimeout) {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "stage %s ran longer than the %v allowed (raise --timeout)", a.Stage, c.bundleTimeout)
	}
	return err
}

// checkFirstRecords fails if a job's first records are all bad and no call has succeeded since. Without this
// check, a broken function would cause the whole input to be dead-lettered.
func (d *driver) checkFirstRecords(got *answer) error {
	failed := int64(len(got.bad))
	laterPassed := got.failed != nil && d.crew.queue.Proven(got.failed.step)
	d.Passed = d.Passed || got.records > failed || got.late > 0 || laterPassed
	if d.Passed || failed == 0 || d.allMayFail() {
		return nil
	}
	d.Failed += failed
	if d.Failed <= allAlike {
		return nil
	}
	return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "all of the first %d records failed (--max-bad allows that): %s", d.Failed, got.bad[0].Reason)
}

// allMayFail reports whether a job may continue although all of its first records fail. For example, a program that
// runs once for each record may fail every time.
func (d *driver) allMayFail() bool {
	each := slices.ContainsFunc(d.plan.GetRows(), func(s *workpb.Step) bool { return s.GetCommand().GetEach() })
	return each || !spreads(d.plan) || d.job.GetSpec().GetLimits().GetMaxBad() != nil
}
