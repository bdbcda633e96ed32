package coordinator

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/retries"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store"
)

// A retry reopens a job that has ended, so that it runs the work that is missing from its result. The request may also
// change the job's limits, variables or code, and such a change is called a revision. A retry has three steps:
//
//  1. prepareRetry validates the request and builds the revision, outside the event loop.
//  2. applyRetryAfterCleanup stores the revision's large fields, and waits until the ended job's cleanup is complete.
//  3. reopenJob applies the JobRetried event on the event loop.
//
// Another client may retry the job between these steps. reopenJob detects this from the job's FactCountAtLastReset,
// which changes whenever the job is reopened or restarted.

// RetryJob continues a job that has ended.
func (s *jobService) RetryJob(ctx context.Context, r *pb.RetryJobRequest) (*pb.RetryJobResponse, error) {
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionModify)
	if err != nil {
		return nil, err
	}
	// Reject changes to stages, because they would not be validated here and could be nested to any depth.
	if len(r.GetChanges().GetStages()) > 0 {
		return nil, rpc.InvalidFieldf("changes.stages", "a retry can't change the stages of a job: leave them out, or start a new job")
	}
	if err := checkRequestID(r.GetRequestId()); err != nil {
		return nil, err
	}
	if err := assignUploadPaths("programs", r.GetPrograms()); err != nil {
		return nil, err
	}

	prepared, err := l.prepareRetry(ctx, id, r)
	if err != nil {
		return nil, err
	}
	if prepared.hasIncompleteUploads && len(r.GetPrograms()) == 0 {
		return nil, rpc.Errorf(api.Conflict, "job %s has ended before all of its files had arrived: repeat the command that was sending them", r.GetId())
	}
	prepared.RequestHash = wire.HashRequest(r)
	return l.applyRetry(ctx, prepared)
}

// applyRetry applies a change to an ended job and reopens it.
func (l *leader) applyRetry(ctx context.Context, retry *preparedRetry) (*pb.RetryJobResponse, error) {
	return applyRetryAfterCleanup(ctx, l, retry, func(job *state.Job) (*pb.RetryJobResponse, error) {
		return l.reopenJob(job, retry)
	})
}

// applyRetryAfterCleanup stores the large fields of a retry's revision, and waits until the ended job's cleanup is
// complete. It then calls apply on the event loop. apply must return either a result or an error.
func applyRetryAfterCleanup[T any](ctx context.Context, l *leader, retry *preparedRetry, apply func(*state.Job) (*T, error)) (*T, error) {
	fits, release := l.c.reserveStoreSpace(proto.Size(retry.Revision) + len(retry.encodedLargeSpecFields))
	defer release()
	if !fits || store.BytesAboveLogReserve(l.c.config.Store) <= 0 {
		return nil, errStoreFull
	}
	if retry.encodedLargeSpecFields != nil && !retry.wasJobUnfinished {
		if err := l.storeLargeSpec(ctx, retry.Job, retry.encodedLargeSpecFields); err != nil {
			return nil, err
		}
	}

	for {
		var pendingCleanup <-chan struct{}
		result, err := runOnEventLoopWithJob(ctx, l, retry.Job, func(job *state.Job) (*T, error) {
			pendingCleanup = l.jobCleanupDone(retry.Job)
			if pendingCleanup != nil {
				return nil, nil
			}
			return apply(job)
		})
		if err != nil || result != nil {
			return result, err
		}

		select {
		case <-pendingCleanup:
		case <-l.leaderTermCtx.Done():
			return nil, toClientError(context.Cause(l.leaderTermCtx))
		case <-ctx.Done():
			return nil, toClientError(context.Cause(ctx))
		}
	}
}

// jobCleanupDone returns a channel that closes when the cleanup of an ended job is complete, or nil if it is already
// complete. A retry must wait for the cleanup, which would otherwise delete the retry's outputs.
func (l *leader) jobCleanupDone(id model.JobID) <-chan struct{} {
	// The job's cleanup has not started yet, but it starts before the caller gets this result. Return a closed
	// channel, so that the caller checks again at once.
	if l.dispatcher.IsJobEndAwaitingLog(id) {
		closed := make(chan struct{})
		close(closed)
		return closed
	}
	return l.housekeeper.deletionsDone(id)
}

