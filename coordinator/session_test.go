package coordinator

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

func TestSession_MustBeginWithValidAttach(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		good := func(change func(*workpb.Attach)) *workpb.SessionRequest {
			a := &workpb.Attach{ProtocolVersion: protocol.Version, Worker: "w", Session: 1, Slots: 1}
			change(a)
			return &workpb.SessionRequest{Attach: a}
		}
		for what, first := range map[string]*workpb.SessionRequest{
			"a heartbeat":      {Heartbeat: &workpb.Heartbeat{Sequence: 1}},
			"an empty message": {},
			"no name":          good(func(a *workpb.Attach) { a.Worker = "" }),
			"no session":       good(func(a *workpb.Attach) { a.Session = 0 }),
			"no slots":         good(func(a *workpb.Attach) { a.Slots = 0 }),
			"too many slots":   good(func(a *workpb.Attach) { a.Slots = 5000 }),
			"a long label":     good(func(a *workpb.Attach) { a.Labels = map[string]string{"a": string(make([]byte, 64))} }),
		} {
			f := w.openSession()
			f.send(first)
			w.wantError(what, f.awaitSessionEnd(), api.Invalid)
		}
		f := w.attach("w", 1)
		f.send(good(func(*workpb.Attach) {}))
		w.wantError("a second attach", f.awaitSessionEnd(), api.Invalid)
	})
}

// newHeldLease returns the message with which a worker reports that it is running a lease.
func newHeldLease(l *workpb.Lease) *workpb.HeldLease {
	return &workpb.HeldLease{Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(), Slots: l.GetSlots(), HasStarted: true}
}

func TestSession_AcknowledgesHeartbeats(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		if a := f.received.Attached; a.GetLeaseDuration().AsDuration() != 10*time.Second || a.GetHeartbeatInterval().AsDuration() != time.Second || a.GetTerm() == 0 {
			t.Errorf("got %v, want the default lease and heartbeat, and a term", a)
		}
		for i := range uint64(3) {
			f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: i + 1}})
			f.receiveUntil(func() bool { return f.received.AckedHeartbeat == i+1 })
		}
	})
}

func TestSession_NewerReplacesOlderAndKeepsLeases(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		old := w.attach("w", 1)
		w.submitReadOnce("")
		old.sendCredit(1)
		held := old.nextGrant()

		newer := w.openSession()
		newer.handshake(&workpb.Attach{
			ProtocolVersion: protocol.Version, Worker: "w", Session: 2, Slots: 1, Processors: []string{"command:*"},
			Leases: []*workpb.HeldLease{newHeldLease(held)},
		})
		w.wantError("the previous session", old.awaitSessionEnd(), api.Stale)
		if keep := newer.received.Attached.GetLeasesToKeep(); len(keep) != 1 || keep[0].GetLeaseNumber() != held.GetFence().GetLeaseNumber() {
			t.Errorf("the lease that the worker holds is not kept: %v", newer.received.Attached)
		}
		stale := w.openSession()
		stale.send(&workpb.SessionRequest{Attach: &workpb.Attach{ProtocolVersion: protocol.Version, Worker: "w", Session: 1, Slots: 1}})
		w.wantError("an older session", stale.awaitSessionEnd(), api.Stale)

		o := newOutcome(held, "")
		o.Plan = newPlan(1)
		newer.report(o)
		if a := newer.nextAck(); a.GetRefusalReason() != "" {
			t.Errorf("the plan was refused: %v", a)
		}
		newer.sendCredit(1)
		newer.nextGrant() // the new session gets the context again
	})
}

func TestSession_SilentWorkersLeaseIsReassigned(t *testing.T) {
	withCoordinator(t, Config{LeaseDuration: 2 * time.Second}, func(w *testCoordinator) {
		silent := w.attach("silent", 1)
		w.submitReadOnce("")
		silent.sendCredit(1)
		first := silent.nextGrant()
		started := time.Now()
		other := w.attach("other", 1)
		other.sendCredit(1)
		second := other.nextGrant() // only the ledger's timer causes this grant
		if first.GetAttempt() != 1 || second.GetAttempt() != 2 {
			t.Errorf("got the attempts %d and %d, want 1 and 2", first.GetAttempt(), second.GetAttempt())
		}
		if took := time.Since(started); took < 2*time.Second || took > 5*time.Second {
			t.Errorf("the lease was reassigned after %v, want 2s to 5s", took)
		}
	})
}

