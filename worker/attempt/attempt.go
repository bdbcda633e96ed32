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
	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// An attempt is one try at a lease. Run takes every attempt through the same steps:
//
//  1. prepareLease loads the parts of the lease that were too large to send.
//  2. runLease checks the lease, and calls the function for its kind, such as runProcessLease for an ordinary batch.
//  3. Run looks for failed reads and damaged data. Either may have reached a step as a different error, or as none at
//     all, so they are recorded through the context and override the error that the step returned.
//  4. completeFailedOutcome or completeSuccessfulOutcome finishes the outcome. Its class tells the coordinator's
//     ledger whether to accept the batch, retry it or fail the job.

// These errors are the causes with which an attempt's context is cancelled. The cause can also be a
// *processor.Failure, which then becomes the attempt's outcome.
var (
	// ErrRevoked means that the coordinator took the lease back.
	ErrRevoked = errors.New("the lease was revoked")
	// ErrDrained means that the worker is shutting down, and can't wait any longer for the attempt.
	ErrDrained = errors.New("the worker is shutting down")
	// ErrTimeout means that the batch ran longer than the job allows.
	ErrTimeout = errors.New("the batch ran too long")
)

// Run runs one attempt and returns its outcome. It updates progress while the attempt runs. A panic becomes a failure.
func (r *Runner) Run(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, progress *ProgressTracker) *workpb.Outcome {
	startedAt := time.Now()
	tempGeneration := r.TempFolder.CreationCount()
	outcome := &workpb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: pb.OutcomeClass_OUTCOME_CLASS_DONE,
	}

	// The engine reports network waits, damaged data and failed reads through the context.
	var damage atomic.Pointer[store.DamageError]
	var readFailure atomic.Pointer[processor.Failure]
	ctx = netwait.WithMeter(ctx, &progress.networkWaitMeter)
	ctx = remote.WithLease(ctx, r.LeaseProof(lease))
	ctx = store.WithDamageRecorder(ctx, &damage)
	ctx = source.WithReadFailureCapture(ctx, &readFailure)

	// Even a lease that can't be prepared needs the context and the uploads, in order to report its failure.
	lease, job, err := r.prepareLease(ctx, lease, job)
	progress.jobAllowsBadRecords = !jobspec.JobBadRecordLimit(job.GetSpec()).AllowsNone()
	if isQueryStage(job.GetStage()) {
		ctx = remote.WithoutSpool(ctx)
	}
	ctx = r.withShuffleServers(ctx, lease)
	files := r.Uploads.OpenJobFiles(ctx, job)
	defer files.Close()

	if err == nil {
		err = chain.CatchPanic(func() error { return r.runLease(ctx, lease, job, files, progress, outcome) })
	}

	// Each of these causes overrides the ones before it.
	if failed := readFailure.Load(); failed != nil && (err != nil || !succeedsDespiteReadFailure(outcome, job)) {
		err = preventRerunIfNoRetries(failed, lease, job)
	}
	if damaged := damage.Load(); damaged != nil {
		// No retry can repair data in the store, and neither the worker nor a record is at fault.
		err = processor.Fatal("%v; %s", damaged, store.DamageAdvice)
	}
	outcome.NetworkWait = progress.networkWaitProto() // addShuffleStatusToOutcome adds to it
	err = addShuffleStatusToOutcome(ctx, outcome, damage.Load(), err)

	outcome.Elapsed = durationpb.New(time.Since(startedAt))
	if waited := progress.rateLimitWaitNanos.Load(); waited > 0 {
		outcome.RateWait = durationpb.New(time.Duration(waited))
	}

	if err != nil {
		r.completeFailedOutcome(ctx, lease, job, files, outcome, err, tempGeneration)
		return outcome
	}
	completeSuccessfulOutcome(files, progress, outcome)
	return outcome
}

// prepareLease returns the lease and its job in the form in which they run. If it fails, the results are still good
// enough to describe the failure.
func (r *Runner) prepareLease(
	ctx context.Context, lease *workpb.Lease, job *workpb.JobContext,
) (*workpb.Lease, *workpb.JobContext, error) {
	lease, job, err := r.loadOversizedFieldsFromStore(ctx, lease, job)
	if err != nil {
		return lease, job, err
	}

	// A bookmark must not record a file's old content for an invocation that has read the new content.
	if r.AcceptsEditedFiles && !protocol.DefersChangedItems(job.GetPlan().GetBookmark()) {
		lease, err = r.adaptLeaseToEditedFiles(ctx, lease, job)
	}
	return lease, job, err
}

