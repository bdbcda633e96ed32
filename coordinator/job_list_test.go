package coordinator

import (
	"slices"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestListJobs_PagesSurviveArrivalsAndRemovals(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		var want, got []string
		for range 6 {
			want = slices.Insert(want, 0, w.cancelJob(w.submitKept("")))
		}

		request := &pb.ListJobsRequest{PageSize: 2}
		for n := range 3 {
			page := must.Get(w.client.Page(w.ctx, request))
			for _, job := range page.Jobs {
				got = append(got, job.Id)
			}
			request.PageToken = page.NextPageToken
			if n == 0 {
				w.submitKept("")
			} else {
				must.OK(w, w.client.Remove(w.ctx, got[len(got)-1]))
			}
		}
		if !slices.Equal(got, want) || request.PageToken != "" {
			t.Errorf("got %v and the last token %q, want %v and none", got, request.PageToken, want)
		}
	})
}

func TestListJobs_SkipCountStartsAtPageToken(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		oldest, _, _ := w.submitKept(""), w.submitKept(""), w.submitKept("")
		first := must.Get(w.client.Page(w.ctx, &pb.ListJobsRequest{PageSize: 1}))
		page := must.Get(w.client.Page(w.ctx, &pb.ListJobsRequest{PageToken: first.NextPageToken, Skip: 1, PageSize: 1 << 20}))
		if len(page.Jobs) != 1 || page.Jobs[0].Id != oldest.Id || page.Matching != 3 {
			t.Errorf("got %v, want the oldest of 3 jobs", page)
		}
	})
}

func TestListJobs_RefusesInvalidPageTokens(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		id := w.submitKept("").Id
		for _, token := range []string{"?", id, jobPageTokens.nextPageToken(""), jobPageTokens.nextPageToken("aaaaa-1"), bookmarkPageTokens.nextPageToken(id)} {
			request := &pb.ListJobsRequest{PageToken: token}
			_, err := w.client.Page(w.ctx, request)
			w.wantError("ListJobs with "+token, err, api.Invalid)
			_, err = w.client.Inspect(w.ctx, &pb.InspectRequest{JobLists: []*pb.ListJobsRequest{request}})
			w.wantError("Inspect with "+token, err, api.Invalid)
		}
	})
}
