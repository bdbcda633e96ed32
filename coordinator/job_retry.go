package coordinator

import (
	"cmp"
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

// RetryJob continues a job that has ended.
func (s *jobService) RetryJob(ctx context.Context, r *pb.RetryJobRequest) (*pb.RetryJobResponse, error) {
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionModify)
	if err != nil {
		return nil, err
	}
	// Reject changes to stages, because they would not be validated here and could be nested to any depth.
	if len(r.GetChanges().GetStages()) > 0 {
		return nil, rpc.Errorf(api.Invalid, "a retry can't change the stages of a job: leave them out, or start a new job")
	}
	if err := checkRequestID(r.GetRequestId()); err != nil {
		return nil, err
	}
	prepared, err := l.prepareRetry(ctx, id, r)
	if err != nil {
		return nil, err
	}
	if prepared.lacksUploads && len(r.GetPrograms()) == 0 {
		return nil, rpc.Errorf(api.Conflict, "job %s has ended before all of its files had arrived: repeat the command that was sending them", r.GetId())
	}
	prepared.RequestHash = wire.HashRequest(r)
	return l.applyRetry(ctx, prepared)
}

// applyRetry applies a change to an ended job and reopens it.
func (l *leader) applyRetry(ctx context.Context, retry *preparedRetry) (*pb.RetryJobResponse, error) {
	return callWhenRetryReady(ctx, l, retry, func(sj *state.Job) (*pb.RetryJobResponse, error) { return l.reopenJob(sj, retry) })
}

// callWhenRetryReady prepares a retry: it stores the large fields of the change, and waits until the ended job's cleanup is
// complete. It then runs the given function in the owner goroutine.
func callWhenRetryReady[T any](ctx context.Context, l *leader, retry *preparedRetry, do func(*state.Job) (*T, error)) (*T, error) {
	fits, release := l.c.reserveStoreSpace(proto.Size(retry.Revision) + len(retry.encodedLargeFields))
	defer release()
	var err error
	if !fits || store.Spare(l.c.config.Store) <= 0 {
		err = errStoreFull
	} else if retry.encodedLargeFields != nil && !retry.wasJobLive {
		err = l.storeLargeSpec(ctx, retry.Job, retry.encodedLargeFields)
	}
	for err == nil {
		var response *T
		var cleanedUp <-chan struct{}
		response, err = callLoopWithJob(ctx, l, retry.Job, func(sj *state.Job) (*T, error) {
			cleanedUp = l.jobCleanupDone(retry.Job)
			if cleanedUp != nil {
				return nil, nil
			}
			return do(sj)
		})
		if err != nil || response != nil {
			return response, err
		}
		select {
		case <-cleanedUp:
		case <-l.termCtx.Done():
			err = toClientError(context.Cause(l.termCtx))
		case <-ctx.Done():
			err = toClientError(context.Cause(ctx))
		}
	}
	return nil, err
}

// jobCleanupDone returns a channel that closes when the cleanup of an ended job is complete, or nil if it is already
// complete. A retry must wait for the cleanup, which would otherwise delete the retry's outputs.
func (l *leader) jobCleanupDone(id model.JobID) <-chan struct{} {
	// The job's cleanup has not started yet, but it starts before the caller gets this result. Return a closed
	// channel, so that the caller asks again at once.
	if l.dispatcher.IsJobEndPending(id) {
		now := make(chan struct{})
		close(now)
		return now
	}
	return l.housekeeper.deletionsDone(id)
}