func TestSession_EndsIfWorkerStopsReading(t *testing.T) {
	withCoordinator(t, Config{MaxQueuedOrders: 64}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		job := w.submitReadOnce("")
		f.sendCredit(1)
		f.reportPlan(newPlan(200_000))
		f.sendCredit(4_000)
		// The worker stops reading, and each heartbeat queues another answer.
		for i := range 200 {
			if f.stream.Send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: uint64(i)}}) != nil {
				break
			}
			synctest.Wait()
		}
		w.wantError("a worker that does not read", f.awaitSessionEnd(), api.Full)
		_, err := w.client.Get(w.ctx, job.GetId())
		must.OK(w, err)
	})
}

func TestGRPCServer_ServesHealthAndReflection(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		synctest.Wait()
		h, err := healthpb.NewHealthClient(w.conn).Check(w.ctx, &healthpb.HealthCheckRequest{})
		must.OK(w, err)
		if h.GetStatus() != healthpb.HealthCheckResponse_SERVING {
			t.Errorf("got the health %s, want SERVING", h.GetStatus())
		}
		stream, err := reflectionpb.NewServerReflectionClient(w.conn).ServerReflectionInfo(w.ctx)
		must.OK(w, err)
		must.OK(w, stream.Send(&reflectionpb.ServerReflectionRequest{
			MessageRequest: &reflectionpb.ServerReflectionRequest_ListServices{},
		}))
		answer, err := stream.Recv()
		must.OK(w, err)
		served := map[string]bool{}
		for _, s := range answer.GetListServicesResponse().GetService() {
			served[s.GetName()] = true
		}
		if !served["millrace.v1.JobService"] || served["millrace.work.v1.WorkerService"] || !served["grpc.health.v1.Health"] {
			t.Errorf("reflection lists %v", served)
		}
		must.OK(w, stream.CloseSend())
	})
}

func TestShutdown_EndsSessionsAndCalls(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		job := w.submitReadOnce("")
		watched := make(chan error, 1)
		go func() {
			stream, err := pb.NewJobServiceClient(w.conn).WatchJob(w.ctx, &pb.WatchJobRequest{Id: job.GetId()})
			for err == nil {
				_, err = stream.Recv()
			}
			watched <- err
		}()
		read := make(chan error, 1)
		go func() {
			_, err := w.client.Result(w.ctx, job.GetId())
			read <- err
		}()
		synctest.Wait()
		w.stop() // waits for all of Run's goroutines
		if n := len(w.c.inbox); n > 0 {
			t.Logf("%d calls were left", n)
		}
		w.wantError("the session", f.awaitSessionEnd(), api.Unavailable)
		w.wantError("the watcher", <-watched, api.Unavailable)
		w.wantError("the reader", <-read, api.Unavailable)
		_, err := w.client.Get(w.ctx, job.GetId())
		w.wantError("a call afterwards", err, api.Unavailable)
		h, err := healthpb.NewHealthClient(w.conn).Check(w.ctx, &healthpb.HealthCheckRequest{})
		if err != nil || h.GetStatus() != healthpb.HealthCheckResponse_NOT_SERVING {
			t.Errorf("got the health %v, %v, want NOT_SERVING", h, err)
		}
	})
}

// A message may not be larger than 1 MiB. The only exception is a submission, which
// TestOversizedMessage_SpecGoesToStore covers.
func TestGRPCServer_RefusesOversizedMessage(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		_, err := w.client.Get(w.ctx, string(make([]byte, 1<<20)))
		w.wantError("a message within the limit", err, api.NotFound)
		_, err = w.client.Get(w.ctx, string(make([]byte, 2<<20)))
		w.wantError("a message over the limit", err, api.Invalid)
	})
}

// A returning worker learns which of its jobs ended while it was disconnected. Unknown jobs count as ended.
func TestSession_ReconnectReportsEndedJobs(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		old := w.attach("w", 1)
		ended, lives := w.submitReadOnce(""), w.submitReadOnce("")
		old.sendCredit(2)
		first, second := old.nextGrant().GetRange().GetJob(), old.nextGrant().GetRange().GetJob()
		if first > second {
			first, second = second, first
		}
		old.hangUp()
		_, err := w.client.Cancel(w.ctx, ended.GetId(), "")
		must.OK(w, err)
		back := w.openSession()
		back.handshake(&workpb.Attach{ProtocolVersion: protocol.Version, Worker: "w", Session: 2, Slots: 1, Jobs: []uint64{first, second, 99}})
		back.receiveUntil(func() bool { return len(back.received.EndedJobs) > 1 })
		if got := back.received.EndedJobs; !slices.Equal(got, []uint64{first, 99}) {
			t.Errorf("got the ended jobs %v, want %d and 99 (%s still runs)", got, first, lives.GetId())
		}
	})
}

