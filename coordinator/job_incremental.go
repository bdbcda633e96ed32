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
	// maxChangesBytes limits the total output of the stages that report a job's changes to its bookmark. These
	// outputs are small, because they contain only the names of objects.
	maxChangesBytes = 16 << 20
)

// continuation finds the unfinished incremental job that a submission should continue, and prepares a retry of it.
// It returns nil if there is no such job, or if the submission's limits and code can't be applied to that job.
func (l *leader) continuation(ctx context.Context, e ledger.JobSubmitted, r *pb.SubmitJobRequest) (*change, error) {
	if !e.Settings.Identity.GetIncremental() {
		return nil, nil
	}
	id, err := ask(ctx, l, func() (model.JobID, error) {
		sj := l.ledger.State().FindJobToContinue(e.Settings)
		if sj == nil || l.ledger.State().SubmissionKey(e.Settings.User, e.Key) != nil {
			return 0, nil
		}
		if action, err := retries.Decide(retries.ByBookmark, nil, l.forRetry(sj)); action != retries.Continue {
			return 0, err
		}
		return sj.ID, nil
	})
	if err != nil || id == 0 {
		return nil, err
	}
	c, err := l.revise(ctx, id, &pb.RetryJobRequest{Like: r.GetSpec(), Programs: r.GetUploads(), User: r.GetUser()})
	switch {
	case err != nil && slices.Contains([]api.Code{api.Invalid, api.Conflict, api.NotFound}, api.CodeOf(err)):
		return nil, nil
	// Don't continue the earlier job if it would need changed programs, because the client uploads them only to
	// the new job.
	case err != nil, c.Revision.GetUploading():
		return nil, err
	}
	return whenReady(ctx, l, c, func(*state.Job) (*change, error) { return c, nil })
}

// isCurrent reports whether the job has stayed unchanged since the retry c was prepared.
func (l *leader) isCurrent(c *change) bool {
	sj := l.ledger.State().Job(c.Job)
	return sj != nil && !c.live && sj.RequiredFacts == c.requiredFacts
}

// describeEarlier checks whether a job continues an earlier job. If so, it describes the earlier job in the view.
func (l *leader) describeEarlier(view *pb.Job, sj *state.Job) {
	id := model.JobID(sj.Settings.Earlier)
	if id == 0 {
		return
	}
	view.EarlierJob = l.names.name(id)
	view.Notes = append(view.Notes, note.ContinuedJob.New("job", view.EarlierJob))
	switch earlier := l.ledger.State().Job(id); {
	case earlier == nil:
	case earlier.IsResumable && view.Failure != nil && earlier.EndedAt == sj.EndedAt:
		view.Failure.Message = "job " + view.EarlierJob + ", which this run has continued, failed again: " + view.Failure.Message
	case earlier.Phase == state.PhaseDone && earlier.HasBadRecords():
		view.Notes = append(view.Notes, note.EarlierDeadLetters.New("job", view.EarlierJob))
	}
}

// isOvertaken reports whether another job has committed to the bookmark since the draft d was made for it.
func (c *Coordinator) isOvertaken(ctx context.Context, d *workpb.BookmarkDraft) bool {
	_, err := bookmark.Continue(ctx, c.config.Store, d)
	return errors.Is(err, bookmark.ErrMovedOn)
}

// confirmation is a commit to a bookmark that waits until the job's client calls ConfirmResult.
type confirmation struct {
	draft   *workpb.BookmarkDraft
	result  bookmark.Result
	changes []*workpb.Output
}

// ConfirmResult commits the bookmark of a job whose result goes to the client.
func (s *jobService) ConfirmResult(ctx context.Context, r *pb.ConfirmResultRequest) (*pb.ConfirmResultResponse, error) {
	if len(r.GetReceipt()) > maxReceiptBytes {
		return nil, rpc.Errorf(api.Invalid, "the receipt has %d bytes; at most %d are allowed", len(r.GetReceipt()), maxReceiptBytes)
	}
	l, id, err := s.c.jobOf(ctx, r.GetId(), toChange)
	if err != nil {
		return nil, err
	}
	c, err := askJob(ctx, l, id, func(sj *state.Job) (*confirmation, error) { return confirmationOf(sj, r) })
	if err != nil {
		return nil, err
	}
	c.result.Changes, err = s.c.readChanges(ctx, c.changes)
	if err != nil {
		return nil, err
	}
	err = bookmark.Confirm(ctx, s.c.config.Store, c.draft, c.result)
	return &pb.ConfirmResultResponse{}, bookmarkError(c.draft.GetMarker().GetId(), err)
}

func confirmationOf(sj *state.Job, r *pb.ConfirmResultRequest) (*confirmation, error) {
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
	c := &confirmation{
		draft:  d,
		result: bookmark.Result{Receipt: r.GetReceipt(), LeftOut: sj.BookmarkOmissions()},
	}
	for n, g := range sj.Stages[:sj.ResultStageIndex()] {
		for _, x := range g.DoneRanges.List {
			if sj.KeepsOutputsForClient(n) && x.Value != nil {
				c.changes = append(c.changes, x.Value)
			}
		}
	}
	return c, nil
}

// readChanges reads and decodes the outputs of the stages that report a job's changes to its bookmark.
func (c *Coordinator) readChanges(ctx context.Context, outputs []*workpb.Output) ([]*workpb.BookmarkChange, error) {
	var data bytes.Buffer
	buffer := c.newFrameBuffer(ctx)
	defer buffer.close()
	for _, o := range outputs {
		err := c.frames(ctx, o, &buffer, func(frame []byte) error {
			if data.Len()+len(frame) > maxChangesBytes {
				return damaged(o, errors.New("it has too many changes to the bookmark"))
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
