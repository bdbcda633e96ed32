package coordinator

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// ListJobs lists jobs, newest first.
func (s *jobService) ListJobs(ctx context.Context, r *pb.ListJobsRequest) (*pb.ListJobsResponse, error) {
	l, err := s.c.requireLeader(ctx)
	if err != nil {
		return nil, err
	}
	return runOnEventLoop(withStaleReadsAllowed(ctx, r.GetAllowStale()), l, func() (*pb.ListJobsResponse, error) {
		jobs, response, err := l.findJobsPage(ctx, r, maxJobsPerPage)
		if err != nil {
			return nil, err
		}
		for _, j := range jobs {
			response.Jobs = append(response.Jobs, l.buildJobListView(ctx, j))
		}
		return response, nil
	})
}

// findJobsPage returns one page of the matching jobs, newest first, and a response that lacks only the views of these
// jobs.
func (l *leader) findJobsPage(ctx context.Context, r *pb.ListJobsRequest, maxPageSize int) ([]*state.Job, *pb.ListJobsResponse, error) {
	previousPageEnd, err := l.parseJobsPageToken(r.GetPageToken())
	if err != nil {
		return nil, nil, err
	}

	pageSize := min(int(cmp.Or(r.GetPageSize(), defaultJobsPerPage)), maxPageSize)
	search := strings.ToLower(r.GetSearch())
	skip := r.GetSkip()

	var page []*state.Job
	response := &pb.ListJobsResponse{}
	for _, j := range slices.Backward(l.ledger.State().Jobs) {
		if !l.matchesFilters(ctx, j, r) {
			continue
		}
		if search != "" && !l.matchesSearch(ctx, j, search) {
			continue
		}

		// Keep going after the page is full, because the response counts all matching jobs.
		response.Matching++
		switch {
		case j.ID >= previousPageEnd: // on an earlier page, or submitted since
		case skip > 0:
			skip--
		case len(page) < pageSize:
			page = append(page, j)
		case response.NextPageToken == "":
			response.NextPageToken = jobPageTokens.nextPageToken(l.idCodec.format(page[len(page)-1].ID))
		}
	}
	return page, response, nil
}

// parseJobsPageToken returns the last job of the previous page, or the largest possible ID for the first page.
func (l *leader) parseJobsPageToken(token string) (model.JobID, error) {
	if token == "" {
		return math.MaxUint64, nil
	}

	name, err := jobPageTokens.parseToken(token)
	if err != nil {
		return 0, err
	}
	id, err := l.idCodec.parse(name)
	if err != nil {
		return 0, errBadPageToken
	}
	return id, nil
}

// matchesFilters reports whether a job passes all of the request's filters except the search text. A filter must not
// reveal more about a job than publicJobView does.
func (l *leader) matchesFilters(ctx context.Context, j *state.Job, r *pb.ListJobsRequest) bool {
	switch {
	case r.GetLive() && j.Phase.HasEnded(), r.GetEnded() && !j.Phase.HasEnded():
		return false
	case r.GetState() != pb.JobState_JOB_STATE_UNSPECIFIED && r.GetState() != j.ClientVisibleState():
		return false
	case r.GetUser() != "" && r.GetUser() != j.Settings.User:
		return false
	case r.GetChangeable() && !l.isCallerAllowed(ctx, j, actionModify):
		return false
	case r.GetKeyPrefix() != "" && !l.matchesKeyPrefix(ctx, j, r):
		return false
	case r.GetWithBadRecords():
		return j.HasBadRecords() && l.isCallerAllowed(ctx, j, actionView)
	}
	return true
}

// matchesKeyPrefix reports whether a job's key begins with the request's prefix. An authenticated caller finds only its
// own keys unless the request names a user, so that nobody can slip a job into another service's list.
func (l *leader) matchesKeyPrefix(ctx context.Context, j *state.Job, r *pb.ListJobsRequest) bool {
	if !strings.HasPrefix(l.ledger.State().UserChosenKey(j), r.GetKeyPrefix()) {
		return false
	}
	if caller, usesTLS := identity.PeerFromContext(ctx); usesTLS && r.GetUser() == "" {
		return caller.Name == j.Settings.User
	}
	return l.isCallerAllowed(ctx, j, actionView)
}

// matchesSearch reports whether a job's ID, user or title contains the search text, which must be in lower case, or
// whether the text is the job's state. It looks only at fields that the caller may see.
func (l *leader) matchesSearch(ctx context.Context, j *state.Job, search string) bool {
	contains := func(text string) bool { return strings.Contains(strings.ToLower(text), search) }
	if contains(l.idCodec.format(j.ID)) || contains(j.Settings.User) || search == formatEnum(j.ClientVisibleState()) {
		return true
	}
	matchesPause := search == "paused" && j.IsPaused && !j.Phase.HasEnded()
	matchesWait := search == "waiting" && !j.IsPaused && !j.AwaitsUploads && l.ledger.IsWaiting(j.ID)
	return (matchesPause || matchesWait || contains(wire.JobTitle(j))) && l.isCallerAllowed(ctx, j, actionView)
}

// buildJobListView returns the caller's view of a job in a list.
func (l *leader) buildJobListView(ctx context.Context, j *state.Job) *pb.Job {
	v, _ := l.ledger.JobView(j.ID, l.now)
	view := wire.JobToProto(v, l.idCodec.format(j.ID))
	if !l.isCallerAllowed(ctx, j, actionView) {
		return publicJobView(view)
	}
	if view.Failure != nil {
		// Omit these fields, because a list of maxJobsPerPage jobs with them could exceed protocol.MaxMessageBytes.
		view.Failure.Call = nil
		view.Failure.Notes = nil
	}
	return view
}
