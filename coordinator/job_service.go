package coordinator

import (
	"context"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The handlers of JobService run in gRPC's goroutines, and share one pattern. A handler resolves and authorizes the job
// that the request names, and then uses runOnEventLoop to read the ledger or to apply an event on the event loop. Slow
// work, such as reading the store, stays in the handler's goroutine.
//
// This file contains the short handlers. The others have their own files, starting with SubmitJob in job_submit.go.

// Limits of requests.
const (
	maxCancelReasonBytes = 1_000
	defaultJobsPerPage   = 100
	maxJobsPerPage       = 1_000
	maxExplainedBatches  = 1_000
)

// jobService implements the calls that submit and follow jobs.
type jobService struct {
	pb.UnimplementedJobServiceServer
	workpb.UnimplementedPlanServiceServer
	c *Coordinator
}

// resolveAndAuthorizeJob parses a job's name, checks that the caller may perform the action on the job, and returns the
// leader and the job's ID. All calls about a job use it.
func (c *Coordinator) resolveAndAuthorizeJob(ctx context.Context, name string, action jobAction) (*leader, model.JobID, error) {
	l, err := c.requireLeader(ctx)
	if err != nil {
		return nil, 0, err
	}
	id, err := l.idCodec.parse(name)
	if err != nil {
		return nil, 0, err
	}
	return l, id, l.authorizeJob(ctx, id, action)
}

// GetJob returns the state of a job.
func (s *jobService) GetJob(ctx context.Context, r *pb.GetJobRequest) (*pb.GetJobResponse, error) {
	ctx = withStaleReadsAllowed(ctx, r.GetAllowStale())
	if r.GetKey() != "" {
		return s.getJobByKey(ctx, r)
	}

	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionView)
	if err != nil {
		return nil, err
	}
	finishView, err := runOnEventLoop(ctx, l, func() (func() *pb.Job, error) { return l.prepareJobViewWithAdvice(id) })
	if err != nil {
		return nil, err
	}
	return &pb.GetJobResponse{Job: finishView()}, nil
}

// WatchJob streams the state of a job, now and after every change.
func (s *jobService) WatchJob(r *pb.WatchJobRequest, stream grpc.ServerStreamingServer[pb.WatchJobResponse]) error {
	l, id, err := s.c.resolveAndAuthorizeJob(stream.Context(), r.GetId(), actionView)
	if err != nil {
		return err
	}
	return l.runHandlersUntilOneReturns(stream.Context(), l.healthyPeriod.Load().ctx, func(ctx context.Context) error {
		return l.streamJobUpdates(ctx, id, stream)
	})
}

// CancelJob ends a job.
func (s *jobService) CancelJob(ctx context.Context, r *pb.CancelJobRequest) (*pb.CancelJobResponse, error) {
	if len(r.GetReason()) > maxCancelReasonBytes {
		return nil, rpc.InvalidFieldf("reason", "reason has %d bytes; at most %d are allowed", len(r.GetReason()), maxCancelReasonBytes)
	}
	ctx = context.WithoutCancel(ctx) // a client that goes away must not leave the stream paused
	if err := s.awaitLastCheckpoint(ctx, r.GetId()); err != nil {
		return nil, err
	}
	view, err := s.applyJobEvent(ctx, r.GetId(), func(id model.JobID) ledger.Event {
		return ledger.JobCancelled{Job: id, Reason: r.GetReason()}
	})
	return &pb.CancelJobResponse{Job: view}, err
}

// PauseJob stops granting leases for a job.
func (s *jobService) PauseJob(ctx context.Context, r *pb.PauseJobRequest) (*pb.PauseJobResponse, error) {
	view, err := s.applyJobEvent(ctx, r.GetId(), func(id model.JobID) ledger.Event {
		return ledger.JobPaused{Job: id, Paused: true}
	})
	return &pb.PauseJobResponse{Job: view}, err
}

// ResumeJob continues a paused job.
func (s *jobService) ResumeJob(ctx context.Context, r *pb.ResumeJobRequest) (*pb.ResumeJobResponse, error) {
	view, err := s.applyJobEvent(ctx, r.GetId(), func(id model.JobID) ledger.Event {
		return ledger.JobPaused{Job: id, Paused: false}
	})
	return &pb.ResumeJobResponse{Job: view}, err
}

// RemoveJob forgets an ended job and deletes its result.
func (s *jobService) RemoveJob(ctx context.Context, r *pb.RemoveJobRequest) (*pb.RemoveJobResponse, error) {
	err := s.applyEventAndReleaseBookmark(ctx, r.GetId(), func(id model.JobID) ledger.Event { return ledger.JobRemoved{Job: id} })
	return &pb.RemoveJobResponse{}, err
}

