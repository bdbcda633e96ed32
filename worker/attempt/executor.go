package attempt

import (
	"context"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// runExecutorLease runs a stream's step as an executor. It sends its results, counts and bad records to the driver, so the
// outcome contains none of these.
func (r *Runner) runExecutorLease(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.Files, progress *ProgressTracker) error {
	if steps := job.GetStage().GetSteps(); len(steps) != 1 || steps[0].GetStream() == nil {
		return processor.Fatal("stage %s is no stream, and has no executors", job.GetStage().GetName())
	}
	stage, err := r.acquireStage(lease, job)
	if err != nil {
		return err
	}
	defer r.stageCache.release(stage)
	b := &batchRun{runner: r, lease: lease, job: job, progress: progress}
	defer b.removeTempDir()
	b.initStepAttempt(files, nil)
	b.stepAttempt.Executes = true
	return chain.Run(ctx, &b.stepAttempt, stage.stepChain, processor.Input{}, nil)
}
