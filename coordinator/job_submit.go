package coordinator

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/protobuf/proto"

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

// SubmitJob adds a job.
func (s *jobService) SubmitJob(ctx context.Context, r *pb.SubmitJobRequest) (*pb.SubmitJobResponse, error) {
	if err := checkSubmission(r, s.c.config.InProcessWorker); err != nil {
		return nil, err
	}
	if err := checkUploads(r.GetUploads(), s.c.config.MaxUploadBytes); err != nil {
		return nil, err
	}
	clientOptions, err := admission.DecodeClientOptions(r)
	if err != nil {
		return nil, err
	}
	owner, err := identifySubmitter(ctx, r)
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
	largeFields := wire.ExtractSpecOverflow(&submission, r)
	incrementalRetry, err := l.prepareIncrementalRetry(ctx, submission, r)
	if err != nil {
		return nil, err
	}
	response, nextAction, err := l.submitToLedger(ctx, submission, incrementalRetry, fitsInStore)
	if err != nil || response.Forgotten {
		return response, err
	}
	id, err := l.jobIDs.parse(response.GetJob().GetId())
	mustStoreSpec := largeFields != nil
	// The job already exists, but the earlier call may have failed to store its spec. Store the spec only if the
	// job still waits for it.
	if err == nil && mustStoreSpec && response.Existed {
		mustStoreSpec, err = callLoopWithJob(ctx, l, id, func(sj *state.Job) (bool, error) {
			return sj.AwaitsUploads && proto.Equal(sj.Settings.SpecOverflow, submission.Settings.SpecOverflow), nil
		})
	}
	if err == nil && mustStoreSpec {
		err = l.storeLargeSpec(ctx, id, largeFields)
	}
	if err == nil && (nextAction == retries.Continue || nextAction == retries.Wait) {
		err = l.retryKeyedJob(ctx, id, r, submission.Settings.RequestHash, response)
		if api.CodeOf(err) == api.Conflict {
			return l.completeJobOrRefusal(ctx, id, err)
		}
	}
	// Start the job now if the request has no uploads. Otherwise the client starts the job after uploading.
	if err == nil && response.Job.GetUploading() && len(r.GetUploads()) == 0 {
		// An earlier call may have declared programs to upload, so check that they have arrived.
		if response.Existed {
			err = l.checkUploadsArrived(ctx, id)
		}
		if err == nil {
			response.Job, err = s.startUploadedJob(ctx, response.GetJob().GetId())
		}
	}
	return response, err
}

