package coordinator

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/retries"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/contract/sqlsecret"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file handles the submission of a job, which has these steps:
//
//  1. submitJob completes and validates the request, and authorizes the caller.
//  2. submitToLedger applies a JobSubmitted event on the event loop, and waits until the new job is durable.
//  3. If the spec is too large for the log, its large fields are written to the store. The job waits for them as it
//     would for an upload.
//  4. A job that waits for nothing else is started. If the request declares uploads, the client calls UploadFile and
//     StartJob instead.
//
// A client may repeat a submission that failed at any step, so steps 3 and 4 also complete an existing job.
//
// A submission can refer to an earlier job in three ways. It may repeat that job's key, in which case no job is added
// (see job_submit_key.go). It may replace a stream. Or it may be the next run of an incremental job whose previous run
// is unfinished, and then that run is retried first (see job_incremental.go).

// submitJob adds a job, and returns once the job is durable. However, if wait is not nil and can begin together with a
// new job, submitJob returns at once, and its response has no job (see job_submit_wait.go).
func (s *jobService) submitJob(ctx context.Context, r *pb.SubmitJobRequest, wait *submissionWait) (*pb.SubmitJobResponse, error) {
	if err := completeSubmittedUploads(r); err != nil {
		return nil, err
	}
	if err := checkSubmission(r); err != nil {
		return nil, err
	}
	if err := checkUploads("uploads", r.GetUploads(), s.c.config.MaxUploadBytes); err != nil {
		return nil, err
	}
	clientOptions, err := admission.DecodeClientOptions(r)
	if err != nil {
		return nil, err
	}

	owner, err := identifySubmitter(ctx, r.GetUser())
	if err != nil {
		return nil, err
	}
	if err := checkPriority(ctx, r.GetSpec()); err != nil {
		return nil, err
	}
	l, replacedID, err := s.resolveReplacedJob(ctx, r)
	if err != nil {
		return nil, err
	}

	fitsInStore, release := s.c.reserveStoreSpace(proto.Size(r))
	defer release()

	submission := wire.BuildSubmittedEvent(r, clientOptions, owner.user, owner.groups...)
	submission.Settings.ReplacedJob = uint64(replacedID)
	submission.Settings.RetainBytes = max(submission.Settings.RetainBytes, s.c.config.MaxRetainedResultBytes)
	largeFields := wire.ExtractLargeSpecFields(&submission, r)
	incrementalRetry, err := l.prepareIncrementalRetry(ctx, submission, r)
	if err != nil {
		return nil, err
	}

	response, keyAction, err := l.submitToLedger(ctx, submission, incrementalRetry, fitsInStore, wait)
	if err != nil || response.Forgotten || response.Job == nil { // there is nothing left to store or start
		return response, err
	}
	id, err := l.idCodec.parse(response.GetJob().GetId())
	if err != nil {
		return response, err
	}
	if largeFields != nil {
		if err := l.storeLargeSpecIfMissing(ctx, id, submission, largeFields, response.Existed); err != nil {
			return response, err
		}
	}

	// If the key belongs to a job that is not complete, continue that job.
	if keyAction == retries.Resume || keyAction == retries.WaitForRunningJob {
		err := l.retryKeyedJob(ctx, id, r, submission.Settings.RequestHash, response)
		if api.CodeOf(err) == api.Conflict {
			return l.respondIfJobCompleted(ctx, id, err)
		}
		if err != nil {
			return response, err
		}
	}

	// The job has either started by itself, or will be started by the client after its uploads.
	if !response.Job.GetUploading() || len(r.GetUploads()) > 0 {
		return response, nil
	}
	if response.Existed { // an earlier call may have declared programs to upload
		if err := l.checkUploadsArrived(ctx, id); err != nil {
			return response, err
		}
	}
	response.Job, err = s.startUploadedJob(ctx, response.GetJob().GetId())
	return response, err
}

// SubmitLargeJob adds a job whose request is too large for one message, and arrives in chunks.
func (s *jobService) SubmitLargeJob(stream pb.JobService_SubmitLargeJobServer) error {
	return s.c.admissionGate.ReceiveLargeSubmission(stream, func(r *pb.SubmitJobRequest) error {
		response, err := s.submitJob(stream.Context(), r, nil)
		if err != nil {
			return err
		}
		return stream.SendAndClose(&pb.SubmitLargeJobResponse{
			Job:            response.Job,
			Existed:        response.Existed,
			Retry:          response.Retry,
			Forgotten:      response.Forgotten,
			ChangesIgnored: response.ChangesIgnored,
		})
	})
}

