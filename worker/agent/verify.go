package agent

import (
	"context"
	"os"
	"testing"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job's plan comes from whichever worker planned the job, and this worker doesn't trust that worker. Before it runs
// a lease, it therefore checks the plan's steps and files against the spec that the user submitted. The steps are
// part of the job's context, so their check is cached; the files are checked for every lease.

// verifyLease checks a lease's steps and files against the job's spec.
func (a *Agent) verifyLease(ctx context.Context, lease *workpb.Lease, job *workpb.JobContext) error {
	if err := a.checkServesUser(job); err != nil {
		return err
	}
	scope, err := a.verifyJobContext(ctx, job)
	if err != nil {
		return err
	}

	hasUploadedInputs := len(a.runner.Uploads.OpenJobFiles(ctx, job).Inputs()) > 0
	for _, split := range lease.GetSplits() {
		// An uploaded file needs no check. Its path is only looked up among the uploads, and is never opened.
		if hasUploadedInputs && !source.IsRemoteObject(source.ContainingFile(split.GetSource())) {
			continue
		}
		deps := planner.Deps{DataRoots: a.config.DataRoots, NetworkRules: a.config.NetworkRules}
		if err := planner.VerifyFragment(ctx, split.GetSource(), scope, "the job's source", deps); err != nil {
			return err
		}
	}
	return nil
}

// verifiesOwnPlans reports whether the worker inside `millrace run` verifies its own plans. It does so in tests, so
// that each test also shows that a cluster would accept the plans. Tests that start the real binary set
// MILLRACE_TEST_VERIFY. A host of --ssh can't verify plans, because the job's paths are relative to the user's folder.
func (a *Agent) verifiesOwnPlans() bool {
	inTest := testing.Testing() || os.Getenv("MILLRACE_TEST_VERIFY") != ""
	return inTest && a.config.DataRoots.Origin() == nil && !a.config.Console.onlyPrintsCommands()
}

// verifiedJobContext is a job's context that has passed verifyJobContext.
type verifiedJobContext struct {
	digest            string
	allowedInputScope *source.PathScope
}

// maxVerifiedContextsPerJob is how many verified contexts are cached for each job. One isn't enough, because each stage
// of a pipeline has its own context, and their leases alternate.
const maxVerifiedContextsPerJob = 16

// verifyJobContext checks a job's context against the job's spec, unless the context was checked recently. It returns
// the scope that the stage's input files must lie in.
func (a *Agent) verifyJobContext(ctx context.Context, job *workpb.JobContext) (*source.PathScope, error) {
	cached, _ := a.verifiedContextsByJob.Load(job.GetJob())
	latest, _ := cached.([]verifiedJobContext)
	for _, v := range latest {
		if v.digest == job.GetDigest() {
			return v.allowedInputScope, nil
		}
	}

	deps := planner.Deps{
		DataRoots:    a.config.DataRoots,
		NetworkRules: a.config.NetworkRules,
		OpenSQL:      a.sqlEngine.AcquirePlanner,
		DisableSQL:   a.config.NoSQL,
		Uploads:      a.runner.Uploads.OpenJobFiles(ctx, job),
	}
	if err := planner.VerifyStage(ctx, job, deps); err != nil {
		return nil, err
	}
	scanned, _ := protocol.ScannedSourceAndPlan(job)
	scope, err := source.NewPathScope(scanned)
	if err != nil {
		return nil, err
	}

	verified := verifiedJobContext{digest: job.GetDigest(), allowedInputScope: scope}
	kept := latest[:min(len(latest), maxVerifiedContextsPerJob-1)]
	a.verifiedContextsByJob.Store(job.GetJob(), append([]verifiedJobContext{verified}, kept...))
	return scope, nil
}
