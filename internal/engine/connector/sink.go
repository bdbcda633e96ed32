package connector

import (
	"cmp"
	"context"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// NewSink returns a job's sink, or nil if the result goes to the client.
func (e Env) NewSink(job *workpb.JobContext) sink.Sink {
	for _, c := range connectorsForKind(connectorspec.KindForSink(job.GetSpec().GetSink())) {
		if c.NewSink == nil {
			continue
		}
		if to := c.NewSink(e, job); to != nil {
			return to
		}
	}
	return nil
}

// NewStagedSink returns a job's sink if that sink has a staging area, and otherwise nil. It always returns nil for a
// stream.
func (e Env) NewStagedSink(job *workpb.JobContext) sink.StagedTarget {
	if to, stages := e.NewSink(job).(sink.StagedTarget); stages && job.GetSpec().GetFollow() == nil {
		return to
	}
	return nil
}

// DetectTableFormat returns the format of the table in an output folder, or the unspecified format if there is no
// table. It ignores errors, because the checks for a plain output folder report them later.
func (e Env) DetectTableFormat(ctx context.Context, to *pb.Sink) (found pb.Format) {
	for _, c := range registry {
		if c.DetectTableFormat != nil {
			found = cmp.Or(found, c.DetectTableFormat(ctx, e, to))
		}
	}
	return found
}

// DiscardStagedOutput removes any output that an ended job has staged.
func (e Env) DiscardStagedOutput(ctx context.Context, job *workpb.JobContext) error {
	if err := e.CheckSinkDriver(ctx, job.GetSpec().GetSink()); err != nil {
		return err
	}
	to := e.NewStagedSink(job)
	if to == nil {
		return nil
	}

	// A job without a plan doesn't show whether its output folder is a table.
	if _, isFolder := to.(sink.OutputFolder); isFolder && job.GetPlan().GetFileEncoding() == nil {
		if found := e.DetectTableFormat(ctx, job.GetSpec().GetSink()); found != pb.Format_FORMAT_UNSPECIFIED {
			job = proto.CloneOf(job)
			job.Spec.Sink.Format = found
			to = e.NewStagedSink(job)
		}
	}
	return to.Discard(ctx)
}
