package coordinator

import (
	"context"
	"errors"
	"slices"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/retries"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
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
