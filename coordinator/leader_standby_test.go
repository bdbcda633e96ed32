package coordinator

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// durableConfig returns the config of a coordinator that keeps its log in a store.
func durableConfig(s store.Store, address string) Config {
	return Config{Store: s, HasDurableLog: true, Address: address}
}

// dialBoth returns a client that knows both coordinators.
func (n *fakeNetwork) dialBoth(t *testing.T) *api.Client {
	client, err := api.Dial(firstAddress+","+secondAddress, api.WithGRPC(n.options()...))
	if err != nil {
		t.Fatal(err)
	}
	return client
}

// A killed coordinator restarts with its jobs, their progress, keys, cordons and results.
func TestFailover_JobsSurviveCoordinatorRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		w := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		f := w.attach("w1", 1)
		done := w.runJob(f, 2, func(i int64) string { return fmt.Sprint("kept ", i, "\n") })
		job, err := w.client.Submit(w.ctx, newSpec(), "key")
		must.OK(w, err)
		f.sendCredit(4)
		f.reportPlan(newPlan(3))
		leases := f.nextGrants(3)
		f.completeLease(leases[0], "a")
		_, err = w.client.Cordon(w.ctx, selectorByName("w1"))
		must.OK(w, err)
		w.kill()
		w.close()

		w = newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer w.close()
		if got := w.readResult(done.GetId()); got != "kept 0\nkept 1\n" {
			t.Errorf("the finished job's result is %q", got)
		}
		if again, err := w.client.Submit(w.ctx, newSpec(), "key"); err != nil || again.GetId() != job.GetId() || again.GetStats().GetBatchesDone() != 1 {
			t.Errorf("the repeated submission got %v, %v, want the same job with one batch done", again, err)
		}
		if got := w.workers()["w1"]; got.GetState() != pb.WorkerState_WORKER_STATE_DISCONNECTED {
			t.Errorf("got the worker %v, want it disconnected", got)
		}
		later, err := w.client.Submit(w.ctx, newSpec(), "")
		must.OK(w, err)
		for id, want := range map[string]bool{done.GetId(): false, job.GetId(): true, later.GetId(): false} {
			if got := must.Get(w.client.Get(w.ctx, id)).GetStats().GetSpansFailover(); got != want {
				t.Errorf("job %s spans the failover: %v, want %v", id, got, want)
			}
		}
		// The worker reconnects. It has finished one lease, and is still running the other lease.
		back := w.openSession()
		back.handshake(&workpb.Attach{
			ProtocolVersion: protocol.Version, Worker: "w1", Session: 2, Slots: 4, Processors: []string{"command:*"},
			Leases: []*workpb.HeldLease{newHeldLease(leases[2])}, Outcomes: []*workpb.Outcome{newOutcome(leases[1], "b")},
		})
		if kept := back.received.Attached.GetLeasesToKeep(); len(kept) != 1 {
			t.Errorf("got %v, want one lease kept", back.received.Attached)
		}
		if a := back.nextAck(); a.GetRefusalReason() != "" {
			t.Errorf("the finished lease was refused: %s", a.GetRefusalReason())
		}
		if got := w.workers()["w1"]; got.GetState() != pb.WorkerState_WORKER_STATE_CORDONED {
			t.Errorf("got the worker %v, want it still cordoned", got)
		}
		back.completeLease(leases[2], "c")
		w.waitForState(job.GetId(), pb.JobState_JOB_STATE_DONE)
		if got := w.readResult(job.GetId()); got != "a\nb\nc" {
			t.Errorf("got the result %q, want abc", got)
		}
	})
}

