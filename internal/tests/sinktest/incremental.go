package sinktest

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// PlanIncrementalJob returns an incremental job whose plan has a draft of the job's bookmark.
func PlanIncrementalJob(ctx context.Context, b sink.BookmarkCommitter, to *pb.Sink) (*workpb.JobContext, error) {
	job := newIncrementalJob(to)
	draft, err := b.OpenDraft(ctx, job)
	if err != nil {
		return nil, err
	}
	job.Plan = &workpb.Plan{Bookmark: draft.BookmarkDraft}
	return job, nil
}

func newIncrementalJob(to *pb.Sink) *workpb.JobContext {
	return &workpb.JobContext{JobId: strings.ToLower(rand.Text()), Spec: &pb.JobSpec{Incremental: true, Sink: to}}
}

// ApplyCommit runs the last step of a job's commit. The input is the list of files to commit or, for a sink that sends
// its results, the lines to send.
func ApplyCommit(ctx context.Context, b sink.BookmarkCommitter, job *workpb.JobContext, input []byte) error {
	a := &processor.Attempt{ReportRead: func(int64, int64) {}, SetStatus: func(string) {}, UpstreamInputs: []processor.UpstreamInput{{}}}
	part := processor.Part{OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(input)), nil }}
	return b.NewCommitStep(job, &workpb.CommitStep{
		Phase: workpb.CommitPhase_COMMIT_PHASE_PLACE,
	})(ctx, a, processor.Input{Parts: []processor.Part{part}}, nil)
}

// NextCommitOrNoteKind plans an incremental job for an output, and returns the number that the job's commit would have.
// If planning refuses the output, it returns the kind of the error's first note instead. If the job would warn that the
// output was refilled, it returns the kind of that warning.
func NextCommitOrNoteKind(ctx context.Context, b sink.BookmarkCommitter, to *pb.Sink) string {
	draft, err := b.OpenDraft(ctx, newIncrementalJob(to))
	if failed, is := errors.AsType[*processor.Failure](err); is && len(failed.Detail.GetNotes()) > 0 {
		return failed.Detail.GetNotes()[0].GetKind()
	} else if err != nil {
		return err.Error()
	} else if draft.WasOutputReplaced {
		return "table_refilled"
	}
	return fmt.Sprint(draft.GetMarker().GetNumber())
}