// A job's end is announced only to the workers that hold its data, including data from an earlier session.
func TestSession_JobEndGoesOnlyToWorkersWithItsData(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		had := w.attach("had", 1)
		job := w.submitReadOnce("")
		had.sendCredit(1)
		number := had.nextGrant().GetRange().GetJob()
		had.hangUp()
		synctest.Wait()
		back := w.openSession()
		back.handshake(&workpb.Attach{ProtocolVersion: protocol.Version, Worker: "had", Session: 2, Slots: 1, Jobs: []uint64{number}})
		idle := w.attach("idle", 1)
		_, err := w.client.Cancel(w.ctx, job.GetId(), "")
		must.OK(w, err)
		back.receiveUntil(func() bool { return slices.Equal(back.received.EndedJobs, []uint64{number}) })
		idle.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: 1}})
		idle.receiveUntil(func() bool { return idle.received.AckedHeartbeat == 1 })
		if len(idle.received.EndedJobs) > 0 {
			t.Errorf("a worker without data of the job got the ended jobs %v", idle.received.EndedJobs)
		}
	})
}

func TestChunkedRequest_DeliversLargePlan(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		job, f := w.submitReadOnce(""), w.attachWithCredit()
		o := newOutcome(f.nextGrant(), "")
		o.Plan = newPlan(1)
		// Make the plan larger than gRPC's limit for one message.
		o.Plan.Stages[0].Reason = strings.Repeat("r", 5<<20)
		encoded, err := proto.Marshal(&workpb.SessionRequest{Outcomes: []*workpb.Outcome{o}})
		must.OK(w, err)
		for piece := range slices.Chunk(encoded, protocol.MaxRequestChunkBytes) {
			f.send(&workpb.SessionRequest{Chunk: piece, IsLastChunk: len(piece) < protocol.MaxRequestChunkBytes})
		}
		w.waitForState(job.GetId(), pb.JobState_JOB_STATE_RUNNING)

		f.send(&workpb.SessionRequest{Chunk: encoded[:1]})
		f.sendCredit(1)
		w.wantError("a request between pieces", f.awaitSessionEnd(), api.Invalid)
	})
}

func TestChunkedRequest_HasSizeLimit(t *testing.T) {
	piece := &workpb.SessionRequest{Chunk: make([]byte, protocol.MaxRequestChunkBytes)}
	if _, err := (&requestReassembler{sessionStream: repeatingStream{request: piece}}).Recv(); err == nil || api.CodeOf(err) != api.Full {
		t.Errorf("endless pieces: got %v, want Full", err)
	}
}

// repeatingStream is a fake session stream whose worker sends the same request again and again.
type repeatingStream struct {
	sessionStream
	request *workpb.SessionRequest
}

func (r repeatingStream) Recv() (*workpb.SessionRequest, error) { return r.request, nil }

// On a slow link, sending a large outcome takes longer than a lease lasts, and all heartbeats wait behind the
// outcome. The arriving chunks must renew the worker's leases.
func TestChunkedRequest_RenewsLeasesWhileArriving(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.submitReadOnce("")
		f := w.attachWithCredit()
		o := newOutcome(f.nextGrant(), "")
		o.Plan = newPlan(1)
		o.Plan.Stages[0].Reason = strings.Repeat("r", 30_000)
		encoded, err := proto.Marshal(&workpb.SessionRequest{Outcomes: []*workpb.Outcome{o}})
		must.OK(w, err)
		for piece := range slices.Chunk(encoded, 1000) {
			time.Sleep(time.Second)
			f.send(&workpb.SessionRequest{Chunk: piece, IsLastChunk: len(piece) < 1000})
		}
		if a := f.nextAck(); a.GetRefusalReason() != "" || len(f.received.Revokes) > 0 {
			t.Errorf("the lease has ended: %v, %v", a, f.received.Revokes)
		}
	})
}

func TestStoreProbeObject_IsAnnouncedToWorkersOnceWritten(t *testing.T) {
	failing := storetest.NewFaultyStore(store.NewMemory(), 1, storetest.FaultRates{FailedCall: 1})
	withCoordinator(t, Config{Store: failing, StoreURL: "s3://store"}, func(w *testCoordinator) {
		early := w.attach("early", 1)
		if probe := early.received.Attached.GetStoreProbe(); probe != "" {
			t.Errorf("the probe %s is named before it exists", probe)
		}
		failing.SetRates(storetest.FaultRates{})
		time.Sleep(time.Second)
		early.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: 1}})
		early.receiveUntil(func() bool { return early.received.AckedHeartbeat == 1 })
		probe := early.received.GetStoreProbe()
		content, err := store.ReadAll(w.ctx, failing, probe, 0, -1)
		if late := w.attach("late", 1).received.Attached; err != nil || string(content) != probe || late.GetStoreProbe() != probe {
			t.Errorf("the probe %q holds %q, and a later worker gets %q: %v", probe, content, late.GetStoreProbe(), err)
		}
	})
}
