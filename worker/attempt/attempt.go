// Package attempt runs one lease: it opens the input, runs the stage's steps, stores the output,
// and returns the outcome. The session decides when a lease runs, and whether its outcome counts.
//
// This package is not part of the public API, and makes no compatibility promise.
package attempt

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// These errors are the causes with which an attempt's context is cancelled. The cause can also be a
// *processor.Failure, which then becomes the attempt's outcome.
var (
	// ErrRevoked means that the coordinator took the lease back.
	ErrRevoked = errors.New("the lease was revoked")
	// ErrDrained means that the worker is shutting down, and can't wait any longer for the attempt.
	ErrDrained = errors.New("the worker leaves")
	// ErrTimeout means that the batch ran longer than the job allows.
	ErrTimeout = errors.New("the batch ran too long")
)

// Run runs one attempt, and records its progress in the parameter live. A panic becomes a failure.
func (r *Runner) Run(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, progress *ProgressTracker) *workpb.Outcome {
	startedAt := time.Now()
	generation := r.TempFolder.Generation()
	outcome := &workpb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: pb.OutcomeClass_OUTCOME_CLASS_DONE,
	}
	ctx = linkwait.With(ctx, &progress.linkWaitMeter)
	var damage atomic.Pointer[store.Damage]
	ctx = store.WatchDamage(remote.WithLease(ctx, r.LeaseProof(lease)), &damage)
	var readFailure atomic.Pointer[processor.Failure]
	ctx = source.WatchReads(ctx, &readFailure)
	lease, job, err := r.loadOffloadedFields(ctx, lease, job)
	progress.jobAllowsBadRecords = !jobspec.MaxBadOf(job.GetSpec()).None()
	// A bookmark must not record a file's old content for an invocation over the new one.
	if err == nil && r.AcceptsEditedFiles && !protocol.LeavesChangedItems(job.GetPlan().GetBookmark()) {
		lease, err = r.adaptLeaseToEditedFiles(ctx, lease, job)
	}
	if isQueryStage(job.GetStage()) {
		ctx = remote.WithoutSpool(ctx)
	}
	ctx = r.withShuffleServers(ctx, lease)
	files := r.Uploads.Of(ctx, job)
	defer files.Close()
	if err == nil {
		err = chain.Caught(func() error { return r.runByLeaseKind(ctx, lease, job, files, progress, outcome) })
	}
	if err == nil {
		err = progress.checkBadRecordLimit(lease.GetDeadLetterBudget())
	}
	if failed := readFailure.Load(); failed != nil && (err != nil || !toleratesReadFailure(outcome, job)) {
		err = forbidUncountedRerun(failed, lease, job)
	}
	// Damaged data in the store fails the job at once. No retry can help, and neither the worker nor a record is
	// at fault.
	if d := damage.Load(); d != nil {
		err = processor.Fatal("%v; %s", d, store.DamageAdvice)
	}
	outcome.LinkWait = progress.linkWaitProto()
	err = recordShuffleStatus(ctx, outcome, damage.Load(), err)
	outcome.Elapsed = durationpb.New(time.Since(startedAt))
	if waited := progress.rateWaitNanos.Load(); waited > 0 {
		outcome.RateWait = durationpb.New(time.Duration(waited))
	}
	if err != nil {
		if job.GetStage() != nil {
			err = sink.ExplainByBookmark(ctx, r.Store, job.GetPlan().GetBookmark(), err)
		}
		exchange.Drop(ctx, r.outputStore(ctx), outcome.GetOutput())
		exchange.Drop(ctx, r.Store, outcome.GetDeadLetters())
		outcome.Output = nil
		outcome.DeadLetters = nil
		outcome.Counters = nil
		outcome.Plan = nil
		outcome.SplitPoints = nil
		outcome.IsLast = false
		outcome.EarlyStop = nil
		class, failure := r.classifyError(ctx, r.recoverTempFolder(ctx, err, generation), lease, job)
		files.Name(failure)
		outcome.Class, outcome.Failure = class, protocol.ClipFailure(addInputNameToFailure(failure, err, lease))
		r.freeDiskAfterFailure(ctx, outcome)
		return outcome
	}
	if stop := outcome.GetEarlyStop(); stop.GetFailure() != nil {
		files.Name(stop.Failure)
		stop.Failure = protocol.ClipFailure(stop.Failure)
	}
	outcome.DiskFull = progress.sawFullDisk.Load()
	outcome.Counters = progress.fillCounters(outcome.GetCounters())
	if bad := progress.skippedRecordsSummary(); bad != nil {
		outcome.Class = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS
		outcome.Failure = bad
	}
	return outcome
}

func (r *Runner) runByLeaseKind(
	ctx context.Context,
	lease *workpb.Lease,
	job *workpb.JobContext,
	files *uploads.Files,
	progress *ProgressTracker,
	outcome *workpb.Outcome,
) (err error) {
	if ctx.Err() != nil {
		return context.Cause(ctx) // the attempt was cancelled before it began
	}
	if err := r.TempFolder.CheckRecent(); err != nil {
		return processor.Ineligible("the folder for temporary files was replaced: %v; restart the worker", err)
	}
	if job == nil {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, "the coordinator sent a lease without its job")
	}
	if r.VerifyLease != nil {
		if err := r.VerifyLease(ctx, lease, job); err != nil {
			return err
		}
	}
	switch lease.GetKind() {
	case pb.LeaseKind_LEASE_KIND_PLAN:
		outcome.Plan, err = r.runPlanLease(ctx, lease, job, files)
	case pb.LeaseKind_LEASE_KIND_MERGE:
		err = r.runMergeLease(ctx, lease, job, files, progress, outcome)
	case pb.LeaseKind_LEASE_KIND_PROCESS:
		if err = r.runProcessLease(ctx, lease, job, files, progress, outcome); err == nil && outcome.GetPlan() != nil {
			err = versionAndCheckPlan(outcome.GetPlan())
		}
	case pb.LeaseKind_LEASE_KIND_EXECUTE:
		err = r.runExecutorLease(ctx, lease, job, files, progress)
	case pb.LeaseKind_LEASE_KIND_BISECT:
		err = r.runBisectLease(ctx, lease, job, files, outcome)
	case pb.LeaseKind_LEASE_KIND_DEAD_LETTER:
		err = r.runDeadLetterLease(ctx, lease, job, files, progress, outcome)
	default:
		err = processor.Fatal("this worker does not know leases of kind %s: it is older than its coordinator", lease.GetKind())
	}
	return err
}

// isQueryStage reports whether a stage is neither a stream nor runs the user's code. Repeating one of its batches after
// a rare failure of the store is cheaper than spooling all of their outputs.
func isQueryStage(stage *workpb.StagePlan) bool {
	return stage != nil && !stage.GetCut().GetSerial() && len(jobspec.UsersSteps(stage.GetSteps())) == 0
}

// AbortedOutcome returns the outcome of an attempt whose context has ended, without waiting for the attempt.
func (r *Runner) AbortedOutcome(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext) *workpb.Outcome {
	class, failure := r.classifyError(ctx, nil, lease, job)
	return &workpb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: class,
		// A nonzero Elapsed shows that the attempt has started.
		Failure: protocol.ClipFailure(addInputNameToFailure(failure, nil, lease)), Elapsed: durationpb.New(time.Nanosecond),
	}
}

// LeaseProof returns the authorization for the store calls of a lease.
func (r *Runner) LeaseProof(lease *workpb.Lease) *workpb.LeaseProof {
	return &workpb.LeaseProof{Worker: r.WorkerName, Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange()}
}