// submitToLedger adds a job to the ledger. incrementalRetry is the prepared retry of the earlier job that the new job
// continues, or nil. If the submission's key is in use, no job is added, and the returned action says what remains to
// be done with the job that has the key.
func (l *leader) submitToLedger(
	ctx context.Context, submission ledger.JobSubmitted, incrementalRetry *preparedRetry, fitsInStore bool, wait *submissionWait,
) (*pb.SubmitJobResponse, retries.Action, error) {
	if wait != nil {
		if wait.leader != l { // a new term has begun during the call
			return nil, retries.Refuse, toClientError(context.Cause(wait.leader.leaderTermCtx))
		}
		wait.user, wait.key = submission.Settings.User, submission.Key
		submission.WaitsForJob = true
	}

	keyAction := retries.StartNewJob
	hasBegunWait := func(response *pb.SubmitJobResponse) bool { return response != nil && response.Job == nil }
	response, err := runOnEventLoopUnlessAnsweredLater(ctx, l, hasBegunWait, func() (response *pb.SubmitJobResponse, err error) {
		// Reject only a new job. A repeated submission needs no space in the store.
		if !fitsInStore && l.ledger.EarlierJob(&submission) == 0 {
			l.applyEvent(ledger.StoreFilled{})
			return nil, errStoreFull
		}

		// Complete the event with what depends on the ledger's current state.
		firstJobID, err := l.firstJobInReplaceChain(submission.Settings)
		if err != nil {
			return nil, err
		}
		submission.Settings.WriterJob = uint64(firstJobID)
		if incrementalRetry != nil && l.isPreparedRetryCurrent(incrementalRetry) {
			submission.RetryFirst = &incrementalRetry.JobRetried
			l.getOrCreateJobEntry(incrementalRetry.Job).jobCache = jobCache{}
		}

		var ledgerResponse *ledger.Response
		l.withNewJobSpan(ctx, func() { ledgerResponse = l.applyEvent(submission) })
		if ledgerResponse.AlreadyExisted {
			response, keyAction, err = l.resolveDuplicateJobKey(submission, ledgerResponse.Job)
			return response, err
		}
		if err := l.refusalToError(ledgerResponse); err != nil {
			return nil, err
		}

		l.jobOwners.Store(ledgerResponse.Job, ownershipFromSettings(submission.Settings))
		if wait != nil && submission.Settings.SpecOverflow == nil {
			jobID := l.idCodec.format(ledgerResponse.Job)
			l.dispatcher.WhenFactsDurableUnhurried(func() { l.c.admissionGate.AuditWaitingSubmission(ctx, jobID) })
			wait.begin(ledgerResponse.Job)
			return &pb.SubmitJobResponse{}, nil
		}
		view, err := l.buildJobView(ledgerResponse.Job)
		if err != nil {
			return nil, err
		}
		l.dispatcher.WhenDurable(func() {
			l.logger.Info("job submitted",
				"job", view.GetId(), "name", view.GetName(), "key", submission.Key, "user", submission.Settings.User)
		})
		return &pb.SubmitJobResponse{Job: view}, nil
	})
	if err != nil {
		return nil, retries.Refuse, err
	}
	return response, keyAction, nil
}

// storeLargeSpecIfMissing writes the large fields of a submission to the store. If the job already existed, the earlier
// call has probably stored them, so they are written only if the job is still waiting for exactly these fields.
func (l *leader) storeLargeSpecIfMissing(
	ctx context.Context, id model.JobID, submission ledger.JobSubmitted, largeFields []byte, jobExisted bool,
) error {
	if jobExisted {
		isAwaited, err := runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (bool, error) {
			return job.AwaitsUploads && proto.Equal(job.Settings.SpecOverflow, submission.Settings.SpecOverflow), nil
		})
		if err != nil || !isAwaited {
			return err
		}
	}
	return l.storeLargeSpec(ctx, id, largeFields)
}

// resolveReplacedJob returns the leader and the ID of the job that the submission replaces. The ID is 0 if it replaces
// no job.
func (s *jobService) resolveReplacedJob(ctx context.Context, r *pb.SubmitJobRequest) (*leader, model.JobID, error) {
	if r.GetReplaces() != "" {
		return s.c.resolveAndAuthorizeJob(ctx, r.GetReplaces(), actionModify)
	}
	l, err := s.c.requireLeader(ctx)
	return l, 0, err
}

