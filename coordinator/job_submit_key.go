package coordinator

import (
	"context"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/retries"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// resolveExistingKey answers a submission whose key is in use, and returns what is left to do for it.
func (l *leader) resolveExistingKey(e ledger.JobSubmitted) (*pb.SubmitJobResponse, retries.Action, error) {
	key := l.ledger.State().SubmissionKey(e.Settings.User, e.Key)
	forgotten := &pb.Job{Id: l.jobIDs.format(key.Job), User: key.User, State: pb.JobState_JOB_STATE_DONE}
	job := retries.Job{Status: forgotten, Identity: key.JobIdentity, Complete: key.JobSucceeded, Gone: true}
	isResend := e.IsTemporaryKey || key.RequestID != "" && key.RequestID == e.Settings.RequestId
	originalHash := key.RequestHash
	if sj := l.ledger.State().Job(key.Job); sj != nil {
		job = l.buildRetryInfo(sj)
		if wasStartedByRequest(sj, e.Settings.RequestId) {
			isResend = true
			originalHash = sj.Settings.RequestHash
		}
	}
	if isResend && originalHash != 0 && originalHash != e.Settings.RequestHash {
		return nil, retries.Refuse, rpc.Refusal(api.Invalid, note.RequestIDReused.New("job", l.jobIDs.format(key.Job)))
	}

	job.Key = e.Key
	request := retries.ByKey
	if isResend || e.Settings.IsStream {
		request = retries.ByResend
	}
	if e.IsTemporaryKey && key.IsTemporary { // a request ID keeps no identity, and its hash has been compared
		job.Identity = e.Settings.Identity
	}
	action, err := retries.Decide(request, e.Settings.Identity, job)
	return &pb.SubmitJobResponse{Job: job.Status, Existed: true, Forgotten: job.Gone}, action, err
}

// retryKeyedJob retries the job that has a submission's key, with the submission's limits, variables and code, and
// fills in the response. A running job stays as it is.
func (l *leader) retryKeyedJob(
	ctx context.Context, id model.JobID, r *pb.SubmitJobRequest, requestHash uint64, response *pb.SubmitJobResponse,
) error {
	retry := &pb.RetryJobRequest{Like: r.GetSpec(), Programs: r.GetUploads(), User: r.GetUser(), RequestId: r.GetRequestId()}
	prepared, err := l.prepareRetry(ctx, id, retry)
	if err != nil {
		return err
	}
	if prepared.wasJobLive || !api.Ended(response.Job.State) {
		response.ChangesIgnored = prepared.Revision != nil
		return nil
	}
	prepared.RequestHash = requestHash
	response.Retry, err = l.applyRetry(ctx, prepared)
	response.Job = response.Retry.GetJob()
	return err
}

// completeJobOrRefusal answers a keyed submission whose job could not be continued. If the job has become complete since
// the submission arrived, it returns that job. Otherwise it returns the refusal.
func (l *leader) completeJobOrRefusal(ctx context.Context, id model.JobID, refusal error) (*pb.SubmitJobResponse, error) {
	return callLoopWithJob(ctx, l, id, func(sj *state.Job) (*pb.SubmitJobResponse, error) {
		job := l.buildRetryInfo(sj)
		if !job.Complete {
			return nil, refusal
		}
		return &pb.SubmitJobResponse{Job: job.Status, Existed: true}, nil
	})
}