// SubmitLargeJob adds a job whose request arrives in pieces.
func (s *jobService) SubmitLargeJob(stream pb.JobService_SubmitLargeJobServer) error {
	return s.c.admissionGate.ReceiveLargeSubmission(stream, func(r *pb.SubmitJobRequest) error {
		response, err := s.SubmitJob(stream.Context(), r)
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

// submitToLedger adds a job to the ledger. The flag fits says whether the store has room for the job. If the job continues
// an earlier job, the argument earlier holds the prepared retry of that job. Otherwise that argument is nil.
// The action says what is left to do if the submission's key is in use.
func (l *leader) submitToLedger(
	ctx context.Context, submission ledger.JobSubmitted, incrementalRetry *preparedRetry, fitsInStore bool,
) (*pb.SubmitJobResponse, retries.Action, error) {
	nextAction := retries.StartNew
	response, err := callLoop(ctx, l, func() (response *pb.SubmitJobResponse, err error) {
		// Reject only a new job. A repeated submission needs no space in the store.
		if !fitsInStore && l.ledger.State().SubmissionKey(submission.Settings.User, submission.Key) == nil {
			l.applyEvent(ledger.StoreFilled{})
			return nil, errStoreFull
		}
		writer, err := l.firstJobInReplaceChain(submission.Settings)
		if err != nil {
			return nil, err
		}
		submission.Settings.WriterJob = uint64(writer)
		if incrementalRetry != nil && l.isRetryUpToDate(incrementalRetry) {
			submission.RetryFirst = &incrementalRetry.JobRetried
			l.getOrCreateJobEntry(incrementalRetry.Job).jobCache = jobCache{}
		}
		var a *ledger.Response
		l.withNewJobSpan(ctx, func() { a = l.applyEvent(submission) })
		if a.AlreadyExisted {
			response, nextAction, err = l.resolveExistingKey(submission)
			return response, err
		}
		if err := l.refusalToError(a); err != nil {
			return nil, err
		}
		view, err := l.buildJobView(a.Job)
		if err == nil {
			l.jobOwners.Store(a.Job, ownershipFromSettings(submission.Settings))
			l.dispatcher.WhenDurable(func() {
				l.logger.Info("job submitted", "job", view.GetId(), "name", view.GetName(), "key", submission.Key, "user", submission.Settings.User)
			})
		}
		return &pb.SubmitJobResponse{Job: view}, err
	})
	if err != nil {
		return nil, retries.Refuse, err
	}
	return response, nextAction, nil
}

// resolveReplacedJob returns the leader and the ID of the job that the submission replaces. The ID is 0 if it replaces no
// job.
func (s *jobService) resolveReplacedJob(ctx context.Context, r *pb.SubmitJobRequest) (*leader, model.JobID, error) {
	if r.GetReplaces() != "" {
		return s.c.resolveAndAuthorizeJob(ctx, r.GetReplaces(), actionModify)
	}
	l, err := s.c.requireLeader(ctx)
	return l, 0, err
}

// firstJobInReplaceChain checks that a new job may replace the job named by s.Replaces. That job may itself be a replacement, so
// the result is the first job in the chain. The result is 0 if the new job replaces no job.
func (l *leader) firstJobInReplaceChain(s *facts.JobSettings) (model.JobID, error) {
	old := model.JobID(s.ReplacedJob)
	if old == 0 {
		return 0, nil
	}
	sj := l.ledger.State().Job(old)
	switch {
	case sj == nil:
		return 0, l.jobNotFoundError(old)
	case wire.DecodeSpec(sj.EncodedSpec).GetFollow() == nil:
		return 0, rpc.Errorf(api.Invalid, "replaces: job %s does not follow its input, so it can't be replaced: submit the new job separately", l.jobIDs.format(old))
	case !s.IsStream:
		return 0, rpc.Errorf(api.Invalid, "replaces: job %s follows its input, so its replacement must too: add follow: {} (--follow)", l.jobIDs.format(old))
	}
	return cmp.Or(model.JobID(sj.Settings.WriterJob), old), nil
}

// checkSubmission validates a submission. The flag inProcessWorker means that the only worker runs in the client's
// process.
func checkSubmission(r *pb.SubmitJobRequest, inProcessWorker bool) error {
	if len(r.GetKey()) > jobspec.MaxKeyBytes {
		return rpc.Errorf(api.Invalid, "key has %d bytes; at most %d are allowed", len(r.GetKey()), jobspec.MaxKeyBytes)
	}
	if err := checkRequestID(r.GetRequestId()); err != nil {
		return err
	}
	if len(r.GetUser()) > maxNameBytes {
		return rpc.Errorf(api.Invalid, "user has %d bytes; at most %d are allowed", len(r.GetUser()), maxNameBytes)
	}
	if d := r.GetKeepFor(); d != nil && (d.CheckValid() != nil || d.AsDuration() < 0 || d.AsDuration() > maxDurationSetting) {
		return rpc.Errorf(api.Invalid, "keep_for is %s; it must be from 0s to %s", jobspec.FormatDuration(d.AsDuration()), jobspec.FormatDuration(maxDurationSetting))
	}
	if by := r.GetFinishBy(); by != nil &&
		(by.CheckValid() != nil || by.AsTime().Before(time.Unix(0, 0)) || time.Until(by.AsTime()) > maxDurationSetting) {
		return rpc.Errorf(api.Invalid, "finish_by is %s; it must be within 10 years", by.AsTime().Format(time.RFC3339))
	}
	if r.GetSpec() == nil {
		return rpc.Errorf(api.Invalid, "spec is missing; set it to the job that you want to run")
	}
	if err := rpc.Invalid(jobspec.CheckSubmitted(r.GetSpec())); err != nil {
		return err
	}
	if err := rpc.Invalid(sqlsecret.Check(r.GetSpec())); err != nil {
		return err
	}
	// Only an in-process worker can follow stdin, because it runs in the client's process.
	if r.GetSpec().GetSource().GetStdin() && !(r.GetSpec().GetFollow() != nil && inProcessWorker) {
		return rpc.Errorf(api.Invalid, "source.stdin: the client must put its standard input where workers can read it, and submit that as a file")
	}
	if inProcessWorker || r.GetPlanOnly() { // no sink needed: the client prints the results, or there are none
		return nil
	}
	return rpc.RequireSink(r.GetSpec())
}

func checkRequestID(id string) error {
	if len(id) > jobspec.MaxKeyBytes {
		return rpc.Errorf(api.Invalid, "request_id has %d bytes; at most %d are allowed", len(id), jobspec.MaxKeyBytes)
	}
	return nil
}

func checkPriority(ctx context.Context, spec *pb.JobSpec) error {
	if caller, secured := identity.PeerFromContext(ctx); secured && spec.GetPriority() > 0 && !caller.Has(identity.Operator) {
		return rpc.Errorf(api.Forbidden, "a priority of %d needs an operator's certificate: use 0 or less", spec.GetPriority())
	}
	return nil
}
