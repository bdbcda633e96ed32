package coordinator

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/gossip"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// refusePortProbes makes every probe find its worker's port closed.
func (w *testCoordinator) refusePortProbes() {
	w.c.dialWorker = func(context.Context, string, string) (net.Conn, error) { return nil, connRefusedError() }
}

// gossipWorkerState passes on the gossip state of the worker that newAttach describes.
func (w *testCoordinator) gossipWorkerState(o gossip.State) {
	w.c.ObserveMember(gossip.Member{Name: "w", Incarnation: 1, Role: gossip.Worker, State: o, GossipAddress: "10.0.0.1:7071"})
	synctest.Wait()
}

func TestDeadWorker_IsListedOnlyAfterUnplannedExit(t *testing.T) {
	drain := func(f *fakeWorker) {
		f.send(&workpb.SessionRequest{IsDraining: true})
		synctest.Wait()
	}
	startBatch := func(w *testCoordinator, f *fakeWorker) {
		w.submitReadOnce("")
		f.sendCredit(1)
		f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Progress: []*workpb.Progress{{Fence: f.nextGrant().Fence}}}})
	}
	for name, c := range map[string]struct {
		happens func(*testCoordinator, *fakeWorker)
		cause   string // empty if the worker is not dead
		after   time.Duration
	}{
		"killed": {func(w *testCoordinator, f *fakeWorker) { w.refusePortProbes(); f.hangUp() }, "refuses connections", 0},
		"cut off": {func(_ *testCoordinator, f *fakeWorker) { f.hangUp() },
			"its connection broke; it did not return within 30s", 30 * time.Second},
		"frozen": {func(w *testCoordinator, _ *fakeWorker) { w.gossipWorkerState(gossip.Dead) }, "it is silent", 3 * time.Second},
		"killed in a drain": {func(w *testCoordinator, f *fakeWorker) { startBatch(w, f); drain(f); w.refusePortProbes(); f.hangUp() },
			"before its batches had ended", 0},
		"cut off in a drain": {func(w *testCoordinator, f *fakeWorker) { startBatch(w, f); drain(f); f.hangUp() }, "did not return", 30 * time.Second},
		"drained":            {happens: func(_ *testCoordinator, f *fakeWorker) { drain(f); f.hangUp() }},
		"its farewell comes late": {happens: func(w *testCoordinator, f *fakeWorker) {
			w.refusePortProbes()
			f.hangUp()
			time.Sleep(time.Second)
			w.gossipWorkerState(gossip.Left)
		}},
		"frozen, and resumed": {happens: func(w *testCoordinator, f *fakeWorker) {
			w.gossipWorkerState(gossip.Dead)
			time.Sleep(5 * time.Second)
			w.gossipWorkerState(gossip.Alive)
			f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: 1}})
		}},
		"started again": {happens: func(w *testCoordinator, f *fakeWorker) {
			f.hangUp()
			time.Sleep(time.Minute)
			w.attach("w", 2)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			withCoordinator(t, Config{}, func(w *testCoordinator) {
				w.c.dialWorker = func(context.Context, string, string) (net.Conn, error) { return nil, context.DeadlineExceeded }
				f := w.openSession()
				f.handshake(newAttach())
				w.gossipWorkerState(gossip.Alive)
				began := time.Now()
				c.happens(w, f)
				time.Sleep(59 * time.Minute)
				got := w.workers()["w"]
				if dead := got.GetState() == pb.WorkerState_WORKER_STATE_DEAD; dead != (c.cause != "") {
					w.Fatalf("got %v", got)
				}
				w.wantMetric("workers_dead", boolToFloat(c.cause != ""))
				if c.cause == "" {
					return
				}
				after := got.Died.AsTime().Sub(began).Round(time.Second)
				if !strings.Contains(got.Reason, c.cause) || after != c.after || got.Labels["disk"] != "fast" || got.Address == "" {
					w.Errorf("got %v, dead after %v; want %q after %v", got, after, c.cause, c.after)
				}
				time.Sleep(2 * time.Minute)
				if got := w.workers()["w"]; got.GetState() == pb.WorkerState_WORKER_STATE_DEAD {
					w.Errorf("after an hour: got %v", got)
				}
			})
		})
	}
}