// The standby takes over from a killed leader. Clients see no error, and no batch runs twice.
func TestStandby_TakesOverFromKilledLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer first.close()
		f := first.attach("w1", 1)
		second := newTestCoordinator(t, net, durableConfig(s, secondAddress))
		defer second.close()
		time.Sleep(10 * time.Second)
		_, err := second.client.List(second.ctx, 0)
		if e := second.wantError("a call to the standby", err, api.NotLeader); e.Leader != firstAddress {
			t.Errorf("got the leader %q, want %q", e.Leader, firstAddress)
		}
		second.wantError("a session with the standby", second.openSession().awaitSessionEnd(), api.NotLeader)

		client := net.dialBoth(t)
		defer client.Close()
		job, err := client.Submit(first.ctx, newSpec(), "")
		must.OK(first, err)
		f.sendCredit(3)
		f.reportPlan(newPlan(2))
		leases := f.nextGrants(2)
		f.completeLease(leases[0], "a")
		states := make(chan *pb.Job, 100)
		go func() {
			defer close(states)
			for view, err := range client.Watch(first.ctx, job.GetId()) {
				if err != nil {
					t.Errorf("the watch: %v", err)
				}
				states <- view
			}
		}()
		read := make(chan readOutcome, 1)
		go func() {
			r, err := client.Result(first.ctx, job.GetId())
			if err != nil {
				read <- readOutcome{"", err}
				return
			}
			data, err := io.ReadAll(r)
			read <- readOutcome{string(data), err}
		}()
		synctest.Wait()
		first.kill()
		killed := time.Now()
		_, err = client.List(second.ctx, 0)
		must.OK(second, err)
		if took := time.Since(killed); took > 3*time.Second { // includes a pause of the client
			t.Errorf("the failover took %v, want at most 3s", took)
		}
		back := second.openSession()
		back.handshake(&workpb.Attach{
			ProtocolVersion: protocol.Version, Worker: "w1", Session: 2, Slots: 4, Processors: []string{"command:*"}, Leases: []*workpb.HeldLease{newHeldLease(leases[1])},
		})
		if kept := back.received.Attached.GetLeasesToKeep(); len(kept) != 1 {
			t.Errorf("got %v, want one lease kept", back.received.Attached)
		}
		back.completeLease(leases[1], "b")
		if r := <-read; r.err != nil || r.data != "a\nb" {
			t.Errorf("got the result %q, %v, want a and b", r.data, r.err)
		}
		var last *pb.Job
		for view := range states {
			last = view
		}
		if last.GetState() != pb.JobState_JOB_STATE_DONE || last.GetStats().GetBatchesDone() != 2 || last.GetStats().GetRetries() != 0 {
			t.Errorf("got the job %v, want it done with 2 batches and no retries", last)
		}
	})
}

// gatedStore is a store with a gate. Its writes block while the gate is closed, and take 600 ms each while the store
// is set to be slow.
type gatedStore struct {
	store.Store
	isBlocked, isSlow atomic.Bool
}

func (g *gatedStore) Create(ctx context.Context, name string, content io.Reader) error {
	if g.isBlocked.Load() {
		<-ctx.Done()
	} else if g.isSlow.Load() {
		select {
		case <-ctx.Done():
		case <-time.After(600 * time.Millisecond):
		}
	}
	if ctx.Err() != nil {
		return errors.New("the store does not answer")
	}
	return g.Store.Create(ctx, name, content)
}

// Before a leader stops, it writes its remaining facts to the log, even if the store is slow. It doesn't wait if
// the store is failing.
func TestShutdown_LeaderFlushesLog(t *testing.T) {
	for name, set := range map[string]func(*gatedStore){
		"slow store":    func(s *gatedStore) { s.isSlow.Store(true) },
		"failing store": func(s *gatedStore) { s.isBlocked.Store(true) },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, net := &gatedStore{Store: store.NewMemory()}, &fakeNetwork{}
				first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
				defer first.close()
				f := first.attach("w1", 1)
				job, err := first.client.Submit(first.ctx, newSpec(), "")
				must.OK(first, err)
				f.sendCredit(2)
				f.reportPlan(newPlan(3))
				lease := f.nextGrant()
				set(s)
				f.report(newOutcome(lease, "a"))
				synctest.Wait()
				stopped := time.Now()
				first.kill()
				if took := time.Since(stopped); took > 10*time.Second {
					t.Errorf("stopping took %v, want at most 10s", took)
				}
				written := !s.isBlocked.Swap(false)
				second := newTestCoordinator(t, net, durableConfig(s, secondAddress))
				defer second.close()
				time.Sleep(time.Minute)
				got, err := second.client.Get(second.ctx, job.GetId())
				must.OK(second, err)
				if done := got.GetStats().GetBatchesDone(); (done == 1) != written {
					t.Errorf("the next leader has %d done batches; the store accepted writes: %v", done, written)
				}
			})
		})
	}
}