// firstJobInReplaceChain checks that a new job may replace the job named by settings.ReplacedJob. That job may itself
// be a replacement, so the result is the first job in the chain. The result is 0 if the new job replaces no job.
func (l *leader) firstJobInReplaceChain(settings *facts.JobSettings) (model.JobID, error) {
	replacedID := model.JobID(settings.ReplacedJob)
	if replacedID == 0 {
		return 0, nil
	}

	replaced := l.ledger.State().Job(replacedID)
	switch {
	case replaced == nil:
		return 0, l.jobNotFoundError(replacedID)
	case wire.DecodeSpec(replaced.EncodedSpec).GetFollow() == nil:
		return 0, rpc.InvalidFieldf("replaces", "replaces: job %s does not follow its input, so it can't be replaced: submit a new job, or change its limits with millrace update ID and no job definition", l.idCodec.format(replacedID))
	case !settings.IsStream:
		return 0, rpc.InvalidFieldf("spec.follow", "replaces: job %s follows its input, so its replacement must too: add follow: {} (--follow)", l.idCodec.format(replacedID))
	case settings.TakesAppends || replaced.Settings.TakesAppends:
		return 0, rpc.InvalidFieldf("replaces", "replaces: appended input belongs to one job, so such a stream can't replace or be replaced: "+
			"submit the new job separately, send your producers to it, and end the old job's input")
	}
	return replaced.WriterJob(), nil
}

// checkSubmission validates a submission.
func checkSubmission(r *pb.SubmitJobRequest) error {
	if err := checkKeyAndUser(r.GetKey(), r.GetUser()); err != nil {
		return err
	}
	if err := checkRequestID(r.GetRequestId()); err != nil {
		return err
	}

	if err := checkDurationField("keep_for", r.GetKeepFor()); err != nil {
		return err
	}
	if err := checkDurationField("wait", r.GetWait()); err != nil {
		return err
	}
	if finishBy := r.GetFinishBy(); finishBy != nil {
		t := finishBy.AsTime()
		if finishBy.CheckValid() != nil || t.Before(time.Unix(0, 0)) || time.Until(t) > maxDurationSetting {
			return rpc.InvalidFieldf("finish_by", "finish_by is %s; it must be within 10 years", t.Format(time.RFC3339))
		}
	}

	if r.GetSpec() == nil {
		return rpc.InvalidFieldf("spec", "spec is missing; set it to the job that you want to run")
	}
	if err := rpc.ValidationError(jobspec.CheckSubmitted(r.GetSpec())); err != nil {
		return err
	}
	if err := rpc.ValidationError(sqlsecret.Check(r.GetSpec())); err != nil {
		return err
	}

	if r.GetSpec().GetSource().GetStdin() && r.GetSpec().GetFollow() == nil {
		return rpc.InvalidFieldf("spec.source.stdin", "source.stdin: only a stream takes appends: add follow, or leave stdin out and send the data as an upload (SubmitJobRequest.uploads)")
	}
	return nil
}

// checkDurationField validates an optional duration of a request.
func checkDurationField(field string, value *durationpb.Duration) error {
	d := value.AsDuration()
	if value != nil && (value.CheckValid() != nil || d < 0 || d > maxDurationSetting) {
		return rpc.InvalidFieldf(field, "%s is %s; it must be from 0s to %s", field, jobspec.FormatDuration(d), jobspec.FormatDuration(maxDurationSetting))
	}
	return nil
}

func checkKeyAndUser(key, user string) error {
	if len(key) > jobspec.MaxKeyBytes {
		return rpc.InvalidFieldf("key", "key has %d bytes; at most %d are allowed", len(key), jobspec.MaxKeyBytes)
	}
	if len(user) > maxNameBytes {
		return rpc.InvalidFieldf("user", "user has %d bytes; at most %d are allowed", len(user), maxNameBytes)
	}
	return nil
}

func checkRequestID(id string) error {
	if len(id) > jobspec.MaxKeyBytes {
		return rpc.InvalidFieldf("request_id", "request_id has %d bytes; at most %d are allowed", len(id), jobspec.MaxKeyBytes)
	}
	return nil
}

// checkPriority refuses a positive priority unless the caller is an operator, or the cluster uses no certificates.
func checkPriority(ctx context.Context, spec *pb.JobSpec) error {
	caller, secured := identity.PeerFromContext(ctx)
	if secured && spec.GetPriority() > 0 && !caller.HasAnyRole(identity.Operator) {
		return rpc.Errorf(api.Forbidden, "a priority of %d needs an operator's certificate: use 0 or less", spec.GetPriority())
	}
	return nil
}
