package journal

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
)

// A bookmark records which input an incremental job has processed. Bookmarks share the store with the journals, and the
// two refer to each other: if a run commits its output but leaves failed items, the bookmark lists the run among its
// kept jobs, and the run's header names the bookmark in AwaitedBy. That journal doesn't expire while the bookmark lists
// it, so that the failed items can still be retried.

// ObjectStore returns the whole store, which also holds the bookmarks. The caller must not close it.
func (s *Store) ObjectStore() store.Store { return s.objects }

// LockBookmark reserves a job's bookmark for this process. The lock only avoids wasted work. If two jobs reach the
// same bookmark under different names, both get a lock, but one fails at its commit.
func (s *Store) LockBookmark(ctx context.Context, h *journalpb.Header) (unlock func(), err error) {
	if h.Identity.GetBookmarkHash() == 0 {
		return func() {}, nil
	}

	unlock, err = AcquireLock(ctx, s.objects, s.pathOrURL, fmt.Sprintf("%s%x.", lockPrefix, h.Identity.GetBookmarkHash()))
	if !errors.Is(err, ErrLocked) {
		return unlock, err
	}

	busy := s.checkBookmarkUnused(ctx, func(run *Journal) bool { return jobspec.SameBookmark(run.Identity, h.Identity) })
	// The other run may keep no journal. In that case busy is nil, and the error can't name that run.
	return nil, cmp.Or(busy, fmt.Errorf("the bookmark is locked, because %w", err))
}

// checkBookmarkUnused returns an error if usesBookmark is true for any running job.
func (s *Store) checkBookmarkUnused(ctx context.Context, usesBookmark func(*Journal) bool) error {
	running, err := s.ListRunning(ctx)
	if i := slices.IndexFunc(running, usesBookmark); i >= 0 {
		n := note.BookmarkBusy.New("job", running[i].jobID())
		return &api.Error{Code: api.Conflict, Message: n.GetText(), Note: n}
	}
	return err
}

// FindUnfinishedRun returns an earlier, unfinished run that the new incremental job h must finish first. It returns nil
// if there is none.
func (s *Store) FindUnfinishedRun(ctx context.Context, h *journalpb.Header) (newest *Journal) {
	s.forEachIncompleteJob(ctx, h, func(run *Journal) {
		hasWork := run.Job.GetRetriable() && (run.wasKilled || run.Job.GetStats().GetBatchesDone() > 0)
		if hasWork && run.Committed == nil && jobspec.ShouldResumeEarlierRun(run.Identity, h.Identity) {
			newest = cmp.Or(newest, run)
		}
	})
	return newest
}

// ListBookmarks returns the store's bookmarks.
func (s *Store) ListBookmarks(ctx context.Context) (all []*pb.Bookmark, _ error) {
	found, err := bookmark.List(ctx, s.objects)
	for _, b := range found {
		all = append(all, b.ToProto())
	}
	return all, err
}

// RemoveBookmark deletes a bookmark, and the run journals that were kept for it. It returns ErrNotFound if there is
// no such bookmark.
func (s *Store) RemoveBookmark(ctx context.Context, id string) error {
	state, err := bookmark.Load(ctx, s.objects, id)
	if err == nil && state.GetId() == "" {
		return ErrNotFound
	}

	if err := s.checkBookmarkUnused(ctx, func(run *Journal) bool { return run.Job.GetBookmark().GetId() == id }); err != nil {
		return err
	}
	if err := bookmark.Remove(ctx, s.objects, id); err != nil {
		return err
	}

	// If the bookmark was unreadable, its journals are left to expire.
	for _, job := range state.GetDone().GetKeptJobs() {
		if run, err := s.Find(ctx, job.GetJobId()); err == nil {
			_ = run.Remove(ctx) // if this fails, the journal expires later
		}
	}
	return nil
}

// isNeededByBookmark reports whether a bookmark may still need this run's journal, so that the job's dead letters can
// be retried.
func (j *Journal) isNeededByBookmark(ctx context.Context) bool {
	if j.AwaitedBy == "" || j.Removed {
		return false
	}

	state, err := bookmark.Load(ctx, j.store.objects, j.AwaitedBy)
	if err != nil {
		return true // when in doubt, keep the journal
	}
	isThisJob := func(job *bookmarkpb.KeptJob) bool { return job.GetJobId() == j.jobID() }
	return slices.ContainsFunc(state.GetDone().GetKeptJobs(), isThisJob)
}

// CanRetry reports whether a retry has work to do. It has none if a later run has taken the job's failed items, or has
// built the output again.
func (j *Journal) CanRetry(ctx context.Context) bool {
	return j.Job.GetRetriable() && (j.AwaitedBy == "" || j.isNeededByBookmark(ctx))
}

// releaseFromBookmark records in the job's bookmark that the user has dropped the job's dead letters.
func (j *Journal) releaseFromBookmark(ctx context.Context) error {
	return bookmark.ForgetOmittedRecords(ctx, j.store.objects, j.AwaitedBy, j.jobID())
}

// hasPendingBookmarkCommit reports whether the job may have died while it was committing its bookmark. The next run
// must finish that commit, because readers may already have consumed some of the output files.
func (j *Journal) hasPendingBookmarkCommit(ctx context.Context) bool {
	if !j.wasKilled || !j.Identity.GetIncremental() {
		return false
	}

	all, err := bookmark.List(ctx, j.store.objects)
	return err != nil || slices.ContainsFunc(all, func(b bookmark.Summary) bool { return b.GetPending().GetJobId() == j.jobID() })
}