func TestDeadWorker_IsExcludedFromCountsAndDrains(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.refusePortProbes()
		f := w.openSession()
		f.handshake(newAttach())
		w.gossipWorkerState(gossip.Alive)
		f.hangUp()
		time.Sleep(time.Second)
		metrics, err := w.c.Metrics()
		must.OK(w, err)
		for _, m := range metrics {
			if strings.HasSuffix(m.Name, "workers") && m.Value != 0 {
				t.Errorf("got the metric %+v", m)
			}
		}
		if o := w.inspect().Overview; o.Workers+o.Slots != 0 || len(o.Attention) != 1 || o.Attention[0].Worker != "w" {
			t.Errorf("got the overview %v", o)
		}
		if drained, err := w.client.Drain(w.ctx, selectorByLabel("disk", "fast"), -1); err != nil || len(drained) > 0 {
			t.Errorf("a drain by label: got %v, %v", drained, err)
		}
		_, err = w.client.Drain(w.ctx, selectorByName("w"), -1)
		w.wantError("a drain by name", err, api.NotFound)
	})
}

func TestDeadWorker_CanBeUncordoned(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		_, err := w.client.Cordon(w.ctx, selectorByName("w"))
		must.OK(w, err)
		f.hangUp()
		time.Sleep(time.Minute)
		if list, err := w.client.Workers(w.ctx); err != nil || len(list) != 1 || list[0].Died == nil {
			t.Errorf("got %v, %v, want one dead worker", list, err)
		}
		_, err = w.client.Uncordon(w.ctx, selectorByName("w"))
		must.OK(w, err)
		w.attach("w", 2)
		if got := w.workers()["w"]; got.State != pb.WorkerState_WORKER_STATE_READY {
			t.Errorf("got %v", got)
		}
	})
}

// workerDetail asks for a worker's details with the certificate of a user.
func (w *testCoordinator) workerDetail(user, worker string) *pb.WorkerDetail {
	w.Helper()
	certificates := []*x509.Certificate{{Subject: pkix.Name{CommonName: user}}}
	ctx := peer.NewContext(w.ctx, &peer.Peer{AuthInfo: credentials.TLSInfo{State: tls.ConnectionState{PeerCertificates: certificates}}})
	answer, err := (&inspectService{c: w.c}).Inspect(ctx, &pb.InspectRequest{Workers: []string{worker}})
	must.OK(w, err)
	return answer.Workers[0]
}

func TestInspect_WorkerDetailShowsOnlyPermittedJobs(t *testing.T) {
	const secret = "open-sesame"
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		job := w.submitReadOnce("", func(s *pb.JobSpec) {
			s.Stages[0].CommandOptions = &pb.CommandOptions{Env: map[string]string{"K": secret}}
		})
		f := w.attach("w", 1)
		f.sendCredit(14)
		f.reportPlan(newPlan(13))
		for i, lease := range f.nextGrants(13)[1:] {
			o := newOutcome(lease, "")
			o.Class, o.Failure = pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE, &pb.Failure{Message: fmt.Sprint("key ", secret, " fails ", i)}
			f.report(o)
			f.nextAck()
		}
		d := w.workerDetail(job.User, "w")
		if len(d.Batches) != 1 || d.Batches[0].Job != job.Id || len(d.Failures) != 10 {
			t.Fatalf("got %v, want one batch and ten failures", d)
		}
		if last := d.Failures[0]; last.Message != "key (hidden) fails 11" || last.Job != job.Id || last.Class != pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE {
			t.Errorf("the newest failure is %v", last)
		}
		if d := w.workerDetail("stranger", "w"); d.Worker.GetRunning() != 1 || len(d.Batches)+len(d.Failures) > 0 {
			t.Errorf("another user gets %v", d)
		}
		if d := w.workerDetail(job.User, "unknown"); d.Worker != nil {
			t.Errorf("an unknown worker: got %v", d)
		}

		f.hangUp()
		time.Sleep(time.Minute)
		if d := w.workerDetail(job.User, "w"); d.Worker.GetDied() == nil || len(d.Batches) > 0 || len(d.Failures) != 10 {
			t.Errorf("after its death: got %v", d)
		}
		_, err := w.client.Cancel(w.ctx, job.Id, "")
		must.OK(w, err)
		must.OK(w, w.client.Remove(w.ctx, job.Id))
		if d := w.workerDetail(job.User, "w"); len(d.Failures) > 0 {
			t.Errorf("after the job was removed: got %v", d)
		}
	})
}

func TestDeadWorker_ExcludesOrderlyExitDuringFailover(t *testing.T) {
	for _, end := range []gossip.State{gossip.Left, gossip.Dead} {
		synctest.Test(t, func(t *testing.T) {
			config, net := durableConfig(store.NewMemory(), firstAddress), &fakeNetwork{}
			first := newTestCoordinator(t, net, config)
			defer first.close()
			first.attach("w", 1)
			first.submitReadOnce("")
			first.kill()
			second := newTestCoordinator(t, net, config)
			defer second.close()
			second.submitReadOnce("")
			second.gossipWorkerState(end)
			second.gossipWorkerState(gossip.Unknown)
			time.Sleep(time.Minute)
			second.wantMetric("workers_dead", boolToFloat(end == gossip.Dead))
		})
	}
}
