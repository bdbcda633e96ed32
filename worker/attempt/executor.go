package attempt

import (
	"context"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// runStreamExecutorLease runs one of a stream's executors. A stream has one driver, which reads the input and commits
// the output, and any number of executors, which run the stateless steps for it. An executor receives its records from
// the driver and sends back its results, counts and bad records, so it has no input or output of its own and adds
// nothing to the outcome.
func (r *Runner) runStreamExecutorLease(
	ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.JobFiles, progress *ProgressTracker,
) error {
	if steps := job.GetStage().GetSteps(); len(steps) != 1 || steps[0].GetStream() == nil {
		return processor.Fatal("stage %s is not a stream, so it can't receive records from a stream's driver", job.GetStage().GetName())
	}

	stage, err := r.acquireStage(lease, job)
	if err != nil {
		return err
	}
	defer r.stageCache.release(stage)

	b := &batchRun{runner: r, lease: lease, job: job, progress: progress}
	defer b.removeTempDir()
	b.initStepAttempt(files, nil)
	b.stepAttempt.IsStreamExecutor = true
	return chain.Run(ctx, &b.stepAttempt, stage.stepChain, processor.Input{}, nil)
}
