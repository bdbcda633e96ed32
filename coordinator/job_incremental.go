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

// Each run of an incremental job is a new job, which processes only the input that its bookmark doesn't record yet. If
// the previous run is unfinished, the submission first continues that run, so that its finished batches are not lost.
// SubmitJob prepares this retry in advance, and the ledger applies it together with the submission.

// prepareIncrementalRetry finds the unfinished incremental job that a submission should continue, and prepares a retry
// of it. It returns nil if there is no such job, or if the submission's limits and code can't be applied to that job.
func (l *leader) prepareIncrementalRetry(
	ctx context.Context, submission ledger.JobSubmitted, r *pb.SubmitJobRequest,
) (*preparedRetry, error) {
	if !submission.Settings.Identity.GetIncremental() {
		return nil, nil
	}

	id, err := runOnEventLoop(ctx, l, func() (model.JobID, error) {
		job := l.ledger.State().FindResumableJobForBookmark(submission.Settings)
		if job == nil || l.ledger.State().SubmissionKey(submission.Settings.User, submission.Key) != nil {
			return 0, nil
		}
		if action, err := retries.Decide(retries.ByBookmark, nil, l.buildRetryInfo(job)); action != retries.Resume {
			return 0, err
		}
		return job.ID, nil
	})
	if err != nil || id == 0 {
		return nil, err
	}

	retry, err := l.prepareRetry(ctx, id, &pb.RetryJobRequest{Like: r.GetSpec(), Programs: r.GetUploads(), User: r.GetUser()})
	if err != nil {
		if slices.Contains([]api.Code{api.Invalid, api.Conflict, api.NotFound}, api.CodeOf(err)) {
			return nil, nil // the earlier job can't be continued, which is no reason to refuse the new one
		}
		return nil, err
	}
	// Don't continue the earlier job if it would need changed programs, because the client uploads them only to
	// the new job.
	if retry.Revision.GetAwaitsUploads() {
		return nil, nil
	}

	// Only wait for the earlier job's cleanup here. submitToLedger applies the retry.
	return applyRetryAfterCleanup(ctx, l, retry, func(*state.Job) (*preparedRetry, error) { return retry, nil })
}

// isPreparedRetryCurrent reports whether the job has stayed unchanged since the retry was prepared.
func (l *leader) isPreparedRetryCurrent(retry *preparedRetry) bool {
	job := l.ledger.State().Job(retry.Job)
	return job != nil && !retry.wasJobUnfinished && job.FactCountAtLastReset == retry.jobVersion
}

// addContinuedJobToView describes in the view the earlier job that a job continues, if there is one.
func (l *leader) addContinuedJobToView(view *pb.Job, job *state.Job) {
	id := model.JobID(job.Settings.ContinuedJob)
	if id == 0 {
		return
	}
	view.EarlierJob = l.idCodec.format(id)
	view.Notes = append(view.Notes, note.ContinuedJob.New("job", view.EarlierJob))

	switch earlier := l.ledger.State().Job(id); {
	case earlier == nil: // forgotten
	case earlier.IsResumable && view.Failure != nil && earlier.EndedAt == job.EndedAt:
		view.Failure.Message = "job " + view.EarlierJob + ", which this run has continued, failed again: " + view.Failure.Message
	case earlier.Phase == state.PhaseDone && earlier.HasBadRecords():
		view.Notes = append(view.Notes, note.EarlierDeadLetters.New("job", view.EarlierJob))
	}
}

// hasBookmarkAdvanced reports whether another job has committed to the bookmark since the draft was made for it.
func (c *Coordinator) hasBookmarkAdvanced(ctx context.Context, draft *workpb.BookmarkDraft) bool {
	_, err := bookmark.ReopenDraft(ctx, c.config.Store, draft)
	return errors.Is(err, bookmark.ErrConcurrentChange)
}
