package coordinator

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// A bookmark records which input the earlier runs of an incremental job have processed. Bookmarks are objects in the
// store rather than part of the ledger (see package bookmark). This file contains the calls that list and remove them,
// and the checks that decide whether a client or a worker's lease may access one.

// bookmarksPerPage is the maximum number of bookmarks in one ListBookmarksResponse.
const bookmarksPerPage = 500

// ListBookmarks returns a page of the bookmarks that the caller may see.
func (s *jobService) ListBookmarks(ctx context.Context, r *pb.ListBookmarksRequest) (*pb.ListBookmarksResponse, error) {
	lastID, err := bookmarkPageTokens.parseToken(r.GetPageToken())
	if err != nil {
		return nil, err
	}

	all, err := bookmark.List(ctx, s.c.config.Store)
	if err != nil {
		return nil, bookmarkAPIError("", err)
	}
	all = slices.DeleteFunc(all, func(b bookmark.Summary) bool {
		return b.Id <= lastID || !s.c.config.JobAccess.allows(ctx, bookmarkOwnership(b.State), actionView)
	})

	page := &pb.ListBookmarksResponse{}
	if pageSize := min(int(cmp.Or(r.GetPageSize(), bookmarksPerPage)), bookmarksPerPage); len(all) > pageSize {
		all = all[:pageSize]
		page.NextPageToken = bookmarkPageTokens.nextPageToken(all[pageSize-1].Id)
	}
	for _, b := range all {
		page.Bookmarks = append(page.Bookmarks, b.ToProto())
	}
	return page, nil
}

// RemoveBookmark deletes a bookmark, along with the ended jobs that were kept for it.
func (s *jobService) RemoveBookmark(ctx context.Context, r *pb.RemoveBookmarkRequest) (*pb.RemoveBookmarkResponse, error) {
	l, err := s.c.requireLeader(ctx)
	if err != nil {
		return nil, err
	}
	if err := s.c.authorizeBookmark(ctx, r.GetId(), actionModify); err != nil {
		return nil, err
	}

	_, err = runOnEventLoop(ctx, l, func() (any, error) { return nil, l.removeEndedJobsOfBookmark(r.GetId()) })
	if err != nil {
		return nil, err
	}
	defer l.bookmarkOwners.Delete(r.GetId())
	return &pb.RemoveBookmarkResponse{}, bookmarkAPIError(r.GetId(), bookmark.Remove(ctx, s.c.config.Store, r.GetId()))
}

// removeEndedJobsOfBookmark removes the ended jobs that are kept for a bookmark. It fails if a live job uses the
// bookmark.
func (l *leader) removeEndedJobsOfBookmark(id string) error {
	var kept []model.JobID
	for _, durableJob := range l.ledger.State().Jobs {
		switch {
		case durableJob.Plan.GetBookmark().GetMarker().GetId() != id: // unrelated to this bookmark
		case !durableJob.Phase.HasEnded():
			return rpc.ErrorFromNote(api.Conflict, note.BookmarkBusy.New("job", l.idCodec.format(durableJob.ID)))
		case durableJob.RetainsIncrementalDeadLetters():
			kept = append(kept, durableJob.ID)
		}
	}

	for _, job := range kept {
		l.applyEvent(ledger.JobRemoved{Job: job})
	}
	return nil
}

// applyEventAndReleaseBookmark is like applyJobEvent, for an event that deletes a job's dead letters. If the job is
// done, its bookmark may be waiting for a retry of those records, so the bookmark is released afterwards.
func (s *jobService) applyEventAndReleaseBookmark(ctx context.Context, name string, newEvent func(model.JobID) ledger.Event) error {
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, name, actionModify)
	if err != nil {
		return err
	}
	draft, err := runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (*workpb.BookmarkDraft, error) {
		if job.Phase != state.PhaseDone {
			return nil, nil
		}
		return job.Plan.GetBookmark(), nil
	})
	if err != nil {
		return err
	}

	if _, err := s.applyJobEvent(ctx, name, newEvent); err != nil {
		return err
	}
	if draft == nil {
		return nil
	}
	bookmarkID := draft.GetMarker().GetId()
	return bookmarkAPIError(bookmarkID, bookmark.ForgetOmittedRecords(ctx, s.c.config.Store, bookmarkID, l.idCodec.format(id)))
}

