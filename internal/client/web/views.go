package web

import (
	"context"
	"fmt"
	"math"
	"mime"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/web/page"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// viewLoader fetches the data of the pages that both a Site and a SharedSite have.
type viewLoader struct {
	cache *inspectCache
	// allowsSearch permits the parameter q. The coordinator also searches commands, queries and labels, so a viewer who
	// may search could reconstruct them one character at a time.
	allowsSearch bool
}

// loadViewFunc fetches the data of a page.
type loadViewFunc func(*http.Request) (page.View, *pb.Overview, error)

// viewHandler returns the handler of a view.
func (s *Site) viewHandler(build loadViewFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		v, overview, err := build(r)
		if err != nil {
			s.writeErrorPage(w, r, "This page can't be shown", err)
			return
		}
		writePage(w, r, http.StatusOK, s.pageFrame(overview), v)
	}
}

// maxParameterBytes is the maximum length of a search text or a job's ID.
const maxParameterBytes = 200

func sanitizeParameter(text string) string {
	return protocol.Truncate(strings.ToValidUTF8(strings.TrimSpace(text), "?"), maxParameterBytes)
}

// parseFilter reads the filter from a request's URL. Invalid values select everything.
func (v viewLoader) parseFilter(r *http.Request) page.Filter {
	query := r.URL.Query()
	skip, _ := strconv.ParseUint(query.Get("skip"), 10, 30)
	f := page.Filter{State: sanitizeParameter(query.Get("state")), Skip: int(skip)}
	if v.allowsSearch {
		f.Search = sanitizeParameter(query.Get("q"))
	}
	return f
}

func (v viewLoader) homeView(r *http.Request) (page.View, *pb.Overview, error) {
	f := v.parseFilter(r)
	state, _ := jobspec.ParseEnum(pb.JobState(0).Descriptor(), f.State)
	request := &pb.InspectRequest{
		JobLists: []*pb.ListJobsRequest{
			{PageSize: page.JobsPerPage, Search: f.Search, Live: true},
			{PageSize: page.JobsPerPage, Search: f.Search, Ended: true, State: pb.JobState(state), Skip: uint32(f.Skip)},
		},
		WorkerLists: []*pb.WorkerFilter{{Skip: math.MaxUint32}}, // only the counts
	}
	if partial := partialJobsRequest(f); partial != nil {
		request.JobLists = append(request.JobLists, partial)
	}
	got, err := v.cache.fetch(r.Context(), request)
	if err != nil {
		return nil, nil, err
	}

	home := page.Home{Filter: f, Active: got.JobLists[0], Ended: got.JobLists[1], WorkerCounts: got.WorkerLists[0].GetStateCounts()}
	if len(got.JobLists) > 2 {
		home.Partial = got.JobLists[2]
	}
	return home, got.Overview, nil
}

// partialJobsRequest returns the request for the jobs with failed items, if a filter selects failed jobs by their state or
// by searching for that word. Otherwise it returns nil.
func partialJobsRequest(f page.Filter) *pb.ListJobsRequest {
	const failed, maxJobs = "failed", 5
	request := &pb.ListJobsRequest{PageSize: maxJobs, State: pb.JobState_JOB_STATE_PARTIAL}
	switch {
	case strings.EqualFold(f.Search, failed) && (f.State == "" || f.State == failed):
	case f.State == failed:
		request.Search = f.Search
	default:
		return nil
	}
	return request
}

func (v viewLoader) clusterView(r *http.Request) (page.View, *pb.Overview, error) {
	f := v.parseFilter(r)
	state, _ := jobspec.ParseEnum(pb.WorkerState(0).Descriptor(), f.State)
	got, err := v.cache.fetch(r.Context(), &pb.InspectRequest{
		WorkerLists: []*pb.WorkerFilter{{Search: f.Search, State: pb.WorkerState(state), Skip: uint32(f.Skip)}},
	})
	if err != nil {
		return nil, nil, err
	}
	return page.Cluster{Filter: f, Workers: got.WorkerLists[0]}, got.Overview, nil
}