// reopenJob asks the ledger to reopen a job for a retry. If the retry is already running, a repeated request changes
// nothing.
func (l *leader) reopenJob(sj *state.Job, retry *preparedRetry) (*pb.RetryJobResponse, error) {
	if wasStartedByRequest(sj, retry.RequestID) {
		if original := sj.Settings.RequestHash; original != 0 && original != retry.RequestHash {
			return nil, rpc.Refusal(api.Invalid, note.RequestIDReused.New("job", l.jobIDs.format(sj.ID)))
		}
		return l.buildRetryResponse(sj, retry)
	}
	if hasRunSince := retry.wasJobLive || sj.RequiredFacts != retry.requiredFacts; hasRunSince && retry.Revision != nil && sj.Phase.HasEnded() {
		return nil, rpc.Errorf(api.Conflict, "job %s has just ended: look at it with millrace get %[1]s, and retry again", l.jobIDs.format(sj.ID))
	}
	if err := cmp.Or(l.checkRetriable(sj), checkResultReplaceable(sj)); err != nil {
		return nil, err
	}
	switch a := l.applyEvent(retry.JobRetried); {
	case a.Code == ledger.ResponseOK:
		l.getOrCreateJobEntry(sj.ID).jobCache = jobCache{}
	// This is not an error: the job is already running to finish a commit that an earlier process began.
	case a.Code == ledger.ResponseJobRunning && l.c.config.InProcessWorker:
	case a.Code == ledger.ResponseJobRunning && (sj.ReopenedAt == 0 || retry.Revision != nil):
		return nil, rpc.Errorf(api.Conflict, "job %s has not ended: millrace get --watch %[1]s waits for it", l.jobIDs.format(sj.ID))
	case a.Code != ledger.ResponseJobRunning:
		return nil, l.refusalToError(a)
	}
	return l.buildRetryResponse(sj, retry)
}

// buildRetryResponse returns the answer to the request that has reopened a job.
func (l *leader) buildRetryResponse(sj *state.Job, retry *preparedRetry) (*pb.RetryJobResponse, error) {
	view, err := l.buildJobView(sj.ID)
	response := &pb.RetryJobResponse{Job: view, ChangedCode: retry.changedCodeFiles}
	if sj.ProgressBeforeRetry != nil {
		spec := wire.DecodeSpec(sj.EncodedSpec)
		response.Folder = jobspec.Destination(spec.GetSink())
		replaces := sj.RetryCombinesBatches() && !sj.IsIncremental() && !retrySkipsCommittedFiles(sj, spec)
		response.Whole = response.GetFolder() != "" && replaces
		for _, g := range sj.ProgressBeforeRetry.Stages {
			response.Records += g.AllRoundTotals().DeadLetterCounters.GetRecordsSkipped()
		}
	}
	return response, err
}

// checkRetriable returns an error if a job has ended, and can't be retried.
func (l *leader) checkRetriable(sj *state.Job) error {
	_, err := retries.Decide(retries.ByUser, nil, l.buildRetryInfo(sj))
	return err
}

// buildRetryInfo returns the facts that decide whether a job is continued.
func (l *leader) buildRetryInfo(sj *state.Job) retries.Job {
	job := retries.Job{Identity: sj.Settings.Identity, Committed: sj.Phase == state.PhaseDone}
	job.Status, _ = l.buildJobView(sj.ID) // the ledger knows the job, so this can't fail
	lacksRecords := sj.CanReopen() || sj.IsResultConsumedOnRead() && sj.HasBadRecords()
	job.Complete = job.Committed && !lacksRecords
	if key := l.ledger.State().SubmissionKey(sj.Settings.User, sj.SubmissionKey); key != nil && !key.IsTemporary {
		job.Key = sj.SubmissionKey
	}
	if sj.SupersededBy != 0 {
		job.SupersededBy = l.jobIDs.format(sj.SupersededBy)
	}
	if sj.IsResultConsumedOnRead() {
		job.Obstacle = "it has kept no results (--keep 0)"
	} else if !sj.CanReopen() && !sj.IsIncremental() {
		job.Obstacle = "it ended during its upload or its commit, or was only to be planned"
	}
	return job
}

// wasStartedByRequest reports whether a request is a copy of the one that last started a job. A client resends a request whose
// answer was lost, and the job may have failed in between, so the copy must not run the job again.
func wasStartedByRequest(sj *state.Job, requestID string) bool {
	return requestID != "" && sj.Settings.RequestId == requestID
}
