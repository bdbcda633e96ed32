package coordinator

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/internal/tests/must"
)

// outageStore fails to create and read the objects below a prefix, until some time.
type outageStore struct {
	store.Store
	prefix     string
	failsUntil atomic.Int64 // in Unix nanoseconds
	// remainingOutages is the number of outages of a minute that still begin when a job's object is created.
	remainingOutages atomic.Int32
}

func (s *outageStore) failFor(d time.Duration) { s.failsUntil.Store(time.Now().Add(d).UnixNano()) }

func (s *outageStore) fails(name string) bool {
	return strings.HasPrefix(name, s.prefix) && time.Now().UnixNano() < s.failsUntil.Load()
}

func (s *outageStore) Create(ctx context.Context, name string, content io.Reader) error {
	if strings.HasPrefix(name, "jobs/") && s.remainingOutages.Add(-1) >= 0 {
		s.failFor(time.Minute)
	}
	if s.fails(name) {
		return syscall.EIO
	}
	return s.Store.Create(ctx, name, content)
}

func (s *outageStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if s.fails(name) {
		return nil, syscall.EIO
	}
	return s.Store.Read(ctx, name, offset, length)
}

// withOutageStore runs a test with an idle leader that has one job, and a client that has made no call yet.
func withOutageStore(t *testing.T, prefix string, test func(*testCoordinator, *outageStore, *api.Client), options ...api.DialOption) {
	synctest.Test(t, func(t *testing.T) {
		s, net := &outageStore{Store: store.NewMemory(), prefix: prefix}, &fakeNetwork{}
		w := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer w.close()
		w.submitReadOnce("first")
		client := must.Get(api.Dial(firstAddress, append(options, api.WithGRPC(net.options()...))...))
		defer client.Close()
		test(w, s, client)
	})
}

func TestStoreOutage_ObjectTransfersWaitForRecovery(t *testing.T) {
	withOutageStore(t, "", func(w *testCoordinator, s *outageStore, _ *api.Client) {
		objects, want := remote.NewClient(w.TempDir(), remote.WrapClientConn(w.conn, firstAddress)), strings.Repeat("abc", 500_000)
		s.remainingOutages.Store(4)
		must.OK(w, objects.Create(w.ctx, "jobs/1/o", strings.NewReader(want)))
		for _, outage := range []time.Duration{3 * time.Second, 2 * time.Minute} {
			s.failFor(outage)
			object, err := objects.Read(w.ctx, "jobs/1/o", 0, -1)
			must.OK(w, err)
			if string(must.Get(io.ReadAll(object))) != want {
				t.Error("the object differs from its content")
			}
			object.Close()
		}
	})
}

func TestStoreOutage_TransfersFailIfOnlyJobObjectsAreUnavailable(t *testing.T) {
	files := writeUploadFiles(t, "text")
	withOutageStore(t, "jobs/", func(w *testCoordinator, s *outageStore, client *api.Client) {
		s.failFor(time.Hour)
		_, err := remote.NewClient(w.TempDir(), remote.WrapClientConn(w.conn, firstAddress)).Read(w.ctx, "jobs/1/o", 0, -1)
		if !errors.Is(err, remote.ErrTransferAbandoned) || !strings.Contains(err.Error(), "--store") {
			t.Errorf("got %v, want ErrTransferAbandoned with advice about the store", err)
		}
		job := must.Get(client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files)))
		w.wantError("the upload", client.Upload(w.ctx, job.GetId(), files, nil), api.Unavailable)
	})
}

func TestStoreOutage_WaitingClientSubmitsOnce(t *testing.T) {
	files := writeUploadFiles(t, "text")
	var reports atomic.Int32
	withOutageStore(t, "", func(w *testCoordinator, s *outageStore, client *api.Client) {
		s.failFor(2 * time.Minute)
		job, err := client.Submit(api.WithRetryTimeout(w.ctx, api.RetryForever), newSpec(withoutSource), "", api.With(files))
		must.OK(w, err)
		if jobs := must.Get(client.List(w.ctx, 0)); len(jobs) != 2 || reports.Load() != 1 {
			t.Errorf("got %d jobs and %d reports of the wait, want 2 and 1", len(jobs), reports.Load())
		}
		s.remainingOutages.Store(2)
		must.OK(w, client.Upload(w.ctx, job.GetId(), files, nil))
	}, api.OnWait(func(error) { reports.Add(1) }))
}

func TestStoreOutage_CallsTimeOutByDefault(t *testing.T) {
	withOutageStore(t, "", func(w *testCoordinator, s *outageStore, client *api.Client) {
		id := w.submitReadOnce("first").GetId()
		check := func(call string, err error, wantsWarning bool) {
			if e := w.wantError(call, err, api.Unavailable); strings.Contains(e.Message, protocol.UnknownOutcomeSuffix) != wantsWarning {
				t.Errorf("%s: got %q, want a warning: %v", call, e.Message, wantsWarning)
			}
		}
		s.failFor(3 * time.Minute)
		_, err := client.Pause(w.ctx, id)
		check("Pause", err, true)
		_, err = client.Get(w.ctx, id)
		check("Get", err, false)
		for _, err = range client.Logs(w.ctx, id, false) {
		}
		check("Logs", err, false)
		killed := make(chan struct{})
		time.AfterFunc(time.Second, func() { w.kill(); close(killed) })
		_, err = client.Submit(w.ctx, newSpec(), "")
		check("Submit to a coordinator that dies", err, true)
		<-killed
		_, err = client.Submit(w.ctx, newSpec(), "")
		check("Submit to a dead coordinator", err, false)
	})
}

func TestStoreOutage_SubmitFailsIfOnlyJobObjectsAreUnavailable(t *testing.T) {
	withOutageStore(t, "jobs/", func(w *testCoordinator, s *outageStore, client *api.Client) {
		s.failFor(10 * time.Minute)
		large := newSpec(func(s *pb.JobSpec) {
			s.Stages[0].Processor = &pb.Stage_Command{Command: "echo " + strings.Repeat("x", 70_000)}
		})
		_, err := client.Submit(api.WithRetryTimeout(w.ctx, api.RetryForever), large, "")
		w.wantError("a submission whose spec cannot be stored", err, api.Unavailable)
	})
}
