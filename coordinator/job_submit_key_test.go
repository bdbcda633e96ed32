package coordinator

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestKeyLookup_FindsCancelledJobAfterRestartWithoutRetryingIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		w := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		job := must.Get(w.client.Submit(w.ctx, newSpec(), "order-1", api.As("ann")))
		must.Get(w.client.Submit(w.ctx, newSpec(), "order-1", api.As("ben")))
		must.Get(w.client.Cancel(w.ctx, job.GetId(), ""))
		w.close()

		w = newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer w.close()
		for _, client := range []*api.Client{w.client, w.client.AllowStale()} {
			got, err := client.GetByKey(w.ctx, "order-1", "ann")
			if err != nil || got.GetId() != job.GetId() || got.GetKey() != "order-1" || got.GetState() != pb.JobState_JOB_STATE_CANCELLED {
				t.Errorf("got %v, %v; want ann's cancelled job with its key", got, err)
			}
		}

		must.OK(t, w.client.Remove(w.ctx, job.GetId()))
		_, err := w.client.GetByKey(w.ctx, "order-1", "ann")
		if e := w.wantError("a removed job", err, api.NotFound); !strings.Contains(e.Message, job.GetId()) {
			t.Errorf("got %q, want it to name the job", e.Message)
		}
	})
}

func TestKeyLookup_RefusesWhatIsNotTheCallersKey(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		jobs := pb.NewJobServiceClient(w.conn)
		keyed := must.Get(w.client.Submit(w.ctx, newSpec(), "order-1", api.As("ann")))
		unkeyed := must.Get(jobs.SubmitJob(w.ctx, &pb.SubmitJobRequest{Spec: newSpec(), RequestId: "request-1"})).GetJob()
		if keyed.GetKey() != "order-1" || unkeyed.GetKey() != "" {
			w.Errorf("got the keys %q and %q, want order-1 and none", keyed.GetKey(), unkeyed.GetKey())
		}

		for name, test := range map[string]struct {
			request *pb.GetJobRequest
			want    api.Code
		}{
			"another user's key": {&pb.GetJobRequest{Key: "order-1", User: "ben"}, api.NotFound},
			"no user":            {&pb.GetJobRequest{Key: "order-1"}, api.NotFound},
			"a prefix":           {&pb.GetJobRequest{Key: "order", User: "ann"}, api.NotFound},
			"a request ID":       {&pb.GetJobRequest{Key: "request-1"}, api.NotFound},
			"an ID as well":      {&pb.GetJobRequest{Key: "order-1", User: "ann", Id: unkeyed.GetId()}, api.Invalid},
			"a long key":         {&pb.GetJobRequest{Key: strings.Repeat("k", 201)}, api.Invalid},
			"a long user":        {&pb.GetJobRequest{Key: "order-1", User: strings.Repeat("u", 64)}, api.Invalid},
		} {
			_, err := jobs.GetJob(w.ctx, test.request)
			w.wantError(name, err, test.want)
		}
	})
}

func TestListJobs_FiltersByKeyPrefix(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		for _, key := range []string{"order-1", "reorder-1", "Order-2", "order-3"} {
			must.Get(w.client.Submit(w.ctx, newSpec(), key, api.As("ann")))
		}
		must.Get(w.client.Submit(w.ctx, newSpec(), "order-4", api.As("ben")))
		must.Get(pb.NewJobServiceClient(w.conn).SubmitJob(w.ctx, &pb.SubmitJobRequest{Spec: newSpec(), RequestId: "order-5", User: "ann"}))

		for user, want := range map[string][]string{"ann": {"order-3", "order-1"}, "": {"order-4", "order-3", "order-1"}} {
			var keys []string
			for _, job := range must.Get(w.client.Find(w.ctx, &pb.ListJobsRequest{KeyPrefix: "order-", User: user})) {
				keys = append(keys, job.GetKey())
			}
			if !slices.Equal(keys, want) {
				w.Errorf("for the user %q, got the keys %q, want %q", user, keys, want)
			}
		}
	})
}