func bookmarkOwnership(s *bookmarkpb.State) ownership {
	return ownership{user: s.GetOwner(), groups: s.GetGroups()}
}

// authorizeBookmark returns an error unless the bookmark exists and the client may perform the action on it. Only
// operators may access an unreadable bookmark, because its owner is unknown.
func (c *Coordinator) authorizeBookmark(ctx context.Context, id string, action jobAction) error {
	errNotFound := rpc.Errorf(api.NotFound, "there is no bookmark %.80q: see millrace list --bookmarks", id)
	if !bookmark.IsValidID(id) {
		return errNotFound
	}

	stored, err := bookmark.Load(ctx, c.config.Store, id)
	switch {
	case store.IsUnreadable(err): // continue with an unknown owner
	case err != nil:
		return bookmarkAPIError(id, err)
	case stored.GetId() == "":
		return errNotFound
	}

	if !c.config.JobAccess.allows(ctx, bookmarkOwnership(stored), action) {
		return rpc.Errorf(api.Forbidden, "the bookmark %s is another user's, or is damaged: ask an operator (the coordinator's --access is %s)", id, c.config.JobAccess)
	}
	return nil
}

// leaseAllowsBookmarkAccess reports whether a lease of a running job allows an operation on one of a bookmark's
// objects. It doesn't check who owns the bookmark; checkBookmarkOwner does. A planning lease may access all bookmarks
// of the job's owner, because the bookmark's ID is unknown until the planner has read it from the output.
func leaseAllowsBookmarkAccess(job *state.Job, stage int, op remote.Op, object string) bool {
	isRead := op == remote.OpRead || op == remote.OpList
	switch {
	case job.PlanOnly:
		return isRead
	case job.Settings.Identity.GetBookmarkHash() == 0, stage >= len(job.Stages):
		return false
	case stage == 0: // planning
		return true
	case bookmark.IDFromObjectName(object) != job.Plan.GetBookmark().GetMarker().GetId():
		return false
	case job.Settings.IsStream || job.StagePlan(stage).Commits:
		return true
	}
	addsData := op == remote.OpCreate && bookmark.IsDataObject(object)
	return isRead || addsData
}

// checkBookmarkOwner returns an error if the bookmark and the job belong to different users. It is not enough that
// the job's output has a marker that names the bookmark: anyone who can write to the output can forge a marker.
func (l *leader) checkBookmarkOwner(ctx context.Context, id string, job model.JobID) error {
	owner, known := l.bookmarkOwners.Load(id)
	if !known {
		stored, err := bookmark.Load(ctx, l.c.config.Store, id)
		if err != nil || stored.GetId() == "" {
			return bookmarkAPIError(id, err)
		}
		owner, _ = l.bookmarkOwners.LoadOrStore(id, stored.GetOwner())
	}

	jobOwner, _ := l.jobOwners.Load(job)
	if jobOwner == nil || jobOwner.(ownership).user != owner {
		return rpc.Errorf(api.Forbidden, "the bookmark %s is another user's", id)
	}
	return nil
}

// bookmarkAPIError converts an error from package bookmark into an API error.
func bookmarkAPIError(id string, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, bookmark.ErrConcurrentChange):
		return rpc.ErrorFromNote(api.Conflict, note.BookmarkMovedOn.New("bookmark", id))
	case store.IsUnreadable(err):
		return rpc.Errorf(api.Internal, "%v", err)
	}
	return rpc.Errorf(api.Unavailable, "the store has failed: %v; try again", err)
}
