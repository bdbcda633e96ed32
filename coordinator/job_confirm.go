package coordinator

import (
	"bytes"
	"context"
	"errors"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// An incremental job normally commits its bookmark together with its output. If the result goes to the client instead,
// only the client knows when the result is safe. The bookmark therefore stays unchanged until the client has read the
// result and calls ConfirmResult, and a client that crashes earlier receives the same input again.

const (
	// maxReceiptBytes limits ConfirmResultRequest.receipt.
	maxReceiptBytes = 4 << 10
	// maxBookmarkChangeBytes limits the total output of the stages that report a job's changes to its bookmark. These
	// outputs are small, because they contain only the names of objects.
	maxBookmarkChangeBytes = 16 << 20
)

// ConfirmResult commits the bookmark of a job whose result goes to the client, or deletes a stream's results.
func (s *jobService) ConfirmResult(ctx context.Context, r *pb.ConfirmResultRequest) (*pb.ConfirmResultResponse, error) {
	if len(r.GetReceipt()) > maxReceiptBytes {
		return nil, rpc.InvalidFieldf("receipt", "the receipt has %d bytes; at most %d are allowed", len(r.GetReceipt()), maxReceiptBytes)
	}
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionModify)
	if err != nil {
		return nil, err
	}

	if len(r.GetResumeToken()) > 0 {
		return &pb.ConfirmResultResponse{}, l.confirmStreamResults(ctx, id, r)
	}

	commit, err := runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (*pendingBookmarkCommit, error) {
		return prepareBookmarkCommit(job, r)
	})
	if err != nil {
		return nil, err
	}
	commit.result.Changes, err = s.c.readBookmarkChanges(ctx, commit.bookmarkChangeOutputs)
	if err != nil {
		return nil, err
	}

	err = bookmark.CommitInOneStep(ctx, s.c.config.Store, commit.bookmarkDraft, commit.result)
	return &pb.ConfirmResultResponse{}, bookmarkAPIError(commit.bookmarkDraft.GetMarker().GetId(), err)
}

// pendingBookmarkCommit is a commit to a bookmark that waits until the job's client calls ConfirmResult.
type pendingBookmarkCommit struct {
	bookmarkDraft         *workpb.BookmarkDraft
	result                bookmark.JobResult
	bookmarkChangeOutputs []*workpb.Output
}

// prepareBookmarkCommit checks that the request may confirm the job, and collects what the commit needs from the
// ledger. It runs on the event loop.
func prepareBookmarkCommit(job *state.Job, r *pb.ConfirmResultRequest) (*pendingBookmarkCommit, error) {
	draft := job.Plan.GetBookmark()
	user := job.Settings.User
	switch {
	case job.Settings.IsStream:
		return nil, rpc.InvalidFieldf("resume_token", "resume_token is missing: set it to the token of the last commit that you have saved")
	case !job.IsIncremental() || wire.HasExternalOutput(job.EncodedSpec):
		return nil, rpc.InvalidFieldf("id", "job %s needs no confirmation: only an incremental job without a sink does", r.GetId())
	case job.Phase != state.PhaseDone || draft.GetMarker().GetTag() != r.GetCommit():
		return nil, rpc.Errorf(api.Conflict, "job %s is not done, or was retried since you read it: read its result again", r.GetId())
	// The draft comes from a worker, so check that it names the bookmark that the job's owner asked for.
	case draft.GetOwner() != user,
		draft.GetMarker().GetId() != bookmark.NamedID(user, wire.DecodeSpec(job.EncodedSpec).GetBookmark()):
		return nil, rpc.Errorf(api.Forbidden, "a worker has planned job %s with a bookmark other than the one that you asked for, so your progress was not saved: tell an operator", r.GetId())
	}

	commit := &pendingBookmarkCommit{
		bookmarkDraft: draft,
		result:        bookmark.JobResult{ClientFileReceipt: r.GetReceipt(), OmittedRecords: job.OmittedRecordsForBookmark()},
	}
	for index, stage := range job.Stages[:job.ResultStageIndex()] {
		for _, span := range stage.DoneRanges.List {
			if job.KeepsOutputsForClient(index) && span.Value != nil {
				commit.bookmarkChangeOutputs = append(commit.bookmarkChangeOutputs, span.Value)
			}
		}
	}
	return commit, nil
}

// readBookmarkChanges reads and decodes the outputs of the stages that report a job's changes to its bookmark.
func (c *Coordinator) readBookmarkChanges(ctx context.Context, outputs []*workpb.Output) ([]*workpb.BookmarkChange, error) {
	var data bytes.Buffer
	buffer := c.newFrameBuffer(ctx)
	defer buffer.release()

	for _, o := range outputs {
		err := c.forEachFrame(ctx, o, &buffer, func(frame []byte) error {
			if data.Len()+len(frame) > maxBookmarkChangeBytes {
				return damagedOutputError(o, errors.New("it has too many changes to the bookmark"))
			}
			data.Write(frame)
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	return bookmark.ReadChanges(&data)
}
