package web

import (
	"context"
	"fmt"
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

// views fetches the data of the pages that both a Site and a SharedSite have.
type views struct {
	poller *poller
	// maySearch permits the parameter q. The coordinator also searches commands, queries and labels, so a viewer
	// who may search can find them out, letter by letter.
	maySearch bool
}

// viewFunc fetches the data of a page.
type viewFunc func(*http.Request) (page.View, *pb.Overview, error)

// show returns the handler of a view.
func (s *Site) show(build viewFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		v, overview, err := build(r)
		if err != nil {
			s.fail(w, r, "This page can't be shown", err)
			return
		}
		send(w, r, http.StatusOK, s.frame(overview), v)
	}
}

// maxParameterBytes is the maximum length of a search text or a job's ID.
const maxParameterBytes = 200

func parameter(text string) string {
	return protocol.Clip(strings.ToValidUTF8(strings.TrimSpace(text), "?"), maxParameterBytes)
}

// filterOf reads the filter from a request's URL. Invalid values select everything.
func (v views) filterOf(r *http.Request) page.Filter {
	query := r.URL.Query()
	skip, _ := strconv.ParseUint(query.Get("skip"), 10, 30)
	f := page.Filter{State: parameter(query.Get("state")), Skip: int(skip)}
	if v.maySearch {
		f.Search = parameter(query.Get("q"))
	}
	return f
}

func (v views) home(r *http.Request) (page.View, *pb.Overview, error) {
	f := v.filterOf(r)
	state, _ := jobspec.ParseEnum(pb.JobState(0).Descriptor(), f.State)
	got, err := v.poller.ask(r.Context(), &pb.InspectRequest{JobLists: []*pb.ListJobsRequest{
		{PageSize: page.Rows, Search: f.Search, Live: true},
		{PageSize: page.Rows, Search: f.Search, Ended: true, State: pb.JobState(state), Skip: uint32(f.Skip)},
	}})
	if err != nil {
		return nil, nil, err
	}
	return page.Home{Filter: f, Active: got.JobLists[0], Ended: got.JobLists[1]}, got.Overview, nil
}

func (v views) cluster(r *http.Request) (page.View, *pb.Overview, error) {
	f := v.filterOf(r)
	state, _ := jobspec.ParseEnum(pb.WorkerState(0).Descriptor(), f.State)
	got, err := v.poller.ask(r.Context(), &pb.InspectRequest{
		WorkerLists: []*pb.WorkerFilter{{Search: f.Search, State: pb.WorkerState(state), Skip: uint32(f.Skip)}},
	})
	if err != nil {
		return nil, nil, err
	}
	return page.Cluster{Filter: f, Workers: got.WorkerLists[0]}, got.Overview, nil
}

func (v views) worker(r *http.Request) (page.View, *pb.Overview, error) {
	name := parameter(r.PathValue("name"))
	got, err := v.poller.ask(r.Context(), &pb.InspectRequest{Workers: []string{name}})
	if err != nil {
		return nil, nil, err
	}
	if got.Workers[0].GetWorker() == nil {
		return nil, nil, rpc.Errorf(api.NotFound, "there is no worker %s; it may have left, or died over an hour ago", name)
	}
	return page.Worker{Detail: got.Workers[0]}, got.Overview, nil
}

func (s *Site) badRecords(r *http.Request) (page.View, *pb.Overview, error) {
	f := s.filterOf(r)
	got, err := s.poller.ask(r.Context(), &pb.InspectRequest{
		JobLists: []*pb.ListJobsRequest{{PageSize: page.BadJobs, Search: f.Search, WithBadRecords: true, Skip: uint32(f.Skip)}},
	})
	if err != nil {
		return nil, nil, err
	}
	list := got.JobLists[0]
	details := &pb.InspectRequest{}
	for _, job := range list.GetJobs() {
		details.Jobs = append(details.Jobs, job.GetId())
	}
	got, err = s.poller.ask(r.Context(), details)
	return page.BadRecords{Filter: f, Jobs: got.GetJobs(), Matching: int(list.GetMatching())}, got.GetOverview(), err
}

func (s *Site) job(r *http.Request) (page.View, *pb.Overview, error) {
	return s.jobView(r.Context(), r.PathValue("id"))
}

func (s *Site) jobView(ctx context.Context, id string) (page.View, *pb.Overview, error) {
	detail, overview, err := s.detail(ctx, id)
	if err != nil {
		return nil, nil, err
	}
	return s.source.job(ctx, detail), overview, nil
}

func (v views) detail(ctx context.Context, id string) (*pb.JobDetail, *pb.Overview, error) {
	id = parameter(id)
	got, err := v.poller.ask(ctx, &pb.InspectRequest{Jobs: []string{id}})
	if err != nil {
		return nil, nil, err
	}
	if got.Jobs[0].GetJob() == nil {
		return nil, nil, rpc.Errorf(api.NotFound, "there is no job %s; millrace list shows the jobs that are kept", id)
	}
	return got.Jobs[0], got.Overview, nil
}

// Report returns a job's page as one HTML file that works offline. The file contains none of the site's access
// keys.
func Report(ctx context.Context, source Source, id string) ([]byte, error) {
	v, overview, err := New(source).jobView(ctx, id)
	if err != nil {
		return nil, err
	}
	return page.Render(page.Frame{Saved: true, Overview: overview, Zone: time.Local}, v)
}

func (s *Site) report(w http.ResponseWriter, r *http.Request) {
	id := r.PathValue("id")
	html, err := Report(r.Context(), s.source, id)
	if err != nil {
		s.fail(w, r, "The page can't be saved", err)
		return
	}
	w.Header().Set("Content-Type", htmlType)
	w.Header().Set("Content-Disposition", mime.FormatMediaType("attachment", map[string]string{"filename": id + ".html"}))
	w.Write(html) //nolint:errcheck // the browser has disconnected
}

func (s *Site) logs(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	if err := s.source.writeLogs(r.Context(), w, parameter(r.PathValue("id"))); err != nil {
		fmt.Fprintln(w, err)
	}
}
