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

const (
	// maxReceiptBytes limits ConfirmResultRequest.receipt.
	maxReceiptBytes = 4 << 10
	// maxBookmarkChangeBytes limits the total output of the stages that report a job's changes to its bookmark. These
	// outputs are small, because they contain only the names of objects.
	maxBookmarkChangeBytes = 16 << 20
)

// ConfirmResult commits the bookmark of a job whose result goes to the client.
func (s *jobService) ConfirmResult(ctx context.Context, r *pb.ConfirmResultRequest) (*pb.ConfirmResultResponse, error) {
	if len(r.GetReceipt()) > maxReceiptBytes {
		return nil, rpc.Errorf(api.Invalid, "the receipt has %d bytes; at most %d are allowed", len(r.GetReceipt()), maxReceiptBytes)
	}
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionModify)
	if err != nil {
		return nil, err
	}
	c, err := callLoopWithJob(ctx, l, id, func(sj *state.Job) (*pendingBookmarkCommit, error) { return prepareBookmarkCommit(sj, r) })
	if err != nil {
		return nil, err
	}
	c.result.Changes, err = s.c.readBookmarkChanges(ctx, c.changeOutputs)
	if err != nil {
		return nil, err
	}
	err = bookmark.Confirm(ctx, s.c.config.Store, c.draft, c.result)
	return &pb.ConfirmResultResponse{}, bookmarkAPIError(c.draft.GetMarker().GetId(), err)
}

// pendingBookmarkCommit is a commit to a bookmark that waits until the job's client calls ConfirmResult.
type pendingBookmarkCommit struct {
	draft         *workpb.BookmarkDraft
	result        bookmark.Result
	changeOutputs []*workpb.Output
}

func prepareBookmarkCommit(sj *state.Job, r *pb.ConfirmResultRequest) (*pendingBookmarkCommit, error) {
	d := sj.Plan.GetBookmark()
	user := sj.Settings.User
	switch {
	case !sj.IsIncremental() || wire.HasExternalOutput(sj.EncodedSpec):
		return nil, rpc.Errorf(api.Invalid, "job %s needs no confirmation: only an incremental job without a sink does", r.GetId())
	case sj.Phase != state.PhaseDone || d.GetMarker().GetTag() != r.GetCommit():
		return nil, rpc.Errorf(api.Conflict, "job %s is not done, or was retried since you read it: read its result again", r.GetId())
	case d.GetOwner() != user || d.GetMarker().GetId() != bookmark.NamedID(user, wire.DecodeSpec(sj.EncodedSpec).GetBookmark()):
		return nil, rpc.Errorf(api.Forbidden, "a worker has planned job %s with another bookmark: tell an operator", r.GetId())
	}
	c := &pendingBookmarkCommit{
		draft:  d,
		result: bookmark.Result{Receipt: r.GetReceipt(), LeftOut: sj.BookmarkOmissions()},
	}
	for n, stage := range sj.Stages[:sj.ResultStageIndex()] {
		for _, span := range stage.DoneRanges.List {
			if sj.KeepsOutputsForClient(n) && span.Value != nil {
				c.changeOutputs = append(c.changeOutputs, span.Value)
			}
		}
	}
	return c, nil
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
