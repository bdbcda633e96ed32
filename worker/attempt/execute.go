package attempt

import (
	"context"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// execute runs a stream's step as an executor. It sends its results, counts and bad records to the driver, so the
// outcome contains none of these.
func (r *Runner) execute(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext, files *uploads.Files, live *Live) error {
	if steps := job.GetStage().GetSteps(); len(steps) != 1 || steps[0].GetStream() == nil {
		return processor.Fatal("stage %s is no stream, and has no executors", job.GetStage().GetName())
	}
	stage, err := r.stage(lease, job)
	if err != nil {
		return err
	}
	defer r.stages.release(stage)
	b := &batch{runner: r, lease: lease, job: job, live: live}
	defer b.removeTempDir()
	b.describe(files, nil)
	b.attempt.Executes = true
	return chain.Run(ctx, &b.attempt, stage.links, processor.Input{}, nil)
}
