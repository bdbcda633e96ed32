package coordinator

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/retries"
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

// prepareIncrementalRetry finds the unfinished incremental job that a submission should continue, and prepares a retry of it.
// It returns nil if there is no such job, or if the submission's limits and code can't be applied to that job.
func (l *leader) prepareIncrementalRetry(ctx context.Context, e ledger.JobSubmitted, r *pb.SubmitJobRequest) (*preparedRetry, error) {
	if !e.Settings.Identity.GetIncremental() {
		return nil, nil
	}
	id, err := callLoop(ctx, l, func() (model.JobID, error) {
		sj := l.ledger.State().FindJobToContinue(e.Settings)
		if sj == nil || l.ledger.State().SubmissionKey(e.Settings.User, e.Key) != nil {
			return 0, nil
		}
		if action, err := retries.Decide(retries.ByBookmark, nil, l.buildRetryInfo(sj)); action != retries.Continue {
			return 0, err
		}
		return sj.ID, nil
	})
	if err != nil || id == 0 {
		return nil, err
	}
	retry, err := l.prepareRetry(ctx, id, &pb.RetryJobRequest{Like: r.GetSpec(), Programs: r.GetUploads(), User: r.GetUser()})
	switch {
	case err != nil && slices.Contains([]api.Code{api.Invalid, api.Conflict, api.NotFound}, api.CodeOf(err)):
		return nil, nil
	// Don't continue the earlier job if it would need changed programs, because the client uploads them only to
	// the new job.
	case err != nil, retry.Revision.GetAwaitsUploads():
		return nil, err
	}
	return callWhenRetryReady(ctx, l, retry, func(*state.Job) (*preparedRetry, error) { return retry, nil })
}

// isRetryUpToDate reports whether the job has stayed unchanged since the retry c was prepared.
func (l *leader) isRetryUpToDate(retry *preparedRetry) bool {
	sj := l.ledger.State().Job(retry.Job)
	return sj != nil && !retry.wasJobLive && sj.RequiredFacts == retry.requiredFacts
}

// addEarlierJobToView checks whether a job continues an earlier job. If so, it describes the earlier job in the view.
func (l *leader) addEarlierJobToView(view *pb.Job, sj *state.Job) {
	id := model.JobID(sj.Settings.ContinuedJob)
	if id == 0 {
		return
	}
	view.EarlierJob = l.jobIDs.format(id)
	view.Notes = append(view.Notes, note.ContinuedJob.New("job", view.EarlierJob))
	switch earlier := l.ledger.State().Job(id); {
	case earlier == nil:
	case earlier.IsResumable && view.Failure != nil && earlier.EndedAt == sj.EndedAt:
		view.Failure.Message = "job " + view.EarlierJob + ", which this run has continued, failed again: " + view.Failure.Message
	case earlier.Phase == state.PhaseDone && earlier.HasBadRecords():
		view.Notes = append(view.Notes, note.EarlierDeadLetters.New("job", view.EarlierJob))
	}
}

// hasBookmarkAdvanced reports whether another job has committed to the bookmark since the draft d was made for it.
func (c *Coordinator) hasBookmarkAdvanced(ctx context.Context, d *workpb.BookmarkDraft) bool {
	_, err := bookmark.Continue(ctx, c.config.Store, d)
	return errors.Is(err, bookmark.ErrMovedOn)
}

// pendingBookmarkCommit is a commit to a bookmark that waits until the job's client calls ConfirmResult.
type pendingBookmarkCommit struct {
	draft         *workpb.BookmarkDraft
	result        bookmark.Result
	changeOutputs []*workpb.Output
}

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
