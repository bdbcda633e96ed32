package coordinator

import (
	"context"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// makeBackup returns the store of a coordinator that was killed after it had finished one job and begun another. If
// the plan is not nil, the second job has a running batch.
func makeBackup(t *testing.T, change func(*pb.JobSpec), p *workpb.Plan) store.Store {
	w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(store.NewMemory(), firstAddress))
	defer w.close()
	f := w.attach("old", 1)
	w.runJob(f, 1, func(int64) string { return "done" })
	_, err := w.client.Submit(w.ctx, newSpec(change), "")
	must.OK(t, err)
	if p != nil {
		f.sendCredit(2)
		f.reportPlan(p)
		f.nextGrant()
	}
	synctest.Wait()
	w.kill()
	return w.store
}

// wantPaused checks that the newest job stays paused beyond the grace period for the previous leader's workers, and
// that an idle worker receives no lease. It returns the job's ID and the worker.
func (w *testCoordinator) wantPaused() (string, *fakeWorker) {
	w.Helper()
	time.Sleep(2 * time.Minute)
	f := w.attachWithCredit()
	time.Sleep(time.Second)
	f.catchUp()
	jobs, err := w.client.List(w.ctx, 0)
	must.OK(w, err)
	if job := jobs[0]; !job.GetPaused() || api.Ended(job.GetState()) || len(f.received.Grants) > 0 {
		w.Fatalf("got %s, paused=%v and %d leases, want a paused job", job.GetState(), job.GetPaused(), len(f.received.Grants))
	}
	return jobs[0].GetId(), f
}

func TestRestore_PausesJobsUntilResumed(t *testing.T) {
	program := newPlan(3)
	program.Stages[0].Requires = []string{"command:cat"}
	for name, c := range map[string]struct {
		change func(*pb.JobSpec)
		plan   *workpb.Plan
	}{
		"queued":          {withSQLOnly, nil},
		"running":         {withSQLOnly, newPlan(3)},
		"delayed":         {func(s *pb.JobSpec) { s.StartAfter = durationpb.New(time.Second) }, nil},
		"without retries": {func(s *pb.JobSpec) { s.Retries = new(uint32(0)) }, program},
		"stream": {func(s *pb.JobSpec) {
			withSQLOnly(s)
			s.Source = &pb.Source{Files: []string{"/in"}}
			s.Follow = &pb.Follow{}
			s.Sink = &pb.Sink{Files: &pb.FileSink{Folder: "/out"}}
		}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := makeBackup(t, c.change, c.plan)
				restore := func() {
					if _, paused, err := PrepareRestoredStore(t.Context(), s); err != nil || paused != 1 {
						t.Fatalf("got %d paused jobs and %v, want 1", paused, err)
					}
				}
				serve := func(address string, do func(*testCoordinator)) {
					w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(s, address))
					defer w.close()
					synctest.Wait() // until the coordinator has read the log
					do(w)
					w.kill()
				}
				restore()
				serve(firstAddress, func(w *testCoordinator) { w.wantPaused() })
				var id string
				serve(secondAddress, func(w *testCoordinator) {
					var f *fakeWorker
					id, f = w.wantPaused()
					_, err := w.client.Resume(w.ctx, id)
					must.OK(t, err)
					f.nextGrant()
				})
				serve(secondAddress, func(w *testCoordinator) {
					if job, err := w.client.Get(w.ctx, id); err != nil || job.GetPaused() {
						t.Fatalf("after a restart, the resumed job has paused=%v: %v", job.GetPaused(), err)
					}
				})
				restore()
				serve(firstAddress, func(w *testCoordinator) { w.wantPaused() })
			})
		})
	}
}

// writeLimitedStore is a store that fails after a number of writes.
type writeLimitedStore struct {
	store.Store
	remainingWrites atomic.Int32
}

func (s *writeLimitedStore) Create(ctx context.Context, name string, content io.Reader) error {
	if s.remainingWrites.Add(-1) < 0 {
		return io.ErrClosedPipe
	}
	return s.Store.Create(ctx, name, content)
}

func TestRestore_CanBeRepeatedAfterInterruption(t *testing.T) {
	for writes, finished := int32(0), false; !finished && !t.Failed(); writes++ {
		synctest.Test(t, func(t *testing.T) {
			s := makeBackup(t, withSQLOnly, newPlan(3))
			before, err := CheckLog(t.Context(), s)
			must.OK(t, err)
			failing := &writeLimitedStore{Store: s}
			failing.remainingWrites.Store(writes)
			_, _, err = PrepareRestoredStore(t.Context(), failing)
			finished = err == nil
			if after, err := CheckLog(t.Context(), s); err != nil || finished != (after.LogName != before.LogName) {
				t.Fatalf("after %d writes, finished=%v, and the log %v is named %v: %v", writes, finished, before.LogName, after.LogName, err)
			}
			if !finished {
				_, _, err = PrepareRestoredStore(t.Context(), s)
				must.OK(t, err)
			}
			w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(s, firstAddress))
			defer w.close()
			w.wantPaused()
		})
	}
}
