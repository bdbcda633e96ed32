package coordinator

import (
	"context"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/retries"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// A key makes a submission idempotent: a second submission with the same key gets the first one's job instead of a new
// job. The user may choose the key, or else the request's ID serves as a temporary, client-generated key. A key can
// outlive its job.
//
// The second submission is either a resend, which a client makes because the response was lost, or a deliberate
// repetition. A resend must be identical to the original request, whereas a repetition may continue a job that is not
// complete. Package retries decides which action applies.

// getJobByKey serves a GetJob call that names a key. Unlike a repeated submission, it changes nothing. It searches only
// the caller's own keys, so the job needs no further authorization.
func (s *jobService) getJobByKey(ctx context.Context, r *pb.GetJobRequest) (*pb.GetJobResponse, error) {
	if r.GetId() != "" {
		return nil, rpc.InvalidFieldf("key", "both id and key are set; set only one of them")
	}
	if err := checkKeyAndUser(r.GetKey(), r.GetUser()); err != nil {
		return nil, err
	}
	caller, err := identifySubmitter(ctx, r.GetUser())
	if err != nil {
		return nil, err
	}

	finishView, err := runOnEventLoopAsLeader(ctx, s.c, func(l *leader) (func() *pb.Job, error) {
		key := l.ledger.State().SubmissionKey(caller.user, r.GetKey())
		if key == nil || key.IsClientGenerated {
			return nil, rpc.Errorf(api.NotFound, "the user %q has no job with the key %q; a key belongs to the user who submitted it", caller.user, r.GetKey())
		}
		return l.prepareJobViewWithAdvice(key.Job)
	})
	if err != nil {
		return nil, err
	}
	return &pb.GetJobResponse{Job: finishView()}, nil
}

// resolveDuplicateJobKey builds the response to a submission that repeats the job with the given ID, and returns the
// action that remains to be taken. It runs on the event loop.
func (l *leader) resolveDuplicateJobKey(submission ledger.JobSubmitted, id model.JobID) (*pb.SubmitJobResponse, retries.Action, error) {
	key := l.ledger.State().SubmissionKey(submission.Settings.User, submission.Key)

	// Describe the key's job. If the job is forgotten, only what the key has recorded is known about it.
	forgotten := &pb.Job{Id: l.idCodec.format(id), User: submission.Settings.User, State: pb.JobState_JOB_STATE_DONE}
	if key == nil { // the key was dropped too, and the ledger has recognized the request by its held result
		if !submission.IsTemporaryKey {
			forgotten.Key = submission.Key
		}
		return &pb.SubmitJobResponse{Job: forgotten, Existed: true, Forgotten: true}, retries.Refuse, nil
	}
	if !key.IsClientGenerated {
		forgotten.Key = key.Name
	}
	earlier := retries.EarlierJob{Status: forgotten, Identity: key.JobIdentity, IsComplete: key.JobSucceeded, IsExpired: true}
	hasSameRequestID := key.RequestID != "" && key.RequestID == submission.Settings.RequestId
	isResend := submission.IsTemporaryKey || hasSameRequestID
	originalHash := key.RequestHash
	if job := l.ledger.State().Job(key.Job); job != nil {
		earlier = l.buildRetryInfo(job)
		if wasStartedByRequest(job, submission.Settings.RequestId) {
			isResend = true
			originalHash = job.Settings.RequestHash
		}
	}

	requestDiffers := originalHash != 0 && originalHash != submission.Settings.RequestHash
	if isResend && requestDiffers {
		return nil, retries.Refuse, rpc.InvalidFieldFromNote("request_id", note.RequestIDReused.New("job", l.idCodec.format(key.Job)))
	}

	earlier.Key = submission.Key
	trigger := retries.ByJobKey
	if isResend || submission.Settings.IsStream {
		trigger = retries.ByResentRequest
	}
	// A temporary key doesn't record the job's identity. The requests' hashes, which were compared above, replace it.
	if submission.IsTemporaryKey && key.IsClientGenerated {
		earlier.Identity = submission.Settings.Identity
	}
	action, err := retries.Decide(trigger, submission.Settings.Identity, earlier)
	return &pb.SubmitJobResponse{Job: earlier.Status, Existed: true, Forgotten: earlier.IsExpired}, action, err
}

// retryKeyedJob retries the job that has a submission's key, with the submission's limits, variables and code, and
// fills in the response. A running job stays as it is.
func (l *leader) retryKeyedJob(
	ctx context.Context, id model.JobID, r *pb.SubmitJobRequest, requestHash uint64, response *pb.SubmitJobResponse,
) error {
	retry := &pb.RetryJobRequest{Like: r.GetSpec(), Programs: r.GetUploads(), User: r.GetUser(), RequestId: r.GetRequestId()}
	prepared, err := l.prepareRetry(ctx, id, retry)
	if err != nil {
		return rpc.RenameFields(err, submissionFieldForRetryField)
	}
	if prepared.wasJobUnfinished || !api.Ended(response.Job.State) {
		response.ChangesIgnored = prepared.Revision != nil
		return nil
	}

	prepared.RequestHash = requestHash
	response.Retry, err = l.applyRetry(ctx, prepared)
	response.Job = response.Retry.GetJob()
	return err
}

// submissionFieldForRetryField converts a path in the request that retryKeyedJob builds to a path in the submission.
func submissionFieldForRetryField(field string) string {
	if rest, isInSpec := strings.CutPrefix(field, "like"); isInSpec {
		return "spec" + rest
	}
	return strings.Replace(field, "programs", "uploads", 1)
}

// respondIfJobCompleted responds to a keyed submission whose job could not be continued. If the job has become complete
// since the submission arrived, it returns that job. Otherwise it returns the refusal.
func (l *leader) respondIfJobCompleted(ctx context.Context, id model.JobID, refusal error) (*pb.SubmitJobResponse, error) {
	return runOnEventLoopWithJob(ctx, l, id, func(durableJob *state.Job) (*pb.SubmitJobResponse, error) {
		job := l.buildRetryInfo(durableJob)
		if !job.IsComplete {
			return nil, refusal
		}
		return &pb.SubmitJobResponse{Job: job.Status, Existed: true}, nil
	})
}
