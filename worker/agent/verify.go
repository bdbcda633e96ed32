package agent

import (
	"context"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/planner"
	"github.com/millrace/millrace/worker/source"
)

// verify checks a lease's steps and files against the job's spec. They come from the
// worker that planned the job, which this worker does not trust.
func (a *Agent) verify(ctx context.Context, lease *pb.Lease, job *pb.JobContext) error {
	scope, err := a.verifyContext(ctx, job)
	if err != nil {
		return err
	}
	if len(a.runner.Uploads.Of(ctx, job).Inputs()) > 0 {
		return nil // paths are looked up among the uploads, and never opened
	}
	for _, split := range lease.GetSplits() {
		if path := split.GetSource().GetPath(); path != "" && !scope.Contains(path) {
			return planner.Forged("it reads %s, which is not in the job's source", path)
		}
	}
	return nil
}

// verifyContext checks each context once, and returns the scope of the files that its stage scans.
func (a *Agent) verifyContext(ctx context.Context, job *pb.JobContext) (*source.Scope, error) {
	if scope, ok := a.verified.Load(job.GetDigest()); ok {
		return scope.(*source.Scope), nil
	}
	if err := planner.Verify(ctx, job, planner.Deps{Roots: a.config.Roots, Queries: a.engine.Planner, Uploads: a.runner.Uploads.Of(ctx, job)}); err != nil {
		return nil, err
	}
	scanned, _ := api.Scanned(job)
	scope, err := source.ScopeOf(scanned)
	if err == nil {
		a.verified.Store(job.GetDigest(), scope)
	}
	return scope, err
}
