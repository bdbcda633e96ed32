package agent

import (
	"context"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Increment makes a worker run one job of an incremental run. The worker stages the job's output, and the
// run puts it in place or removes it.
type Increment struct {
	// Input is the part of the source that the job reads.
	Input *planner.Increment
	// Name and Sink replace the job's ID and sink in all attempts. The staged output therefore outlives the
	// job, whose end removes only what is staged under its own ID.
	Name string
	Sink *pb.Sink
	// Original is the Name of the job that this one retries, if any. A table knows the job's rows by it.
	Original string
	// Commits are the job's earlier commits, under their own names.
	Commits []*workpb.Commit
	// Replaceable is as in sink.FileTarget.AllowReplacing.
	Replaceable func(name string) bool
	// Staged gets the list of staged files. It runs instead of the step that moves them into place.
	Staged func(context.Context, *workpb.JobContext, *workpb.CommitList) error

	revised sync.Map // the results of revise, by the context's digest
}

// revise returns the context that a job's attempts get.
func (n *Increment) revise(job *workpb.JobContext) *workpb.JobContext {
	if known, ok := n.revised.Load(job.GetDigest()); ok {
		return known.(*workpb.JobContext)
	}
	job = proto.CloneOf(job)
	job.JobId, job.Retry, job.Spec.Sink = n.Name, 0, n.Sink
	job.Writer, job.Commits, job.Retriable = n.Original, nil, false
	if job.GetRepair() == workpb.Repair_REPAIR_REPLACE { // otherwise readers may have moved the earlier files away
		job.Commits = n.Commits
	}
	n.revised.Store(job.GetDigest(), job)
	return job
}

// commit makes the step for one phase of a commit. For a nil Increment, that is the usual step.
func (n *Increment) commit(to sink.Target, job *workpb.JobContext, step *workpb.CommitStep) processor.Step {
	if n != nil && step.GetPhase() == workpb.CommitPhase_COMMIT_PHASE_PLACE {
		return sink.NewPlaceStep(func(ctx context.Context, list *workpb.CommitList) error { return n.Staged(ctx, job, list) })
	}
	if folder, ok := to.(sink.FileTarget); ok && n != nil {
		folder.AllowReplacing(n.Replaceable)
	}
	return sink.NewCommit(to, step)
}

// input returns Input, or nil for a nil Increment.
func (n *Increment) input() *planner.Increment {
	if n == nil {
		return nil
	}
	return n.Input
}
