package coordinator

import (
	"context"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/dispatch"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// A leader whose store fails may be deposed before a waiting call wakes up. The call's facts may still have
// reached the log, so its outcome is unknown.
func TestStoreOutage_DeposedLeaderWarnsCallMayTakeEffect(t *testing.T) {
	l := &leader{dispatcher: &dispatch.Dispatcher{}}
	l.leaderTermCtx, l.endLeaderTerm = context.WithCancelCause(t.Context())
	l.callRouter = newCallRouter(l.leaderTermCtx, &Config{})
	l.healthyPeriod.Store(newHealthyPeriod(l.leaderTermCtx))
	owner := func(_ context.Context, call func()) error {
		call()
		l.setStoreOutageError(rpc.Errorf(api.Unavailable, "the store fails"))
		l.endLeaderTerm(errDeposed)
		return nil
	}
	_, err := enqueueAndAwait(t.Context(), l, owner, nil, func() (bool, error) { return true, nil })
	if err == nil || !strings.Contains(err.Error(), "may still take effect") {
		t.Errorf("got %v, want an error that says that the request may still take effect", err)
	}
}

// Once a watch and a read are open, a job writes one log entry for each outcome, and none for showing it to them.
func TestLeadershipProof_IsNotRepeatedForOpenCalls(t *testing.T) {
	withCoordinator(t, durableConfig(store.NewMemory(), firstAddress), func(w *testCoordinator) {
		const batches = 5
		f := w.attach("w1", 1)
		id := w.submitReadOnce("").GetId()
		f.sendCredit(batches + 1)
		f.reportPlan(newPlan(batches))
		leases := f.nextGrants(batches)
		read := w.readResultAsync(id)
		must.Get(pb.NewJobServiceClient(w.conn).WatchJob(w.ctx, &pb.WatchJobRequest{Id: id}))

		before := w.countLogEntries()
		for _, lease := range leases[:batches-1] {
			f.completeLease(lease, "x")
			time.Sleep(2 * minWatchUpdateInterval)
		}
		if got := w.countLogEntries() - before; got != batches-1 {
			t.Errorf("%d outcomes wrote %d log entries", batches-1, got)
		}

		f.completeLease(leases[batches-1], "x")
		must.OK(t, (<-read).err)
	})
}

// slowWriteStore delays each write by one second.
type slowWriteStore struct{ store.Store }

func (s slowWriteStore) Create(ctx context.Context, name string, content io.Reader) error {
	time.Sleep(time.Second)
	return s.Store.Create(ctx, name, content)
}

// The clock is simulated, so the seconds that a step takes are the writes that it waits for in sequence.
func TestLeadershipProof_CallsWaitForFewWrites(t *testing.T) {
	files := writeUploadFiles(t, "content")[:1]
	withCoordinator(t, durableConfig(slowWriteStore{store.NewMemory()}, firstAddress), func(w *testCoordinator) {
		wantWrites := func(what string, want time.Duration, step func()) {
			t.Helper()
			time.Sleep(5 * time.Second) // let earlier writes finish
			started := time.Now()
			step()
			if got := time.Since(started) / time.Second; got != want {
				t.Errorf("%s waited for %d writes, want %d", what, got, want)
			}
		}

		id := must.Get(w.client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files))).GetId()
		wantWrites("an upload and the job's start", 2, func() { must.OK(t, w.client.Upload(w.ctx, id, files, nil)) })
		must.Get(w.client.Cancel(w.ctx, id, ""))
		wantWrites("reading the log", 1, func() {
			for _, err := range w.client.Logs(w.ctx, id, true) {
				must.OK(t, err)
			}
		})
	})
}

// A leader that doesn't know yet that it was deposed must not answer from its outdated state.
func TestLeadershipProof_DeposedLeaderAnswersNoNewCall(t *testing.T) {
	for name, call := range map[string]func(ctx context.Context, jobs pb.JobServiceClient, id string) error{
		"GetJob": func(ctx context.Context, jobs pb.JobServiceClient, id string) error {
			_, err := jobs.GetJob(ctx, &pb.GetJobRequest{Id: id})
			return err
		},
		"ReadResult": func(ctx context.Context, jobs pb.JobServiceClient, id string) error {
			_, err := must.Get(jobs.ReadResult(ctx, &pb.ReadResultRequest{Id: id})).Recv()
			return err
		},
		"StartJob": func(ctx context.Context, jobs pb.JobServiceClient, id string) error {
			_, err := jobs.StartJob(ctx, &pb.StartJobRequest{Id: id})
			return err
		},
		"UploadFile of an unknown file": func(ctx context.Context, jobs pb.JobServiceClient, id string) error {
			stream := must.Get(jobs.UploadFile(ctx))
			_ = stream.Send(&pb.UploadFileRequest{Id: id, Upload: 7}) // CloseAndRecv returns the error
			_, err := stream.CloseAndRecv()
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			files := writeUploadFiles(t, "content")
			s := store.NewMemory()
			withCoordinator(t, durableConfig(s, firstAddress), func(first *testCoordinator) {
				id := must.Get(first.client.Submit(first.ctx, newSpec(withoutSource), "", api.With(files))).GetId()
				// The second coordinator has its own network, so it can't reach the first, and takes over.
				second := newTestCoordinator(first.TB, &fakeNetwork{}, durableConfig(s, secondAddress))
				defer second.close()
				time.Sleep(5 * time.Second)
				must.Get(second.client.Cancel(second.ctx, id, ""))
				if first.c.callRouting.Load().leader == nil {
					t.Fatal("the first coordinator has noticed the takeover too early for this test")
				}
				first.wantError(name, call(first.ctx, pb.NewJobServiceClient(first.conn), id), api.Unavailable)
			})
		})
	}
}
