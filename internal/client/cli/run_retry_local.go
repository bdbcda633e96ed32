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
)

// retryLocal continues a local run in this process. If the user gave no value for a resource limit, it uses the
// value from the previous run.
func (a *app) retryLocal(
	ctx context.Context, past *journal.Journal, changes *pb.RetryJobRequest, o *runOptions, report *reportOptions,
) (err error) {
	if cmp.Or(o.IfChanged, runner.Keep) != runner.Keep {
		return usage("a retry keeps the finished batches, so --if-changed can only be keep: to start again, use millrace run")
	}
	if err := past.Lock(ctx); err != nil {
		return failed(err)
	}
	defer past.Unlock()
	o.Retries, err = runner.Reopen(ctx, past, changes)
	if err != nil {
		return new(reporter).withStatus(err)
	}
	had := past.Resources
	o.Slots = cmp.Or(o.Slots, int(had.GetSlots()))
	o.MemoryBytes = cmp.Or(o.MemoryBytes, had.GetMemoryBytes())
	// Without --ssh, reuse the previous hosts. An empty --ssh moves the job back to this machine.
	if !o.hostsFlag.Changed {
		o.hosts = had.GetHosts()
	}
	o.gpuDevices = cmp.Or(o.gpuDevices, had.GetGpuDevices())
	o.exchangePort = cmp.Or(o.exchangePort, had.GetExchangePort())
	o.Files = slices.Concat(had.GetFiles(), o.Files)

	if err := report.restore(past); err != nil {
		return err
	}
	return a.run(ctx, &newJob{Job: &jobflags.Job{Spec: o.Retries.Spec}, report: *report}, o)
}

// withRetryAdvice extends the error for an output file that already exists. If the file holds the partial result
// of the newest job that was started in this directory, it adds the advice to retry that job. Running the job
// again with --overwrite would repeat all of its work.
func withRetryAdvice(ctx context.Context, refusal error, o *runOptions) error {
	version := runner.FileVersion(o.OutputFile)
	exit, isExit := errors.AsType[*exitError](refusal)
	if version == "" || !isExit {
		return refusal
	}
	journals, err := journal.Existing(ctx, o.Store)
	if err != nil {
		return refusal
	}
	defer journals.Close()
	last, err := journals.Newest(ctx, ".", nil)
	if err != nil || !last.Job.GetRetriable() || last.Output.GetReplaces() != version {
		return refusal
	}
	hint := retryHint(last.Job, location.Redacted(o.Store))
	return &exitError{exit.status, fmt.Errorf("%w\n  its job is incomplete; %s", refusal, hint.GetText())}
}
