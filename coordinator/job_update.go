package coordinator

import (
	"context"
	"errors"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/rpc"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An update revises a running job. Like a retry's revision, it is prepared outside the event loop, because the job's
// spec may have to be read from the store. If the job's settings have changed by the time that the revision is ready,
// the update starts again, so that two concurrent updates don't undo each other.

var errJobChanged = errors.New("the job has changed since the update was prepared")

// UpdateJob changes the priority, the weight or the limits of a running job.
func (s *jobService) UpdateJob(ctx context.Context, r *pb.UpdateJobRequest) (*pb.UpdateJobResponse, error) {
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionModify)
	if err != nil {
		return nil, err
	}

	for {
		view, err := l.tryUpdateJob(ctx, id, r)
		if !errors.Is(err, errJobChanged) {
			return &pb.UpdateJobResponse{Job: view}, err
		}
	}
}

// tryUpdateJob makes one attempt at an update, and returns the job's new status.
func (l *leader) tryUpdateJob(ctx context.Context, id model.JobID, r *pb.UpdateJobRequest) (*pb.Job, error) {
	var settings *facts.JobSettings
	old, err := runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (*workpb.JobContext, error) {
		settings = job.Settings
		return jobDefinition(job), l.checkUpdatable(job)
	})
	if err != nil {
		return nil, err
	}
	old, err = l.c.overflowReader.RestoreJobContext(ctx, old)
	if err != nil {
		return nil, storeReadError(err)
	}

	spec, err := applyAndCheckUpdate(ctx, old.Spec, r)
	if err != nil {
		return nil, rpc.RenameFields(err, func(field string) string { return jobspec.RetryRequestField(nil, field) })
	}
	revision, largeFields := wire.BuildJobRevision(settings, spec, old.Uploads)
	revision.Settings.NoAsyncFunctions = settings.NoAsyncFunctions // the code is unchanged
	keepPlannedLimits(revision.Settings, old.Spec)

	fits, release := l.c.reserveStoreSpace(proto.Size(revision) + len(largeFields))
	defer release()
	if !fits {
		return nil, errStoreFull
	}
	if largeFields != nil {
		if err := l.storeLargeSpec(ctx, id, largeFields); err != nil {
			return nil, err
		}
	}

	return runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (*pb.Job, error) {
		if job.Settings != settings || job.Phase.HasEnded() { // settings are replaced, and never modified
			return nil, errJobChanged
		}
		l.getOrCreateJobEntry(id).jobCache = jobCache{} // first, because the event itself may grant leases
		if result := l.applyEvent(ledger.JobUpdated{Job: id, Revision: revision}); result.Code != ledger.ResponseOK {
			return nil, l.refusalToError(result)
		}
		return l.buildJobView(id)
	})
}

// checkUpdatable returns an error unless a job is a running finite job.
func (l *leader) checkUpdatable(job *state.Job) error {
	name := l.idCodec.format(job.ID)
	switch {
	case job.Settings.IsStream:
		return rpc.Errorf(api.Conflict, "job %s is a stream, which is changed by replacing it: "+
			"give its whole definition, as in millrace update %[1]s job.yaml", name)
	case job.Phase.HasEnded():
		return rpc.Errorf(api.Conflict, "job %s has ended: if work is missing, millrace retry %[1]s continues it with other limits", name)
	case job.AwaitsUploads:
		return rpc.Errorf(api.Conflict, "job %s is still receiving its files: update it once it has started", name)
	}
	return nil
}

// applyAndCheckUpdate returns a job's spec after an update, and validates it in the same way as a new submission.
func applyAndCheckUpdate(ctx context.Context, old *pb.JobSpec, r *pb.UpdateJobRequest) (*pb.JobSpec, error) {
	spec, faults := jobspec.ApplyUpdate(old, r)
	if err := rpc.ValidationError(faults); err != nil {
		return nil, err
	}
	if err := rpc.ValidationError(jobspec.CheckSubmitted(spec)); err != nil {
		return nil, err
	}
	if spec.Priority > old.Priority {
		return spec, checkPriority(ctx, spec)
	}
	return spec, nil
}
