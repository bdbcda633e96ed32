package attempt

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/temp"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// This file turns an attempt's error into an outcome class and a failure. The class decides what the coordinator does
// next: it may retry the batch, move it to another worker without counting the attempt, or fail the job. The failure
// is what the user sees.

// classifyError returns the class and the failure for an attempt's error. If the attempt was cancelled, the cause of
// the cancellation takes precedence, and err may be nil.
func (r *Runner) classifyError(ctx context.Context, err error, lease *workpb.Lease, job *workpb.JobContext) (pb.OutcomeClass, *pb.Failure) {
	failure, isClassified := errors.AsType[*processor.Failure](err)
	if !isClassified {
		failure = source.AsRequestFailure(err)
		isClassified = failure != nil
	}

	cause := context.Cause(ctx)
	cancelFailure, cancelledWithFailure := errors.AsType[*processor.Failure](cause)
	switch {
	case cancelledWithFailure:
		return cancelFailure.Class, cancelFailure.Detail
	case errors.Is(cause, ErrTimeout):
		timeout := buildTimeoutFailure(failure, lease, job)
		return timeout.Class, timeout.Detail
	case errors.Is(cause, ErrDrained):
		return pb.OutcomeClass_OUTCOME_CLASS_RETURNED, nil
	case cause != nil:
		return pb.OutcomeClass_OUTCOME_CLASS_CANCELLED, nil
	}

	switch {
	case isClassified && failure.Class == pb.OutcomeClass_OUTCOME_CLASS_CANCELLED:
		// A step reports CANCELLED although the attempt was not cancelled. Change the class, or the batch would be
		// leased again forever.
		return pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, failure.Detail
	case isClassified:
		return failure.Class, failure.Detail
	case temp.IsDiskFullError(err):
		full := processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL, r.diskFullNote(err, job))
		return full.Class, full.Detail
	}

	// Nothing is known about the error, so another attempt may succeed.
	message := err.Error()
	if name := job.GetStage().GetName(); name != "" {
		message = "stage " + name + ": " + message
	}
	return pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, &pb.Failure{Message: message, ExitStatus: -1}
}

// buildTimeoutFailure describes an attempt that has exceeded its lease's timeout. killed is the failure that the
// interrupted step has returned, and may be nil.
func buildTimeoutFailure(killed *processor.Failure, lease *workpb.Lease, job *workpb.JobContext) *processor.Failure {
	timeout := lease.GetTimeout().AsDuration()
	jobTimeout := jobspec.NewLimitsByStep(job.GetSpec()).CombinedForBatch(job.GetStage()).GetTimeout().AsDuration()

	subject := "the batch"
	if lease.GetKind() == pb.LeaseKind_LEASE_KIND_PLAN {
		subject = "planning"
	}
	limitSource := "that the job allows"
	if timeout != jobTimeout {
		limitSource = "allowed (raise --timeout, up to the coordinator's --max-batch-time)"
	}
	failure := processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_KILLED_TIME,
		"%s ran longer than the %s %s", subject, timeout.Round(time.Millisecond), limitSource)

	// Keep the last messages that the killed program has printed.
	if killed != nil {
		failure.Detail.Detail = killed.Detail.GetDetail()
		failure.Detail.Output = killed.Detail.GetOutput()
	}
	failure.Detail.FailedInvocation = hasOneInvocationPerBatch(job.GetStage())
	if failure.Detail.FailedInvocation {
		failure.MarkTimedOut(timeout)
	}
	return failure
}

// diagnoseFullDisk implements processor.Attempt.DiagnoseFullDisk. It returns advice to append to the message of a failed
// program, or "" if nothing suggests a full disk. The failure keeps its class because the program has run, and the
// coordinator decides whether another host tries it.
func (r *Runner) diagnoseFullDisk(progress *ProgressTracker, stderr string) string {
	state := "is full"
	switch {
	case r.TempFolder.IsDiskFull():
		progress.sawFullDisk.Store(true)
	case temp.MentionsDiskFull(stderr): // the program may have deleted its files, or filled another disk
		state = "may have been full"
	default:
		return ""
	}

	remedy := "set TMPDIR, or a worker's --temp-dir, to a folder with more room"
	if r.DataRoots.Origin() != nil {
		remedy = "make room on that host, or set its TMPDIR, or temp-dir in ~/.config/millrace/config.yaml there"
	}
	return fmt.Sprintf("; the temporary folder %s %s: %s", r.TempFolder.BaseDir(), state, remedy)
}

// diskFullNote returns a note that says which disk is full, for an error that a full disk has caused. It has to search
// the error's text for the path, because DuckDB's errors have the path nowhere else.
func (r *Runner) diskFullNote(err error, job *workpb.JobContext) *pb.Note {
	if full, ok := errors.AsType[store.FullError](err); ok {
		return note.StoreFull.New("reason", full.Reason)
	}

	kind := note.WorkerDiskFull
	// A host of `run --ssh` needs different advice, because the flags and variables of `run` don't apply to it.
	if r.DataRoots.Origin() != nil {
		kind = note.HostDiskFull
	}
	if job.GetSpec().GetSink().GetFiles() != nil && !strings.Contains(err.Error(), r.TempFolder.Path()) {
		kind = note.OutputFull
	}

	if at, ok := errors.AsType[*fs.PathError](err); ok {
		err = fmt.Errorf("writing in %s: %w", filepath.Dir(at.Path), at.Err)
	}
	return kind.New("reason", err.Error())
}

// recoverTempFolder checks whether a problem with the temporary folder has caused an attempt's error. If so, it returns
// a failure of the class RETURNED, which gives the batch back to the coordinator. Otherwise it returns the error.
func (r *Runner) recoverTempFolder(ctx context.Context, err error, generation int) error {
	reason, recoverErr := r.TempFolder.RecoverFromError(ctx, err, generation)
	if reason != "" {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_RETURNED, "%s", reason)
	}
	return errors.Join(err, recoverErr)
}

// preventRerunIfNoRetries changes a failure's class from INELIGIBLE to UNAVAILABLE if the batch allows no retries. The
// failure then uses up the batch's only attempt. With INELIGIBLE, the ledger would assume that the batch's program has
// not started, and would run the batch again on another worker.
func preventRerunIfNoRetries(failed *processor.Failure, lease *workpb.Lease, job *workpb.JobContext) *processor.Failure {
	retries := jobspec.NewLimitsByStep(job.GetSpec()).CombinedForBatch(job.GetStage()).Retries
	noRetries := retries != nil && *retries == 0
	runsAtMostOnce := noRetries && lease.GetKind() == pb.LeaseKind_LEASE_KIND_PROCESS
	if runsAtMostOnce && failed.Class == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE {
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", failed)
	}
	return failed
}

// succeedsDespiteReadFailure reports whether an attempt still counts as a success after the read of an object has
// failed. There are two such cases. A batch of calls may have stopped before it needed that object. A stream keeps
// using the previous version of its table.
func succeedsDespiteReadFailure(outcome *workpb.Outcome, job *workpb.JobContext) bool {
	stop := outcome.GetEarlyStop()
	stoppedWithoutFailure := stop != nil && stop.GetFailure() == nil
	isStream := job.GetStage().GetCut().GetSerial()
	return stoppedWithoutFailure || isStream
}
