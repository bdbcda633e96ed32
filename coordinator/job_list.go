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
)

// ListJobs lists jobs, newest first.
func (s *jobService) ListJobs(ctx context.Context, r *pb.ListJobsRequest) (*pb.ListJobsResponse, error) {
	l, err := s.c.leading(ctx)
	if err != nil {
		return nil, err
	}
	return ask(allowingStale(ctx, r.GetAllowStale()), l, func() (*pb.ListJobsResponse, error) {
		jobs, list, err := l.findJobs(ctx, r, maxListed)
		if err != nil {
			return nil, err
		}
		for _, j := range jobs {
			list.Jobs = append(list.Jobs, l.listed(ctx, j))
		}
		return list, nil
	})
}

// findJobs returns one page of the matching jobs, newest first, and a response that lacks only the views of these jobs.
func (l *leader) findJobs(ctx context.Context, r *pb.ListJobsRequest, maxPageSize int) ([]*state.Job, *pb.ListJobsResponse, error) {
	before, err := l.parseJobsToken(r.GetPageToken())
	if err != nil {
		return nil, nil, err
	}

	pageSize := min(int(cmp.Or(r.GetPageSize(), defaultListed)), maxPageSize)
	search := strings.ToLower(r.GetSearch())
	skip := r.GetSkip()
	var page []*state.Job
	response := &pb.ListJobsResponse{}
	for _, j := range slices.Backward(l.ledger.State().Jobs) {
		if !l.passes(ctx, j, r) || search != "" && !l.mentions(ctx, j, search) {
			continue
		}
		response.Matching++
		switch {
		case j.ID >= before: // on an earlier page, or submitted since
		case skip > 0:
			skip--
		case len(page) < pageSize:
			page = append(page, j)
		case response.NextPageToken == "":
			response.NextPageToken = jobPages.tokenAfter(l.names.name(page[len(page)-1].ID))
		}
	}
	return page, response, nil
}

// parseJobsToken returns the last job of the previous page, or the largest possible ID for the first page.
func (l *leader) parseJobsToken(token string) (model.JobID, error) {
	if token == "" {
		return math.MaxUint64, nil
	}
	name, err := jobPages.parseToken(token)
	if err != nil {
		return 0, err
	}
	id, err := l.names.number(name)
	if err != nil {
		return 0, errBadPageToken
	}
	return id, nil
}

// passes reports whether a job passes all of the request's filters except the search text. A filter must not
// reveal more about a job than publicView does.
func (l *leader) passes(ctx context.Context, j *state.Job, r *pb.ListJobsRequest) bool {
	switch {
	case r.GetLive() && j.Phase.HasEnded(), r.GetEnded() && !j.Phase.HasEnded():
		return false
	case r.GetState() != pb.JobState_JOB_STATE_UNSPECIFIED && r.GetState() != j.PublicState():
		return false
	case r.GetUser() != "" && r.GetUser() != j.Settings.User:
		return false
	case r.GetChangeable() && !l.allows(ctx, j, toChange):
		return false
	}
	return !r.GetWithBadRecords() || j.HasBadRecords() && l.allows(ctx, j, toRead)
}

// mentions reports whether a job's ID, user or title contains the search text, which must be in lower case. It
// looks only at fields that the caller may see.
func (l *leader) mentions(ctx context.Context, j *state.Job, search string) bool {
	contains := func(text string) bool { return strings.Contains(strings.ToLower(text), search) }
	if contains(l.names.name(j.ID)) || contains(j.Settings.User) {
		return true
	}
	return contains(wire.JobTitle(j)) && l.allows(ctx, j, toRead)
}

// listed returns the caller's view of a job in a list.
func (l *leader) listed(ctx context.Context, j *state.Job) *pb.Job {
	v, _ := l.ledger.JobView(j.ID, l.now)
	view := wire.JobToProto(v, l.names.name(j.ID))
	if !l.allows(ctx, j, toRead) {
		return publicView(view)
	}
	if view.Failure != nil {
		// Omit these fields, because a list of maxListed jobs with them could exceed protocol.MaxMessageBytes.
		view.Failure.Call = nil
		view.Failure.Notes = nil
	}
	return view
}
