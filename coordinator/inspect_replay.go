package coordinator

import (
	"cmp"
	"context"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/rpc"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// millrace replay runs one batch of a job again on the user's machine, so that the user can debug it. GetBatch supplies
// what a worker would have received: the job's context and a lease. The user either names a range of the input, or gets
// the batch that has failed.
//
// The ledger doesn't keep the leases of finished batches, so most leases here are synthetic: they are rebuilt from the
// plan, and are never granted. The parts of files that they read are filled in afterwards (see
// inspect_replay_files.go).

// GetBatch returns the lease and the context of a batch, for millrace replay.
func (s *jobService) GetBatch(ctx context.Context, r *workpb.GetBatchRequest) (*workpb.GetBatchResponse, error) {
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionView)
	if err != nil {
		return nil, err
	}

	var files sourceFiles
	responseBytes, err := runOnEventLoopWithJob(ctx, l, id, func(durableJob *state.Job) (int, error) {
		files = l.jobSourceFiles(durableJob)
		// Count the spec twice, because it is held both decoded and encoded.
		return 2*(len(durableJob.EncodedSpec)+int(durableJob.LargeSpecFieldsObject().GetObjectBytes())) + replayBatchMemoryBytes, nil
	})
	if err != nil {
		return nil, err
	}
	if err := admission.ReserveResponseMemory(ctx, responseBytes); err != nil {
		return nil, err
	}

	wanted := r.GetRange()
	if r.GetPlace() != nil {
		wanted, err = files.fileLocationToRange(ctx, r.GetPlace())
		if err != nil {
			return nil, err
		}
	}

	var uploadsKept bool
	batch, err := runOnEventLoopWithJob(ctx, l, id, func(durableJob *state.Job) (*workpb.GetBatchResponse, error) {
		files = l.jobSourceFiles(durableJob)
		uploadsKept = !durableJob.Phase.HasEnded() || durableJob.IsResumable || durableJob.CanRetryDeadLetters()
		finder := &replayBatchFinder{l: l, job: durableJob, jobName: l.idCodec.format(id)}
		return finder.findBatch(wanted)
	})
	if err != nil {
		return nil, err
	}

	// Fill in what has to be read from the store.
	batch.Context, err = s.c.overflowReader.RestoreJobContext(ctx, batch.GetContext())
	if err != nil {
		return nil, files.unreadableError(err)
	}
	if !uploadsKept {
		batch.Context.Uploads = nil
	}
	if lease := batch.GetLease(); files.needsFileSplits(lease) {
		lease.Splits, err = files.splitsInRange(ctx, lease.GetRange())
	}
	return batch, err
}

// replayBatchMemoryBytes estimates the memory for a batch of maxReplayedFiles files, without its job's spec.
const replayBatchMemoryBytes = 4 << 20

// replayBatchFinder finds the batch that a user wants to run locally. It runs on the event loop.
type replayBatchFinder struct {
	l       *leader
	job     *state.Job
	jobName string
}

// findBatch returns the batch that covers the given range of a scanning stage. If the range is nil, it returns the
// job's failed batch.
func (r *replayBatchFinder) findBatch(wanted *pb.Range) (*workpb.GetBatchResponse, error) {
	lease, err := r.findLease(wanted)
	if err != nil {
		return nil, err
	}
	stage := int(lease.Range.Stage)
	if r.job.StagePlan(stage).GetCommits() {
		return nil, rpc.Errorf(api.Conflict, "this batch of job %s only commits output files: there is nothing to replay", r.jobName)
	}
	if r.job.StagePlan(stage).GetCut().GetSerial() {
		return nil, rpc.Errorf(api.Conflict, "job %s follows its input and keeps no batches: there is nothing to replay", r.jobName)
	}

	// Use a temporary entry and not the leader's cache, because the job may have ended.
	entry := &jobEntry{id: r.job.ID, name: r.jobName}
	jobContext, _ := entry.buildStageContext(stage, r.job, nil)
	lease.ContextDigest = jobContext.GetDigest()
	return &workpb.GetBatchResponse{Context: jobContext, Lease: lease}, nil
}

