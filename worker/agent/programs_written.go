package agent

import (
	"context"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// withWriteCheck makes a step warn if it writes files among its job's uploads, which the worker will delete.
func (a *Agent) withWriteCheck(step processor.Step, job *workpb.JobContext) processor.Step {
	return writeCheckStep{Step: step, uploads: a.runner.Uploads.Of(context.Background(), job)}
}

type writeCheckStep struct {
	processor.Step
	uploads *uploads.Files
}

// Run runs a batch, and then searches the working directory.
func (s writeCheckStep) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	err := s.Step.Run(ctx, a, in, out)
	command.WarnOfDeletion(a, s.uploads.FindWritten())
	return err
}
