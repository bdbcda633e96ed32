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
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/retries"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// RetryJob continues a job that has ended.
func (s *jobService) RetryJob(ctx context.Context, r *pb.RetryJobRequest) (*pb.RetryJobResponse, error) {
	l, id, err := s.c.jobOf(ctx, r.GetId(), toChange)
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
	change, err := l.revise(ctx, id, r)
	if err != nil {
		return nil, err
	}
	if change.lacksUploads && len(r.GetPrograms()) == 0 {
		return nil, rpc.Errorf(api.Conflict, "job %s has ended before all of its files had arrived: repeat the command that was sending them", r.GetId())
	}
	change.RequestHash = wire.HashRequest(r)
	return l.retry(ctx, change)
}

// wasStartedBy reports whether a request is a copy of the one that last started a job. A client resends a request whose
// answer was lost, and the job may have failed in between, so the copy must not run the job again.
func wasStartedBy(sj *state.Job, requestID string) bool {
	return requestID != "" && sj.Settings.RequestId == requestID
}

// forRetry returns the facts that decide whether a job is continued.
func (l *leader) forRetry(sj *state.Job) retries.Job {
	job := retries.Job{Identity: sj.Settings.Identity, Committed: sj.Phase == state.PhaseDone}
	job.Status, _ = l.view(sj.ID) // the ledger knows the job, so this can't fail
	lacksRecords := sj.CanReopen() || sj.IsResultConsumedOnRead() && sj.HasBadRecords()
	job.Complete = job.Committed && !lacksRecords
	if key := l.ledger.State().SubmissionKey(sj.Settings.User, sj.SubmissionKey); key != nil && !key.IsTemporary {
		job.Key = sj.SubmissionKey
	}
	if sj.SupersededBy != 0 {
		job.SupersededBy = l.names.name(sj.SupersededBy)
	}
	if sj.IsResultConsumedOnRead() {
		job.Obstacle = "it has kept no results (--keep 0)"
	} else if !sj.CanReopen() && !sj.IsIncremental() {
		job.Obstacle = "it ended during its upload or its commit, or was only to be planned"
	}
	return job
}

// checkRetry returns an error if a job has ended, and can't be retried.
func (l *leader) checkRetry(sj *state.Job) error {
	_, err := retries.Decide(retries.ByUser, nil, l.forRetry(sj))
	return err
}

// answerKnownKey answers a submission whose key is in use, and returns what is left to do for it.
func (l *leader) answerKnownKey(e ledger.JobSubmitted) (*pb.SubmitJobResponse, retries.Action, error) {
	key := l.ledger.State().SubmissionKey(e.Settings.User, e.Key)
	forgotten := &pb.Job{Id: l.names.name(key.Job), User: key.User, State: pb.JobState_JOB_STATE_DONE}
	job := retries.Job{Status: forgotten, Identity: key.JobIdentity, Complete: key.JobSucceeded, Gone: true}
	isResend := e.IsTemporaryKey || key.RequestID != "" && key.RequestID == e.Settings.RequestId
	originalHash := key.RequestHash
	if sj := l.ledger.State().Job(key.Job); sj != nil {
		job = l.forRetry(sj)
		if wasStartedBy(sj, e.Settings.RequestId) {
			isResend = true
			originalHash = sj.Settings.RequestHash
		}
	}
	if isResend && originalHash != 0 && originalHash != e.Settings.RequestHash {
		return nil, retries.Refuse, rpc.Refusal(api.Invalid, note.RequestIDReused.New("job", l.names.name(key.Job)))
	}

	job.Key = e.Key
	request := retries.ByKey
	if isResend || e.Settings.Stream {
		request = retries.ByResend
	}
	if e.IsTemporaryKey && key.IsTemporary { // a request ID keeps no identity, and its hash has been compared
		job.Identity = e.Settings.Identity
	}
	action, err := retries.Decide(request, e.Settings.Identity, job)
	return &pb.SubmitJobResponse{Job: job.Status, Existed: true, Forgotten: job.Gone}, action, err
}

// continueKey retries the job that has a submission's key, with the submission's limits, variables and code, and
// fills in the response. A running job stays as it is.
func (l *leader) continueKey(
	ctx context.Context, id model.JobID, r *pb.SubmitJobRequest, requestHash uint64, response *pb.SubmitJobResponse,
) error {
	retry := &pb.RetryJobRequest{Like: r.GetSpec(), Programs: r.GetUploads(), User: r.GetUser(), RequestId: r.GetRequestId()}
	change, err := l.revise(ctx, id, retry)
	if err != nil {
		return err
	}
	if change.live || !api.Ended(response.Job.State) {
		response.ChangesIgnored = change.Revision != nil
		return nil
	}
	change.RequestHash = requestHash
	response.Retry, err = l.retry(ctx, change)
	response.Job = response.Retry.GetJob()
	return err
}

