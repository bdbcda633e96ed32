package loadtest

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/web"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/longtest"
)

const maxResponseBytes = 200_000

// countingStore counts the objects that are written.
type countingStore struct {
	store.Store
	writes atomic.Int64
}

func (s *countingStore) Create(ctx context.Context, name string, content io.Reader) error {
	s.writes.Add(1)
	return s.Store.Create(ctx, name, content)
}

// The web page's responses stay small on a large cluster, and viewing the page writes nothing to the store.
func TestWebPage_StaysSmallAndReadOnlyUnderLoad(t *testing.T) {
	longtest.Skip(t)
	synctest.Test(t, func(t *testing.T) {
		objects := &countingStore{Store: store.NewMemory()}
		err := WithCluster(t.Context(), objects, func(c *Cluster) error {
			time.Sleep(time.Minute) // wait a minute of fake time, so that the log's last writes finish
			before := objects.writes.Load()
			checkInspectResponses(t, c)
			checkWebPageSizes(t, c)
			time.Sleep(5 * time.Second)
			if n := objects.writes.Load() - before; n != 0 || before == 0 {
				t.Errorf("the page wrote %d objects, and the jobs %d", n, before)
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	})
}

// checkInspectResponses checks that the coordinator's responses are small, and that the cluster has the intended
// numbers of jobs, workers and batches.
func checkInspectResponses(t *testing.T, c *Cluster) {
	inspect := func(r *pb.InspectRequest) *pb.InspectResponse {
		answer, err := c.Client.Inspect(t.Context(), r)
		if err != nil || proto.Size(answer) > maxResponseBytes {
			t.Fatalf("%v: got %d bytes, %v", r, proto.Size(answer), err)
		}
		t.Logf("%v: %d bytes", r, proto.Size(answer))
		return answer
	}

	job := func(id string) *pb.Job { return inspect(&pb.InspectRequest{Jobs: []string{id}}).Jobs[0].Job }
	jobs := inspect(&pb.InspectRequest{JobLists: []*pb.ListJobsRequest{{PageSize: JobCount}}}).JobLists[0].Matching
	workers := inspect(&pb.InspectRequest{WorkerLists: []*pb.WorkerFilter{{}}}).WorkerLists[0].Matching
	if batches := job(c.LargeJobID).Stats.PositionsTotal; jobs != JobCount || workers != WorkerCount || batches != LargeJobBatchCount {
		t.Errorf("got %d jobs, %d workers and %d batches", jobs, workers, batches)
	}

	if job(c.FailedJobID).Failure == nil || job(c.BadRecordsJobID).Stats.Skipped == nil {
		t.Error("the failure or the bad records are missing")
	}
}

func checkWebPageSizes(t *testing.T, c *Cluster) {
	site := web.New(web.NewClusterSource(c.Client, nil))
	for _, view := range c.WebPagePaths() {
		answer := httptest.NewRecorder()
		site.ServeHTTP(answer, httptest.NewRequest(http.MethodGet, "http://127.0.0.1"+site.RootPath()+view, nil))
		t.Logf("/%s: %d bytes", view, answer.Body.Len())
		if answer.Code != http.StatusOK || answer.Body.Len() > maxResponseBytes {
			t.Errorf("/%s: got status %d and %d bytes", view, answer.Code, answer.Body.Len())
		}
	}
}
