package coordinator

import (
	"slices"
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

func TestCall_StandbyRedirectsAndEndOfTermIsRetryable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, net := store.NewMemory(), &fakeNetwork{}
		first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
		defer first.close()
		f := first.attachWithFunctions("w1", "f").serve("f", 1)
		standby := newTestCoordinator(t, net, durableConfig(s, secondAddress))
		defer standby.close()

		if err := standby.startCall(newCallRequest("f", "x")).wantRefusal(api.NotLeader, ""); err.Leader != firstAddress {
			t.Errorf("the standby names the leader %q", err.Leader)
		}
		offer := &workpb.ServeRequest{Offer: &workpb.FunctionOffer{Worker: "w1", Function: "f"}}
		standby.wantError("a stream to the standby", standby.openServe(offer).awaitEnd(), api.NotLeader)

		running := first.startCall(newCallRequest("f", "x"))
		waiting := first.startCall(newCallRequest("f", "y"))
		first.stop()
		running.wantRefusal(api.Unavailable, "stopping")
		waiting.wantRefusal(api.Unavailable, "stopping")
		first.wantError("the stream", f.awaitEnd(), api.Unavailable)
	})
}

func TestCall_WaitsWhileWorkersReconnectAfterARestart(t *testing.T) {
	for _, allReturn := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			s, net := store.NewMemory(), &fakeNetwork{}
			w := newTestCoordinator(t, net, durableConfig(s, firstAddress))
			w.attachWithFunctions("w1", "f")
			w.attachWithFunctions("w2")
			w.close()

			w = newTestCoordinator(t, net, durableConfig(s, firstAddress))
			defer w.close()
			call := w.startCall(newCallRequest("f", "x"))
			typo := w.startCall(newCallRequest("typo", "x"))
			time.Sleep(20 * time.Second)
			f := w.attachWithFunctions("w1", "f").sendHeartbeats().serve("f", 1)
			f.echo(f.nextBundle())
			call.wantEcho()
			typo.wantWaiting()

			if allReturn {
				w.attachWithFunctions("w2")
			} else {
				time.Sleep(time.Minute)
			}
			typo.wantRefusal(api.NotFound, "can call are: f")
		})
	}
}

func TestCall_ContinuesWhileTheStoreIsStalled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &gatedStore{Store: store.NewMemory()}
		w := newTestCoordinator(t, &fakeNetwork{}, durableConfig(s, firstAddress))
		defer w.close()
		w.submitReadOnce("")
		s.isBlocked.Store(true)
		worker := w.attachWithFunctions("w1", "f").sendHeartbeats()
		f := worker.serve("f", 1)

		for range 2 { // first while a write hangs, and then after the leader has declared an outage
			call := w.startCall(newCallRequest("f", "x"))
			f.echo(f.nextBundle())
			if !call.hasEnded() {
				t.Fatal("the call waits for the store")
			}
			call.wantEcho()
			time.Sleep(2 * time.Minute)
		}
		if w.c.IsServingAsLeader() {
			t.Fatal("the leader has not noticed the outage")
		}

		// If the worker leaves now, it may have found a new leader, so the client must look for one too.
		call := w.startCall(newCallRequest("f", "x"))
		worker.hangUp()
		call.wantRefusal(api.Unavailable, "store")
	})
}

func TestCall_ContinuesWhileTheEventLoopIsBusy(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attachWithFunctions("w1", "f").serve("f", 1)
		resume := make(chan struct{})
		defer close(resume)
		w.c.enqueueInAnyRole(func() { <-resume })

		call := w.startCall(newCallRequest("f", "x"))
		f.echo(f.nextBundle())
		call.wantEcho()
	})
}

func TestReportPool_ReplacesNoWorkerThatServesCalls(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		workerToReplace := func() string {
			pool := &pb.Pool{Name: "p", Max: 1, UsableHosts: []string{"a", "b"}}
			return must.Get(w.client.ReportPool(w.ctx, &pb.ReportPoolRequest{Pool: pool})).GetWorkerToReplace()
		}
		workerToReplace()
		worker := w.openSession()
		worker.handshake(&workpb.Attach{
			ProtocolVersion: protocol.Version, Worker: "w1", Session: 1, Slots: 1, MemoryBytes: 1 << 30, Host: "a",
			Labels: map[string]string{protocol.PoolLabel: "p"}, Processors: []string{"command:*", "function:f"},
		})
		f := worker.serve("f", 1)
		w.submitReadOnce("")
		worker.sendCredit(1)
		outcome := newOutcome(worker.nextGrant(), "")
		outcome.Class, outcome.Failure = pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE, &pb.Failure{Message: "no such program"}
		worker.report(outcome)
		worker.nextAck()
		if got := workerToReplace(); got != "w1" {
			t.Fatalf("the pool is to replace %q, want the idle worker w1", got)
		}

		call := w.startCall(newCallRequest("f", "x"))
		f.echo(f.nextBundle())
		call.wantEcho()
		if got := workerToReplace(); got != "" {
			t.Errorf("the pool is to replace %s, which serves calls", got)
		}
	})
}

func TestInspect_ListsOnlyTheFunctionsAmongProcessors(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.attachWithFunctions("w1", "rank", "embed")
		answer := must.Get(w.client.Inspect(w.ctx, &pb.InspectRequest{Workers: []string{"w1"}, WorkerLists: []*pb.WorkerFilter{{}}}))
		for _, worker := range []*pb.Worker{answer.GetWorkers()[0].GetWorker(), answer.GetWorkerLists()[0].GetWorkers()[0]} {
			if got := worker.GetProcessors(); !slices.Equal(got, []string{"function:embed", "function:rank"}) {
				t.Errorf("got the processors %q", got)
			}
		}
	})
}
