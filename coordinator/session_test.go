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

func TestSessionMustBeginWithAnAttach(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		good := func(change func(*workpb.Attach)) *workpb.SessionRequest {
			a := &workpb.Attach{Protocol: protocol.Version, Worker: "w", Session: 1, Slots: 1}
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
			f := w.dial()
			f.send(first)
			w.wantError(what, f.ended(), api.Invalid)
		}
		f := w.attach("w", 1)
		f.send(good(func(*workpb.Attach) {}))
		w.wantError("a second attach", f.ended(), api.Invalid)
	})
}

// heldOf returns the message with which a worker reports that it is running a lease.
func heldOf(l *workpb.Lease) *workpb.HeldLease {
	return &workpb.HeldLease{Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(), Slots: l.GetSlots(), Started: true}
}

func TestHeartbeatIsAnswered(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		f := w.attach("w", 1)
		if a := f.received.Attached; a.GetLease().AsDuration() != 10*time.Second || a.GetHeartbeat().AsDuration() != time.Second || a.GetTerm() == 0 {
			t.Errorf("got %v, want the default lease and heartbeat, and a term", a)
		}
		for i := range uint64(3) {
			f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: i + 1}})
			f.receiveUntil(func() bool { return f.received.Heartbeat == i+1 })
		}
	})
}

func TestNewerSessionTakesOver(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		old := w.attach("w", 1)
		w.submit("")
		old.credit(1)
		held := old.grant()

		newer := w.dial()
		newer.handshake(&workpb.Attach{
			Protocol: protocol.Version, Worker: "w", Session: 2, Slots: 1, Processors: []string{"command:*"},
			Leases: []*workpb.HeldLease{heldOf(held)},
		})
		w.wantError("the previous session", old.ended(), api.Stale)
		if keep := newer.received.Attached.GetKeep(); len(keep) != 1 || keep[0].GetLease() != held.GetFence().GetLease() {
			t.Errorf("the lease that the worker holds is not kept: %v", newer.received.Attached)
		}
		stale := w.dial()
		stale.send(&workpb.SessionRequest{Attach: &workpb.Attach{Protocol: protocol.Version, Worker: "w", Session: 1, Slots: 1}})
		w.wantError("an older session", stale.ended(), api.Stale)

		o := outcome(held, "")
		o.Plan = planOf(1)
		newer.report(o)
		if a := newer.ack(); a.GetRefused() != "" {
			t.Errorf("the plan was refused: %v", a)
		}
		newer.credit(1)
		newer.grant() // the new session gets the context again
	})
}

func TestSilentWorkersLeaseGoesToAnother(t *testing.T) {
	inWorld(t, Config{Lease: 2 * time.Second}, func(w *world) {
		silent := w.attach("silent", 1)
		w.submit("")
		silent.credit(1)
		first := silent.grant()
		started := time.Now()
		other := w.attach("other", 1)
		other.credit(1)
		second := other.grant() // only the ledger's timer causes this grant
		if first.GetAttempt() != 1 || second.GetAttempt() != 2 {
			t.Errorf("got the attempts %d and %d, want 1 and 2", first.GetAttempt(), second.GetAttempt())
		}
		if took := time.Since(started); took < 2*time.Second || took > 5*time.Second {
			t.Errorf("the lease was reassigned after %v, want 2s to 5s", took)
		}
	})
}

func TestWorkerThatDoesNotReadIsDisconnected(t *testing.T) {
	inWorld(t, Config{SessionQueue: 64}, func(w *world) {
		f := w.attach("w", 1)
		job := w.submit("")
		f.credit(1)
		f.plan(planOf(200_000))
		f.credit(4_000)
		// The worker stops reading, and each heartbeat queues another answer.
		for i := range 200 {
			if f.stream.Send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: uint64(i)}}) != nil {
				break
			}
			synctest.Wait()
		}
		w.wantError("a worker that does not read", f.ended(), api.Full)
		_, err := w.client.Get(w.ctx, job.GetId())
		must.OK(w, err)
	})
}

func TestHealthAndReflection(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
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

func TestStopEndsSessionsAndCalls(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		f := w.attach("w", 1)
		job := w.submit("")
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
		w.wantError("the session", f.ended(), api.Unavailable)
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

// A message may not be larger than 1 MiB. The only exception is a submission, which TestALargeSpecIsAnObject
// covers.
func TestMessagesHaveALimit(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		_, err := w.client.Get(w.ctx, string(make([]byte, 1<<20)))
		w.wantError("a message within the limit", err, api.NotFound)
		_, err = w.client.Get(w.ctx, string(make([]byte, 2<<20)))
		w.wantError("a message over the limit", err, api.Invalid)
	})
}

