package attempt

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// runPlanLease plans a job, and returns the plan in a form that can be sent to the coordinator.
func (r *Runner) runPlanLease(
	ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.JobFiles, progress *ProgressTracker,
) (*workpb.Plan, error) {
	onWait := func(notes []*pb.Note) { progress.setStreamStatus(&pb.StreamStatus{Notes: notes}, nil) }
	plan, err := r.PlanJob(ctx, job, files, lease, onWait)
	if err != nil {
		return nil, err
	}
	if err := r.moveLargeFileListToStore(ctx, lease, job, plan); err != nil {
		return nil, err
	}
	return plan, stampVersionAndCheckPlan(plan)
}

// stampVersionAndCheckPlan adds the plan's version to the requirements of its stages, and checks the plan.
func stampVersionAndCheckPlan(plan *workpb.Plan) error {
	for _, stage := range plan.GetStages() {
		if !slices.Contains(stage.GetRequires(), protocol.PlanVersionRequirement()) {
			stage.Requires = append(stage.Requires, protocol.PlanVersionRequirement())
		}
	}
	return checkPlanIsSendable(plan)
}

// maxPlanBytes limits a plan, in bytes, so that it fits into a message of 64 MiB.
const maxPlanBytes = 60 << 20

// checkPlanIsSendable refuses a plan that can't be sent in a gRPC message. Such a plan would break every session that
// tried to send it.
func checkPlanIsSendable(plan *workpb.Plan) error {
	encoded, err := proto.Marshal(plan)
	if err != nil {
		return processor.Fatal("the plan contains a name that is not UTF-8, such as a column name: %v", err)
	}
	if len(encoded) > maxPlanBytes {
		fileCount := max(len(plan.GetFragments()), int(plan.GetFileList().GetFiles()))
		return processor.Fatal("the plan is too large, with %d bytes for %d files (at most %d bytes): "+
			"give the files in several jobs, or join small ones", len(encoded), fileCount, maxPlanBytes)
	}
	return nil
}

// NewPlannerTrialAttempt returns a single-slot attempt with which the planner can try out a step. The first bad record
// fails the attempt.
func (r *Runner) NewPlannerTrialAttempt(job *workpb.JobContext) *processor.Attempt {
	return &processor.Attempt{
		JobID:         job.GetJobId(),
		TimeZone:      job.GetSpec().GetTimeZone(),
		Threads:       1,
		MemoryBytes:   r.usableMemoryBytes(job) / int64(r.Slots),
		ReportRead:    func(int64, int64) {},
		SkipBadRecord: func(bad *processor.BadRecord) error { return errors.New(bad.Reason) },
	}
}