// ExplainJob returns a job's plan, and the reasons why the job is waiting.
func (s *jobService) ExplainJob(ctx context.Context, r *workpb.ExplainJobRequest) (*workpb.ExplainJobResponse, error) {
	ctx = withStaleReadsAllowed(ctx, r.GetAllowStale())
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionView)
	if err != nil {
		return nil, err
	}

	var fileList *workpb.FileList
	var running []placement.LeaseView
	explained, err := runOnEventLoop(ctx, l, func() (*workpb.ExplainJobResponse, error) {
		view, ok := l.ledger.JobView(id, l.now)
		if !ok {
			return nil, l.jobNotFoundError(id)
		}
		explained := wire.BuildExplainResponse(view, l.ledger.WaitReasons(id))
		if r.GetRunning() {
			running = l.ledger.JobLeaseViews(id, maxExplainedBatches, l.now)
			explained.Running = wire.RunningBatchesToProto(view.Plan, running)
		}
		fileList = wire.FileListReference(view.Plan)
		return explained, nil
	})
	if err != nil {
		return nil, err
	}

	if fileList != nil {
		s.c.addFileNamesToExplanation(ctx, explained, fileList, running)
	}
	// Mask the secrets in the plan, because explanations end up in logs and bug reports.
	explained.Plan = redact.Message(nil, explained.GetPlan())
	return explained, nil
}

// ReadResult streams the result of a job without a file sink.
func (s *jobService) ReadResult(r *pb.ReadResultRequest, stream grpc.ServerStreamingServer[pb.ReadResultResponse]) error {
	ctx := withStaleReadsAllowed(stream.Context(), r.GetAllowStale())
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionReadResult)
	if err != nil {
		return err
	}
	return l.serveJobRead(ctx, id, stream, func(ctx context.Context, reader *jobReader) error {
		if owner, _ := l.jobOwners.Load(id); owner != nil && owner.(ownership).isStream {
			return l.followStreamResults(ctx, id, r, reader)
		}
		return l.streamResultAsFile(ctx, id, r, reader)
	})
}

// ReadDeadLetters streams the records that a job has dead-lettered.
func (s *jobService) ReadDeadLetters(r *pb.ReadDeadLettersRequest, stream grpc.ServerStreamingServer[pb.ReadDeadLettersResponse]) error {
	ctx := withStaleReadsAllowed(stream.Context(), r.GetAllowStale())
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionView)
	if err != nil {
		return err
	}
	return l.serveJobRead(ctx, id, stream, func(ctx context.Context, reader *jobReader) error {
		return reader.takeTurn(ctx, func() error { return l.streamDeadLetters(ctx, id, r, reader) })
	})
}

// DropDeadLetters deletes a job's dead letters.
func (s *jobService) DropDeadLetters(ctx context.Context, r *pb.DropDeadLettersRequest) (*pb.DropDeadLettersResponse, error) {
	err := s.applyEventAndReleaseBookmark(ctx, r.GetId(), func(id model.JobID) ledger.Event { return ledger.DeadLettersDropped{Job: id} })
	return &pb.DropDeadLettersResponse{}, err
}

// applyJobEvent passes a client's request about a job to the ledger. It returns the job's new view, or nil if the
// request has removed the job.
func (s *jobService) applyJobEvent(ctx context.Context, name string, newEvent func(model.JobID) ledger.Event) (*pb.Job, error) {
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, name, actionModify)
	if err != nil {
		return nil, err
	}
	return runOnEventLoop(ctx, l, func() (*pb.Job, error) {
		event := newEvent(id)
		if err := l.refusalToError(l.applyEvent(event)); err != nil {
			return nil, err
		}
		if _, isRemoval := event.(ledger.JobRemoved); isRemoval {
			return nil, nil
		}
		return l.buildJobView(id)
	})
}

// refusalToError returns an error if the ledger's response refuses the request, and nil otherwise.
func (l *leader) refusalToError(response *ledger.Response) error {
	name := l.idCodec.format(response.Job)
	switch response.Code {
	case ledger.ResponseOK:
		return nil
	case ledger.ResponseJobNotFound:
		return l.jobNotFoundError(response.Job)
	case ledger.ResponseBookmarkInUse:
		return rpc.ErrorFromNote(api.Conflict, note.BookmarkBusy.New("job", name))
	case ledger.ResponseJobRunning:
		return rpc.Errorf(api.Conflict, "job %s has not ended; cancel it first", name)
	case ledger.ResponseJobEnded:
		return rpc.Errorf(api.Conflict, "job %s has ended already", name)
	case ledger.ResponseMovingFiles:
		return rpc.Errorf(api.Conflict, "job %s is done, and its files are being put in place: it can't be stopped any more", name)
	case ledger.ResponseLimitReached:
		return rpc.Errorf(api.Full, "you have used your share of the %d unfinished jobs allowed (the coordinator's --max-jobs): try again when some have ended", l.c.config.MaxJobs)
	case ledger.ResponseTooManyPinnedJobs:
		return rpc.Errorf(api.Full, "you have used your share of the %d jobs that may wait for a reader or be kept by --keep (the coordinator's --max-jobs): "+
			"read their results (millrace result, or ReadResult with allow_partial), or remove them (RemoveJob, millrace rm). "+
			"To avoid this, submit jobs whose results you don't need with a short keep_for (--keep)", l.c.config.MaxJobs)
	case ledger.ResponseHeldResultsFull:
		return rpc.TryAgainErrorf("the results of your latest waiting submissions fill your share of their memory (the coordinator's --max-memory)")
	case ledger.ResponseMemoryFull:
		return rpc.Errorf(api.Full, "you have used your share of the %d MiB for job definitions (the coordinator's --max-memory): "+
			"remove finished jobs (RemoveJob, millrace rm). To avoid this, submit jobs with a short keep_for (--keep)", l.c.config.MaxMemoryBytes/memoryBudgetCount>>20)
	}
	return rpc.Errorf(api.Internal, "the coordinator's scheduler returned the unexpected response code %d", response.Code)
}