// A returning worker learns which of its jobs ended while it was disconnected. Unknown jobs count as ended.
func TestReturningWorkerLearnsOfEndedJobs(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		old := w.attach("w", 1)
		ended, lives := w.submit(""), w.submit("")
		old.credit(2)
		first, second := old.grant().GetRange().GetJob(), old.grant().GetRange().GetJob()
		if first > second {
			first, second = second, first
		}
		old.hangUp()
		_, err := w.client.Cancel(w.ctx, ended.GetId(), "")
		must.OK(w, err)
		back := w.dial()
		back.handshake(&workpb.Attach{Protocol: protocol.Version, Worker: "w", Session: 2, Slots: 1, Jobs: []uint64{first, second, 99}})
		back.receiveUntil(func() bool { return len(back.received.EndedJobs) > 1 })
		if got := back.received.EndedJobs; !slices.Equal(got, []uint64{first, 99}) {
			t.Errorf("got the ended jobs %v, want %d and 99 (%s still runs)", got, first, lives.GetId())
		}
	})
}

// A job's end is announced only to the workers that hold its data, including data from an earlier session.
func TestJobEndGoesOnlyToWorkersWithItsData(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		had := w.attach("had", 1)
		job := w.submit("")
		had.credit(1)
		number := had.grant().GetRange().GetJob()
		had.hangUp()
		synctest.Wait()
		back := w.dial()
		back.handshake(&workpb.Attach{Protocol: protocol.Version, Worker: "had", Session: 2, Slots: 1, Jobs: []uint64{number}})
		idle := w.attach("idle", 1)
		_, err := w.client.Cancel(w.ctx, job.GetId(), "")
		must.OK(w, err)
		back.receiveUntil(func() bool { return slices.Equal(back.received.EndedJobs, []uint64{number}) })
		idle.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: 1}})
		idle.receiveUntil(func() bool { return idle.received.Heartbeat == 1 })
		if len(idle.received.EndedJobs) > 0 {
			t.Errorf("a worker without data of the job got the ended jobs %v", idle.received.EndedJobs)
		}
	})
}

func TestALargePlanArrivesInPieces(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		job, f := w.submit(""), w.attachWithCredit()
		o := outcome(f.grant(), "")
		o.Plan = planOf(1)
		// Make the plan larger than gRPC's limit for one message.
		o.Plan.Stages[0].Reason = strings.Repeat("r", 5<<20)
		encoded, err := proto.Marshal(&workpb.SessionRequest{Outcomes: []*workpb.Outcome{o}})
		must.OK(w, err)
		for piece := range slices.Chunk(encoded, protocol.MaxPieceBytes) {
			f.send(&workpb.SessionRequest{Piece: piece, LastPiece: len(piece) < protocol.MaxPieceBytes})
		}
		w.waitForState(job.GetId(), pb.JobState_JOB_STATE_RUNNING)

		f.send(&workpb.SessionRequest{Piece: encoded[:1]})
		f.credit(1)
		w.wantError("a request between pieces", f.ended(), api.Invalid)
	})
}

func TestPiecesAreLimited(t *testing.T) {
	piece := &workpb.SessionRequest{Piece: make([]byte, protocol.MaxPieceBytes)}
	if _, err := (&requests{sessionStream: repeating{request: piece}}).Recv(); err == nil || api.CodeOf(err) != api.Full {
		t.Errorf("endless pieces: got %v, want Full", err)
	}
}

// repeating is a fake session stream whose worker sends the same request again and again.
type repeating struct {
	sessionStream
	request *workpb.SessionRequest
}

func (r repeating) Recv() (*workpb.SessionRequest, error) { return r.request, nil }

// On a slow link, sending a large outcome takes longer than a lease lasts, and all heartbeats wait behind the
// outcome. The arriving pieces must renew the worker's leases.
func TestPiecesRenewLeases(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		w.submit("")
		f := w.attachWithCredit()
		o := outcome(f.grant(), "")
		o.Plan = planOf(1)
		o.Plan.Stages[0].Reason = strings.Repeat("r", 30_000)
		encoded, err := proto.Marshal(&workpb.SessionRequest{Outcomes: []*workpb.Outcome{o}})
		must.OK(w, err)
		for piece := range slices.Chunk(encoded, 1000) {
			advance(time.Second)
			f.send(&workpb.SessionRequest{Piece: piece, LastPiece: len(piece) < 1000})
		}
		if a := f.ack(); a.GetRefused() != "" || len(f.received.Revokes) > 0 {
			t.Errorf("the lease has ended: %v, %v", a, f.received.Revokes)
		}
	})
}

func TestALateProbeReachesAttachedWorkers(t *testing.T) {
	failing := storetest.NewFaults(store.NewMemory(), 1, storetest.Odds{Fail: 1})
	inWorld(t, Config{Store: failing, StoreURL: "s3://store"}, func(w *world) {
		early := w.attach("early", 1)
		if probe := early.received.Attached.GetStoreProbe(); probe != "" {
			t.Errorf("the probe %s is named before it exists", probe)
		}
		failing.Set(storetest.Odds{})
		advance(time.Second)
		early.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: 1}})
		early.receiveUntil(func() bool { return early.received.Heartbeat == 1 })
		probe := early.received.GetStoreProbe()
		content, err := store.ReadAll(w.ctx, failing, probe, 0, -1)
		if late := w.attach("late", 1).received.Attached; err != nil || string(content) != probe || late.GetStoreProbe() != probe {
			t.Errorf("the probe %q holds %q, and a later worker gets %q: %v", probe, content, late.GetStoreProbe(), err)
		}
	})
}
