package attempt

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/exchange"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// runMergeLease combines a lease's inputs into one output. If the inputs are sorted by key, it merges them in key
// order. Otherwise it runs the stage's combine step on them.
func (r *Runner) runMergeLease(
	ctx context.Context,
	lease *workpb.Lease,
	job *workpb.JobContext,
	files *uploads.JobFiles,
	progress *ProgressTracker,
	outcome *workpb.Outcome,
) error {
	if job.GetStage().GetOutput() != workpb.OutputKind_OUTPUT_KIND_KEYED {
		return r.runProcessLease(ctx, lease, job, files, progress, outcome)
	}

	name := jobdata.OutputName(lease.GetRange(), lease.GetFence())
	merged, err := exchange.Merge(ctx, r.outputStore(ctx), name, lease.GetInputs(), progress.addInputRead)
	outcome.Output = merged // even after an error, so that Run deletes it
	outcome.Counters = &pb.Counters{RecordsOut: merged.GetRecords(), BytesOut: merged.GetBytes()}
	if err != nil {
		return err
	}
	return ctx.Err()
}