// findLease returns the lease of the batch to replay. The lease's splits may still have to be filled in.
func (r *replayBatchFinder) findLease(wanted *pb.Range) (*workpb.Lease, error) {
	stage := max(int(wanted.GetStage()), 1)
	from := model.Position(wanted.GetFrom())
	to := model.Position(wanted.GetTo())
	switch {
	case wanted == nil:
		return r.failedBatchLease()
	case r.job.Plan == nil:
		return nil, noPlanError(r.jobName)
	case from < 0 || from >= to:
		return nil, rpc.Errorf(api.Invalid, "there is nothing from %d to %d: FROM must be at least 0, and less than TO", from, to)
	case stage > len(r.job.Plan.Stages) || !model.IsScanStage(r.job.StagePlan(stage)):
		return nil, rpc.Errorf(api.Invalid, "job %s has no stage %d that reads files", r.jobName, stage)
	case len(r.job.StagePlan(stage).Reads) > 0:
		return nil, rpc.Errorf(api.Conflict, "this batch of job %s also reads the outputs of other stages: it can be replayed only if it has failed, while the job is running or paused", r.jobName)
	}
	return r.buildLeaseForLocalReplay(model.Range{Job: r.job.ID, Stage: stage, From: from, To: to}), nil
}

func noPlanError(job string) error {
	return rpc.Errorf(api.Conflict, "job %s has not been planned, so it has no batches to replay", job)
}

// failedBatchLease returns the lease of the job's failed batch. In a running job, this is a batch that is currently
// failing. In an ended job, it is the batch that made the job fail.
func (r *replayBatchFinder) failedBatchLease() (*workpb.Lease, error) {
	if lease := r.l.ledger.FailedBatchLease(r.job.ID); lease != nil {
		return lease, nil
	}

	failure := r.job.Failure
	failedRange := model.RangeFromProto(failure.GetRange())
	switch {
	case failure == nil:
		return nil, rpc.Errorf(api.Conflict, "no batch of job %s has failed: name the batch to replay as FILE:FROM-TO, or a failed invocation as letter N", r.jobName)
	case failedRange.To == 0:
		return nil, rpc.Errorf(api.Conflict, "job %s did not end because of a batch (%s): name the batch to replay as FILE:FROM-TO", r.jobName, cmp.Or(failure.Reason, "it was cancelled"))
	case failedRange.Stage == 0:
		return nil, rpc.Errorf(api.Conflict, "job %s failed when it was planned, before it had any batch; millrace run --explain plans it here", r.jobName)
	case failedRange.Stage > len(r.job.Plan.Stages):
		return nil, rpc.Errorf(api.Conflict, "the batch that ended the retry of job %s can't be replayed, because its stage is no longer in the job's plan", r.jobName)
	case failure.Kind == model.KindMerge || len(model.StageReads(r.job.Plan, failedRange.Stage)) > 0:
		return nil, rpc.Errorf(api.Conflict, "the batch that ended job %s read the output of stage %s: it can be replayed only while the job is running or paused", r.jobName, r.inputStageName(failure))
	}

	lease := r.buildLeaseForLocalReplay(failedRange)
	// Use the splits that the failure has recorded only if they cover the whole batch, and name their files.
	var splitsSize int64
	for _, split := range failure.Splits {
		splitsSize += split.To - split.From
	}
	if splitsSize == int64(failedRange.To-failedRange.From) && r.job.Plan.FileList == nil {
		lease.Splits = failure.Splits
	}
	lease.Kind = failure.Kind
	lease.Batch = failure.Batch
	lease.Attempt = failure.Attempt
	return lease, nil
}

// inputStageName returns the name of the stage that produced a failed batch's input. If there are several such stages,
// it names the first.
func (r *replayBatchFinder) inputStageName(f *facts.JobFailure) string {
	stage := int(f.Range.Stage)
	if f.Kind != model.KindMerge {
		if first := model.StageReads(r.job.Plan, stage)[0].Stages; len(first) > 0 {
			stage = int(first[0])
		}
	}
	return r.job.StagePlan(stage).Name
}

// buildLeaseForLocalReplay builds a synthetic lease for a range. The lease is never granted.
func (r *replayBatchFinder) buildLeaseForLocalReplay(inputRange model.Range) *workpb.Lease {
	maxBad := r.job.BadRecordLimit()
	deadLetterBudget := maxBad.AllowedCount(float64(inputRange.To - inputRange.From))
	if maxBad.MaxFraction > 0 {
		deadLetterBudget++
	}
	timeout := r.job.StepLimits().CombinedForBatch(r.job.StagePlan(inputRange.Stage)).GetTimeout()
	return &workpb.Lease{
		Fence:            &workpb.Fence{},
		Kind:             model.KindProcess,
		Range:            inputRange.Proto(),
		Batch:            1,
		Attempt:          1,
		Slots:            1,
		DeadLetterBudget: deadLetterBudget,
		Timeout:          timeout,
	}
}