// reopenJob asks the ledger to reopen a job for a retry. If the retry is already running, a repeated request changes
// nothing.
func (l *leader) reopenJob(job *state.Job, retry *preparedRetry) (*pb.RetryJobResponse, error) {
	if wasStartedByRequest(job, retry.RequestID) {
		if original := job.Settings.RequestHash; original != 0 && original != retry.RequestHash {
			return nil, rpc.InvalidFieldFromNote("request_id", note.RequestIDReused.New("job", l.idCodec.format(job.ID)))
		}
		return l.buildRetryResponse(job, retry)
	}

	// A revision was validated against the job as it was then, so it no longer applies if the job has run since.
	hasRunSince := retry.wasJobUnfinished || job.FactCountAtLastReset != retry.jobVersion
	if hasRunSince && retry.Revision != nil && job.Phase.HasEnded() {
		return nil, rpc.Errorf(api.Conflict, "job %s has just ended: look at it with millrace get %[1]s, and retry again", l.idCodec.format(job.ID))
	}
	if err := l.checkRetriable(job); err != nil {
		return nil, err
	}
	if err := checkResultReplaceable(job); err != nil {
		return nil, err
	}

	result := l.applyEvent(retry.JobRetried)
	switch result.Code {
	case ledger.ResponseOK:
		l.getOrCreateJobEntry(job.ID).jobCache = jobCache{}
	case ledger.ResponseJobRunning:
		// A running job is acceptable in two cases: the request repeats the retry that is running, or the job of a
		// local run is finishing a commit that an earlier process began.
		repeatsRunningRetry := job.LastRetriedAt != 0 && retry.Revision == nil
		if !repeatsRunningRetry && !l.c.config.InProcessWorker {
			return nil, rpc.Errorf(api.Conflict, "job %s has not ended: millrace get --watch %[1]s waits for it", l.idCodec.format(job.ID))
		}
	default:
		return nil, l.refusalToError(result)
	}
	return l.buildRetryResponse(job, retry)
}

// buildRetryResponse returns the response to the request that has reopened a job.
func (l *leader) buildRetryResponse(job *state.Job, retry *preparedRetry) (*pb.RetryJobResponse, error) {
	view, err := l.buildJobView(job.ID)
	response := &pb.RetryJobResponse{Job: view, ChangedCode: retry.changedCodeFiles}
	if job.ProgressBeforeRetry != nil {
		spec := wire.DecodeSpec(job.EncodedSpec)
		response.Folder = jobspec.OutputDisplayName(spec.GetSink())
		replacesOutput := job.RetryRunsMultipleStages() && !job.IsIncremental() && !retrySkipsCommittedFiles(job, spec)
		response.Whole = response.GetFolder() != "" && replacesOutput
		for _, stage := range job.ProgressBeforeRetry.Stages {
			response.Records += stage.CumulativeTotals().DeadLetterCounters.GetRecordsSkipped()
		}
	}
	return response, err
}

// checkRetriable returns an error if a job has ended, and can't be retried.
func (l *leader) checkRetriable(job *state.Job) error {
	_, err := retries.Decide(retries.ByUserRetry, nil, l.buildRetryInfo(job))
	return err
}

// buildRetryInfo describes a job for retries.Decide, which decides whether the job may be continued.
func (l *leader) buildRetryInfo(durableJob *state.Job) retries.EarlierJob {
	job := retries.EarlierJob{Identity: durableJob.Settings.Identity, HasCommitted: durableJob.Phase == state.PhaseDone}
	job.Status, _ = l.buildJobView(durableJob.ID) // the ledger knows the job, so this can't fail
	lacksRecords := durableJob.CanBeRetried() || (durableJob.IsResultConsumedOnRead() && durableJob.HasBadRecords())
	job.IsComplete = job.HasCommitted && !lacksRecords
	job.Key = job.Status.GetKey()

	if durableJob.SupersededBy != 0 {
		job.SupersededBy = l.idCodec.format(durableJob.SupersededBy)
	}

	if durableJob.IsResultConsumedOnRead() {
		job.NotRetriableReason = "it has kept no results (--keep 0)"
	} else if !durableJob.CanBeRetried() && !durableJob.IsIncremental() {
		job.NotRetriableReason = "it ended during its upload or its commit, or was only to be planned"
	}
	return job
}

// wasStartedByRequest reports whether a request is a copy of the one that last started a job. A client resends a
// request whose response was lost, and the job may have failed in between, so the copy must not run the job again.
func wasStartedByRequest(job *state.Job, requestID string) bool {
	return requestID != "" && job.Settings.RequestId == requestID
}