// A leader that can't write delivers no deferred orders and makes no new grants. A standby takes over, and the old
// leader becomes a standby when its store recovers.
func TestFailover_ReplacesLeaderWithFailedStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		own := &gatedStore{Store: s}
		first := newTestCoordinator(t, net, durableConfig(own, firstAddress))
		defer first.close()
		f := first.attach("w1", 1)
		job, err := first.client.Submit(first.ctx, newSpec(), "")
		must.OK(first, err)
		f.sendCredit(3)
		f.reportPlan(newPlan(3))
		leases := f.nextGrants(2)
		own.isBlocked.Store(true)

		f.report(newOutcome(leases[0], "a"))
		f.sendCredit(1)
		lost := make(chan error, 1)
		go func() {
			_, err := first.client.Cancel(first.ctx, job.GetId(), "")
			lost <- err
		}()
		waiting := make(chan error, 1)
		go func() {
			_, err := first.client.Get(first.ctx, job.GetId())
			waiting <- err
		}()
		time.Sleep(7 * time.Second)
		if f.catchUp(); len(f.received.Acks) > 0 {
			t.Errorf("the leader acknowledged an outcome without its store: %v", &f.received)
		}
		if e := first.wantError("the cancel", <-lost, api.Unavailable); !strings.Contains(e.Message, "store") || !strings.Contains(e.Message, "may still take effect") {
			t.Errorf("got %q, want it to name the store, and to warn that the cancel may take effect", e.Message)
		}
		_, err = first.client.Get(first.ctx, job.GetId())
		for what, err := range map[string]error{"a read-only call from before the outage": <-waiting, "a later one": err} {
			if e := first.wantError(what, err, api.Unavailable); !strings.Contains(e.Message, "store") || strings.Contains(e.Message, "may still take effect") {
				t.Errorf("%s: got %q, want it to name the store, without a warning", what, e.Message)
			}
		}

		second := newTestCoordinator(t, net, durableConfig(s, secondAddress))
		defer second.close()
		time.Sleep(2 * time.Second)
		j, err := second.client.Get(second.ctx, job.GetId())
		must.OK(second, err)
		if j.GetState() != pb.JobState_JOB_STATE_RUNNING {
			t.Errorf("after a cancel that was never durable: got the state %v, want RUNNING", j.GetState())
		}
		own.isBlocked.Store(false)
		first.wantError("the worker", f.awaitSessionEnd(), api.Unavailable)
		time.Sleep(time.Second)
		_, err = first.client.Get(first.ctx, job.GetId())
		if e := first.wantError("a call to the old leader", err, api.NotLeader); e.Leader != secondAddress {
			t.Errorf("got the leader %q, want %q", e.Leader, secondAddress)
		}
	})
}

// A standby that can't take over reports the store's failure, and takes over when the store recovers.
func TestStandby_TakesOverOnceStoreRecovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := &gatedStore{Store: store.NewMemory()}, &fakeNetwork{}
		first, second := newTestCoordinator(t, net, durableConfig(s, firstAddress)), newTestCoordinator(t, net, durableConfig(s, secondAddress))
		defer first.close()
		defer second.close()
		s.isBlocked.Store(true)
		first.kill()
		time.Sleep(10 * time.Second)
		_, err := second.client.List(second.ctx, 0)
		if e := second.wantError("a call", err, api.Unavailable); !strings.Contains(e.Message, "store") {
			t.Errorf("got %q, want it to name the store", e.Message)
		}
		s.isBlocked.Store(false)
		time.Sleep(time.Minute)
		_, err = second.client.List(second.ctx, 0)
		must.OK(second, err)
	})
}

func TestStoreOutage_IsReportedAtStartup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		own := &gatedStore{Store: store.NewMemory()}
		own.isBlocked.Store(true)
		w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(own, firstAddress))
		defer w.close()
		began := time.Now()
		_, err := w.client.List(w.ctx, 0)
		if e := w.wantError("a call", err, api.Unavailable); !strings.Contains(e.Message, "store") || time.Since(began) > 10*time.Second {
			t.Errorf("got %q after %v, want it to name the store within 10s", e.Message, time.Since(began))
		}
		own.isBlocked.Store(false)
		time.Sleep(time.Minute)
		_, err = w.client.List(w.ctx, 0)
		must.OK(w, err)
	})
}