// reportIfComplete answers a keyed submission whose job could not be continued. If the job has become complete since
// the submission arrived, it returns that job. Otherwise it returns the refusal.
func (l *leader) reportIfComplete(ctx context.Context, id model.JobID, refusal error) (*pb.SubmitJobResponse, error) {
	return askJob(ctx, l, id, func(sj *state.Job) (*pb.SubmitJobResponse, error) {
		job := l.forRetry(sj)
		if !job.Complete {
			return nil, refusal
		}
		return &pb.SubmitJobResponse{Job: job.Status, Existed: true}, nil
	})
}

// retry applies a change to an ended job and reopens it.
func (l *leader) retry(ctx context.Context, c *change) (*pb.RetryJobResponse, error) {
	return whenReady(ctx, l, c, func(sj *state.Job) (*pb.RetryJobResponse, error) { return l.reopen(sj, c) })
}

// whenReady prepares a retry: it stores the large fields of the change, and waits until the ended job's cleanup is
// complete. It then runs the given function in the owner goroutine.
func whenReady[T any](ctx context.Context, l *leader, c *change, do func(*state.Job) (*T, error)) (*T, error) {
	fits, announceEnd := l.c.reserveSpace(proto.Size(c.Revision) + len(c.large))
	defer announceEnd()
	var err error
	if !fits || store.Spare(l.c.config.Store) <= 0 {
		err = errStoreFull
	} else if c.large != nil && !c.live {
		err = l.storeSpec(ctx, c.Job, c.large)
	}
	for err == nil {
		var response *T
		var cleanedUp <-chan struct{}
		response, err = askJob(ctx, l, c.Job, func(sj *state.Job) (*T, error) {
			cleanedUp = l.cleanedUp(c.Job)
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
		case <-l.ctx.Done():
			err = clientError(context.Cause(l.ctx))
		case <-ctx.Done():
			err = clientError(context.Cause(ctx))
		}
	}
	return nil, err
}

// cleanedUp returns a channel that closes when the cleanup of an ended job is complete, or nil if it is already
// complete. A retry must wait for the cleanup, which would otherwise delete the retry's outputs.
func (l *leader) cleanedUp(id model.JobID) <-chan struct{} {
	// The job's cleanup has not started yet, but it starts before the caller gets this result. Return a closed
	// channel, so that the caller asks again at once.
	if l.dispatcher.IsJobEndPending(id) {
		now := make(chan struct{})
		close(now)
		return now
	}
	return l.housekeeping.deleting(id)
}

// reopen asks the ledger to reopen a job for a retry. If the retry is already running, a repeated request changes
// nothing.
func (l *leader) reopen(sj *state.Job, c *change) (*pb.RetryJobResponse, error) {
	if wasStartedBy(sj, c.RequestID) {
		if original := sj.Settings.RequestHash; original != 0 && original != c.RequestHash {
			return nil, rpc.Refusal(api.Invalid, note.RequestIDReused.New("job", l.names.name(sj.ID)))
		}
		return l.describeRetry(sj, c)
	}
	if hasRunSince := c.live || sj.RequiredFacts != c.requiredFacts; hasRunSince && c.Revision != nil && sj.Phase.HasEnded() {
		return nil, rpc.Errorf(api.Conflict, "job %s has just ended: look at it with millrace get %[1]s, and retry again", l.names.name(sj.ID))
	}
	if err := cmp.Or(l.checkRetry(sj), checkRepair(sj)); err != nil {
		return nil, err
	}
	switch a := l.step(c.JobRetried); {
	case a.Code == ledger.ResponseOK:
		l.job(sj.ID).decoded = decoded{}
	// This is not an error: the job is already running to finish a commit that an earlier process began.
	case a.Code == ledger.ResponseJobRunning && l.c.config.InProcessWorker:
	case a.Code == ledger.ResponseJobRunning && (sj.ReopenedAt == 0 || c.Revision != nil):
		return nil, rpc.Errorf(api.Conflict, "job %s has not ended: millrace get --watch %[1]s waits for it", l.names.name(sj.ID))
	case a.Code != ledger.ResponseJobRunning:
		return nil, l.refusal(a)
	}
	return l.describeRetry(sj, c)
}

// describeRetry returns the answer to the request that has reopened a job.
func (l *leader) describeRetry(sj *state.Job, c *change) (*pb.RetryJobResponse, error) {
	view, err := l.view(sj.ID)
	response := &pb.RetryJobResponse{Job: view, ChangedCode: c.code}
	if sj.ProgressBeforeRetry != nil {
		spec := wire.DecodeSpec(sj.EncodedSpec)
		response.Folder = jobspec.Destination(spec.GetSink())
		replaces := sj.RetryCombinesBatches() && !sj.IsIncremental() && !keepsNamedFiles(sj, spec)
		response.Whole = response.GetFolder() != "" && replaces
		for _, g := range sj.ProgressBeforeRetry.Stages {
			response.Records += g.AllRoundTotals().DeadLetterCounters.GetRecordsSkipped()
		}
	}
	return response, err
}

// checkRepair refuses a retry if it would have to replace results that can't be withdrawn, such as messages in a
// topic. The planner makes the remaining checks, which need access to the destination.
func checkRepair(sj *state.Job) error {
	if !sj.CanReopen() || sj.OutputRepairMode() != workpb.Repair_REPAIR_REPLACE {
		return nil
	}
	var obstacle string
	spec := wire.DecodeSpec(sj.EncodedSpec)
	switch out := endpoint.OutputOf(spec.GetSink()); {
	case keepsNamedFiles(sj, spec):
		return checkNamedRepair(sj, spec)
	case out.Commit == endpoint.Messages:
		obstacle = out.Name + " can't take messages back"
	case out.Commit == endpoint.Rows && !out.Upserts && endpoint.IfExists(spec.GetSink()) == pb.IfExists_IF_EXISTS_APPEND:
		obstacle = "its rows can't be found in a shared table without a key"
	default:
		return nil
	}
	return rpc.Errorf(api.Conflict, "a retry would write the job's whole result again, because the job combines batches, but %s: "+
		"run the records that were sent to the dead letters as a new job", obstacle)
}

// keepsNamedFiles reports whether a retry reruns a stage that writes one named output file per item, and has
// already committed some of these files. The retry can't replace committed files, so it skips the items that
// produced them.
func keepsNamedFiles(sj *state.Job, spec *pb.JobSpec) bool {
	if len(sj.OutputCommits) == 0 || jobspec.NamingStage(spec) == nil {
		return false
	}
	stage, _ := sj.LastStageRepeatingCalls()
	return stage > 0
}

// checkNamedRepair checks a retry that skips the items whose output files exist (see keepsNamedFiles). It refuses
// the retry if an existing file may have come from another item or another job, because the wrong item would then
// be skipped.
func checkNamedRepair(sj *state.Job, spec *pb.JobSpec) error {
	const refusal = "a retry can't complete the job's named files, because %s: repeat its command with %s"
	switch _, onlyGrows := sj.LastStageRepeatingCalls(); {
	case jobspec.NumbersNamedInvocations(spec):
		return rpc.Errorf(api.Conflict, refusal, "the new items would change the numbers at {#}", "another output folder")
	case jobspec.SkipsExisting(spec):
	case !onlyGrows:
		return rpc.Errorf(api.Conflict, refusal, "the earlier items may change", "--skip-existing, which keeps their files, or with another output folder")
	case jobspec.IfExistsOf(spec.GetSink()) == pb.IfExists_IF_EXISTS_APPEND:
		return rpc.Errorf(api.Conflict, refusal, "it can't tell them from those of other jobs", "--skip-existing in place of --append")
	}
	return nil
}

// skippingExisting returns a copy of the spec that skips each item whose output file already exists. The spec must
// write named files.
func skippingExisting(spec *pb.JobSpec) *pb.JobSpec {
	spec = model.ShallowCopy(spec)
	spec.Sink = proto.CloneOf(spec.Sink)
	spec.Sink.Files.IfExists = pb.IfExists_IF_EXISTS_SKIP_EXISTING
	return spec
}

// keepsFiles reports whether an ended job has uncommitted output files that must be kept for a retry.
func keepsFiles(sj *state.Job) bool {
	if sj == nil || sj.Settings.Stream {
		return false
	}
	return (sj.SuspendedRetry != nil || sj.IsResumable && sj.HasReusableProgress()) && wire.HasExternalOutput(sj.EncodedSpec)
}

// tellJobEnded tells a worker that a job has ended. It does nothing if the worker holds no data for the job.
func (l *leader) tellJobEnded(s *session, id model.JobID) {
	if _, known := s.known[id]; !known {
		return
	}
	switch out := l.to(s.worker, s.number); {
	case out == nil:
	case keepsFiles(l.ledger.State().Job(id)):
		s.known[id].isPartner = false
		out.StoppedJobs = append(out.StoppedJobs, uint64(id))
	default:
		delete(s.known, id)
		out.EndedJobs = append(out.EndedJobs, uint64(id))
	}
}