// runLease checks that the lease may run, does the work that its kind calls for, and adds the results to the outcome.
func (r *Runner) runLease(
	ctx context.Context,
	lease *workpb.Lease,
	job *workpb.JobContext,
	files *uploads.JobFiles,
	progress *ProgressTracker,
	outcome *workpb.Outcome,
) error {
	if ctx.Err() != nil {
		return context.Cause(ctx) // the attempt was cancelled before it began
	}
	if err := r.TempFolder.CheckOwnerCached(); err != nil {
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

	var err error
	switch lease.GetKind() {
	case pb.LeaseKind_LEASE_KIND_PLAN:
		outcome.Plan, err = r.runPlanLease(ctx, lease, job, files, progress)
	case pb.LeaseKind_LEASE_KIND_MERGE:
		err = r.runMergeLease(ctx, lease, job, files, progress, outcome)
	case pb.LeaseKind_LEASE_KIND_PROCESS:
		if err := r.runProcessLease(ctx, lease, job, files, progress, outcome); err != nil {
			return err
		}
		if newPlan := outcome.GetPlan(); newPlan != nil { // a step has planned the job again
			err = stampVersionAndCheckPlan(newPlan)
		}
	case pb.LeaseKind_LEASE_KIND_EXECUTE:
		err = r.runStreamExecutorLease(ctx, lease, job, files, progress)
	case pb.LeaseKind_LEASE_KIND_BISECT:
		err = r.runBisectLease(ctx, lease, job, files, outcome)
	case pb.LeaseKind_LEASE_KIND_DEAD_LETTER:
		err = r.runDeadLetterLease(ctx, lease, job, files, progress, outcome)
	default:
		err = processor.Fatal("this worker does not know leases of kind %s: it is older than its coordinator", lease.GetKind())
	}
	if err != nil {
		return err
	}

	if err := progress.checkNoLossAdmitted(); err != nil {
		return err
	}
	return progress.checkBadRecordLimit(lease.GetDeadLetterBudget())
}

// completeSuccessfulOutcome adds the counters and the skipped records to the outcome.
func completeSuccessfulOutcome(files *uploads.JobFiles, progress *ProgressTracker, outcome *workpb.Outcome) {
	// A batch that has stopped at a failed call still succeeds for the records before that call.
	if stop := outcome.GetEarlyStop(); stop.GetFailure() != nil {
		files.RestoreClientPaths(stop.Failure)
		stop.Failure = protocol.TruncateFailure(stop.Failure)
	}

	outcome.DiskFull = progress.sawFullDisk.Load()
	outcome.Counters = progress.fillCounters(outcome.GetCounters())
	if skipped := progress.skippedRecordsSummary(); skipped != nil {
		outcome.Class = pb.OutcomeClass_OUTCOME_CLASS_DONE_WITH_SKIPS
		outcome.Failure = skipped
		outcome.LateDeadLetters = progress.lateDeadLetterCount()
	}
}

// completeFailedOutcome discards whatever the attempt has produced, and describes err in the outcome instead.
// tempGeneration is the generation that the temporary folder had when the attempt started.
func (r *Runner) completeFailedOutcome(
	ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.JobFiles, outcome *workpb.Outcome,
	err error, tempGeneration int,
) {
	if job.GetStage() != nil {
		err = sink.ToTakeoverFailure(ctx, r.Store, job.GetPlan().GetBookmark(), err)
	}

	exchange.DeleteOutput(ctx, r.outputStore(ctx), outcome.GetOutput())
	exchange.DeleteOutput(ctx, r.Store, outcome.GetDeadLetters())
	outcome.Output = nil
	outcome.DeadLetters = nil
	outcome.Counters = nil
	outcome.Plan = nil
	outcome.SplitPoints = nil
	outcome.IsLast = false
	outcome.EarlyStop = nil

	if missing := processor.AsMissingDriver(err); missing != nil {
		err = missing
	}
	cause := r.recoverTempFolder(ctx, err, tempGeneration)
	class, failure := r.classifyError(ctx, cause, lease, job)
	files.RestoreClientPaths(failure)
	outcome.Class = class
	if failed, ok := errors.AsType[*processor.Failure](cause); ok && class == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE {
		outcome.MissingProcessor = failed.MissingProcessor
	}
	outcome.Failure = protocol.TruncateFailure(addInputNameToFailure(failure, err, lease))

	r.freeDiskAfterFailure(ctx, outcome)
}

// isQueryStage reports whether a stage is neither a stream nor runs the user's code. Repeating one of its batches after
// a rare failure of the store is cheaper than spooling all of their outputs.
func isQueryStage(stage *workpb.StagePlan) bool {
	return stage != nil && !stage.GetCut().GetSerial() && len(jobspec.UserCodeSteps(stage.GetSteps())) == 0
}

// AbortedOutcome returns the outcome of an attempt whose context has ended, without waiting for the attempt.
func (r *Runner) AbortedOutcome(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext) *workpb.Outcome {
	class, failure := r.classifyError(ctx, nil, lease, job)
	return &workpb.Outcome{
		Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange(), Class: class,
		Failure: protocol.TruncateFailure(addInputNameToFailure(failure, nil, lease)),
		Elapsed: durationpb.New(time.Nanosecond), // a nonzero time shows that the attempt has started
	}
}

// LeaseProof returns the authorization for the store calls of a lease.
func (r *Runner) LeaseProof(lease *workpb.Lease) *workpb.LeaseProof {
	return &workpb.LeaseProof{Worker: r.WorkerName, Fence: lease.GetFence(), Kind: lease.GetKind(), Range: lease.GetRange()}
}
