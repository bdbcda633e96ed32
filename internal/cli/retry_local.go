package cli

import (
	"cmp"
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/record"
	"github.com/millrace/millrace/internal/runner"
)

// retryLocal continues a run in this process. The resources that the options leave open are those of the last run.
func (a *app) retryLocal(ctx context.Context, rec *record.Record, changes *pb.RetryJobRequest, o *runOptions, report *reportOptions) (err error) {
	if o.IfChanged == runner.Restart {
		return usage("a retry keeps the finished batches: to start again, use millrace run")
	}
	if err := rec.Lock(ctx); err != nil {
		return failed(err)
	}
	defer rec.Unlock()
	if o.Retries, err = runner.Reopen(ctx, rec, changes); err != nil {
		return new(reporter).withStatus(err)
	}
	had := rec.Resources
	o.Slots, o.MemoryBytes = cmp.Or(o.Slots, int(had.GetSlots())), cmp.Or(o.MemoryBytes, had.GetMemoryBytes())
	if !o.hostsFlag.Changed { // an empty value brings the job back to this machine
		o.hosts = had.GetHosts()
	}
	o.gpuDevices = cmp.Or(o.gpuDevices, had.GetGpuDevices())
	o.Files = slices.Concat(had.GetFiles(), o.Files)

	if err := report.restore(rec); err != nil {
		return err
	}
	return a.run(ctx, &newJob{Job: &jobflags.Job{Spec: o.Retries.Spec}, report: *report}, o)
}