func (v viewLoader) workerView(r *http.Request) (page.View, *pb.Overview, error) {
	name := sanitizeParameter(r.PathValue("name"))
	got, err := v.cache.fetch(r.Context(), &pb.InspectRequest{Workers: []string{name}})
	if err != nil {
		return nil, nil, err
	}
	if got.Workers[0].GetWorker() == nil {
		return nil, nil, rpc.Errorf(api.NotFound, "there is no worker %s; it may have left, or died over an hour ago", name)
	}
	return page.Worker{Detail: got.Workers[0]}, got.Overview, nil
}

func (s *Site) badRecordsView(r *http.Request) (page.View, *pb.Overview, error) {
	f := s.parseFilter(r)
	got, err := s.cache.fetch(r.Context(), &pb.InspectRequest{
		JobLists: []*pb.ListJobsRequest{
			{PageSize: page.BadRecordJobsPerPage, Search: f.Search, WithBadRecords: true, Skip: uint32(f.Skip)},
		},
	})
	if err != nil {
		return nil, nil, err
	}

	// The list contains no errors, so fetch the details of its jobs in a second request.
	list := got.JobLists[0]
	details := &pb.InspectRequest{}
	for _, job := range list.GetJobs() {
		details.Jobs = append(details.Jobs, job.GetId())
	}
	got, err = s.cache.fetch(r.Context(), details)
	return page.BadRecords{Filter: f, Jobs: got.GetJobs(), Matching: int(list.GetMatching())}, got.GetOverview(), err
}

func (s *Site) jobView(r *http.Request) (page.View, *pb.Overview, error) {
	detail, overview, err := fetchJobDetail(r.Context(), s.cache.fetch, r.PathValue("id"))
	if err != nil {
		return nil, nil, err
	}
	return s.source.loadJobPage(r.Context(), detail, pagePatience), overview, nil
}

func fetchJobDetail(ctx context.Context, inspect inspectFunc, id string) (*pb.JobDetail, *pb.Overview, error) {
	id = sanitizeParameter(id)
	got, err := inspectAndValidate(ctx, inspect, &pb.InspectRequest{Jobs: []string{id}})
	if err != nil {
		return nil, nil, err
	}
	if got.Jobs[0].GetJob() == nil {
		return nil, nil, rpc.Errorf(api.NotFound,
			"there is no job %s, or it belongs to another user; millrace list shows the jobs that are kept", id)
	}
	return got.Jobs[0], got.Overview, nil
}

// RenderReport returns a job's page as one HTML file that works offline. The file contains none of the site's access
// keys.
func RenderReport(ctx context.Context, source DataSource, id string) ([]byte, error) {
	inspectCtx, cancel := context.WithTimeout(ctx, coordinatorTimeout)
	defer cancel()
	detail, overview, err := fetchJobDetail(inspectCtx, source.inspect, id)
	if err != nil {
		return nil, err
	}

	const unlimitedPatience = math.MaxInt64 // the read has a timeout of its own
	v := source.loadJobPage(ctx, detail, unlimitedPatience)
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return page.Render(page.Frame{IsSavedReport: true, Overview: overview, Zone: time.Local}, v)
}

func (s *Site) serveReport(w http.ResponseWriter, r *http.Request) {
	id := r.PathValue("id")
	html, err := RenderReport(r.Context(), s.source, id)
	if err != nil {
		s.writeErrorPage(w, r, "The page can't be saved", err)
		return
	}
	w.Header().Set("Content-Type", htmlContentType)
	w.Header().Set("Content-Disposition", mime.FormatMediaType("attachment", map[string]string{"filename": id + ".html"}))
	w.Write(html) //nolint:errcheck // the browser has disconnected
}

func (s *Site) serveLogs(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	if err := s.source.writeLogs(r.Context(), w, sanitizeParameter(r.PathValue("id"))); err != nil {
		fmt.Fprintln(w, err)
	}
}
