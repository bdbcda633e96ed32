package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/contract/advice"
)

// resumeLocalRun continues a local run in this process. If the user gave no value for a resource limit, it uses the
// value from the previous run.
func (a *app) resumeLocalRun(
	ctx context.Context, past *journal.Journal, changes *pb.RetryJobRequest, o *runOptions, report *reportOptions,
) (err error) {
	if o.IfChanged != "" && o.IfChanged != runner.IfChangedKeep {
		return usageErrorf("a retry keeps the finished batches, so --if-changed can only be keep: to start again, use millrace run")
	}

	if err := past.Lock(ctx); err != nil {
		return failureError(err)
	}
	defer past.Unlock()
	o.RunToRetry, err = runner.PrepareLocalRetry(ctx, past, changes)
	if err != nil {
		return new(jobReporter).withExitStatus(err)
	}

	previous := past.Resources
	o.Slots = cmp.Or(o.Slots, int(previous.GetSlots()))
	o.MemoryBytes = cmp.Or(o.MemoryBytes, previous.GetMemoryBytes())
	// Without --ssh, reuse the previous hosts. An empty --ssh moves the job back to this machine.
	if !o.sshFlag.Changed {
		o.sshHosts = previous.GetHosts()
	}
	o.gpuDevices = cmp.Or(o.gpuDevices, previous.GetGpuDevices())
	o.exchangePort = cmp.Or(o.exchangePort, previous.GetExchangePort())
	o.ExtraUploadPaths = slices.Concat(previous.GetFiles(), o.ExtraUploadPaths)

	if err := report.reuseOriginalOutput(past); err != nil {
		return err
	}
	return a.runLocalJob(ctx, &commandLineJob{Job: &jobflags.Job{Spec: o.RunToRetry.Spec}, report: *report}, o)
}

// withRetryAdvice extends the error for an output file that already exists. If the file holds the partial result
// of the newest job that was started in this directory, it adds the advice to retry that job. Running the job
// again with --overwrite would repeat all of its work.
func withRetryAdvice(ctx context.Context, refusal error, o *runOptions) error {
	version := runner.FileStatVersion(o.OutputFile)
	exit, isExit := errors.AsType[*exitError](refusal)
	if version == "" || !isExit {
		return refusal
	}

	journals, err := journal.OpenExisting(ctx, o.StoreURL)
	if err != nil {
		return refusal
	}
	defer journals.Close()
	last, err := journals.FindNewest(ctx, ".", nil)
	if err != nil || !last.Job.GetRetriable() || last.Output.GetReplaces() != version {
		return refusal
	}
	hint := advice.RetryCommandHint(last.Job, location.Redacted(o.StoreURL))
	return &exitError{exit.status, fmt.Errorf("%w\n  its job is incomplete; %s", refusal, hint.GetText())}
}
