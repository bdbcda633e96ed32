package coordinator

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
)

func staticLeaseKeys(keys ...string) func() [][]byte {
	var list [][]byte
	for _, key := range keys {
		list = append(list, []byte(key))
	}
	return func() [][]byte { return list }
}

// attachWithLeases attaches a worker that holds leases.
func (w *testCoordinator) attachWithLeases(name string, held ...*workpb.HeldLease) *fakeWorker {
	w.Helper()
	f := w.openSession()
	f.handshake(&workpb.Attach{ProtocolVersion: protocol.Version, Worker: name, Session: 1, Slots: 4, Processors: []string{"command:*"}, Leases: held})
	return f
}

func TestLeaseSignature_CoversEveryField(t *testing.T) {
	s := leaseSigner{staticLeaseKeys("key"), "cert", "w1"}
	lease := s.sign(&workpb.Lease{Fence: &workpb.Fence{}, Range: &pb.Range{}})
	for i, change := range []*workpb.Lease{
		{Kind: 1}, {Fence: &workpb.Fence{LogId: 1}}, {Fence: &workpb.Fence{Term: 1}}, {Fence: &workpb.Fence{LeaseNumber: 1}}, {Fence: &workpb.Fence{RequiredFacts: 1}},
		{Range: &pb.Range{Job: 1}}, {Range: &pb.Range{Stage: 1}}, {Range: &pb.Range{From: 1}}, {Range: &pb.Range{To: 1}},
	} {
		if proto.Merge(change, lease); s.hasValidSignature(change) {
			t.Errorf("change %d keeps the signature valid", i)
		}
	}
	for i, other := range []leaseSigner{{staticLeaseKeys("other"), "cert", "w1"}, {s.signingKeys, "cert", "w2"}, {s.signingKeys, "trec", "w1"}, {s.signingKeys, "certw", "1"}} {
		if other.hasValidSignature(lease) {
			t.Errorf("signer %d accepts the lease", i)
		}
	}
}

// A second worker knows the first worker's leases and their signatures, and tries to report outcomes for them. After a
// failover, the new leader signs leases with a new key.
func TestLeaseSignature_OnlyHolderCanReportOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net, config := &fakeNetwork{}, durableConfig(store.NewMemory(), firstAddress)
		config.LeaseSigningKeys = staticLeaseKeys("old")
		w := newTestCoordinator(t, net, config)
		job, err := w.client.Submit(w.ctx, newSpec(), "")
		must.OK(w, err)
		honest, thief := w.attachWithLeases("honest"), w.attachWithLeases("thief")
		honest.sendCredit(3)
		honest.reportPlan(newPlan(2))
		leases := honest.nextGrants(2)
		thief.report(newOutcome(leases[0], "forged"))
		thief.nextAck()
		honest.completeLease(leases[0], "a")
		w.close()

		config.LeaseSigningKeys = staticLeaseKeys("new", "old")
		w = newTestCoordinator(t, net, config)
		defer w.close()
		thief = w.openSession()
		thief.handshake(&workpb.Attach{
			ProtocolVersion: protocol.Version, Worker: "thief", Session: 2, Slots: 4,
			Leases: []*workpb.HeldLease{newHeldLease(leases[1])}, Outcomes: []*workpb.Outcome{newOutcome(leases[1], "forged")},
		})
		honest = w.attachWithLeases("honest", newHeldLease(leases[1]))
		if len(thief.received.Attached.GetLeasesToKeep()) != 0 || len(honest.received.Attached.GetLeasesToKeep()) != 1 {
			t.Errorf("the thief got %v, and the holder %v", thief.received.Attached, honest.received.Attached)
		}
		honest.completeLease(leases[1], "b")
		if got := w.readResult(job.GetId()); got != "a\nb" {
			t.Errorf("got the result %q, want ab", got)
		}
	})
}

func TestLeaseSignature_LimitsShuffleReadsToOwnJob(t *testing.T) {
	withCoordinator(t, Config{LeaseSigningKeys: staticLeaseKeys("key")}, func(w *testCoordinator) {
		w.submitReadOnce("")
		f := w.attachWithLeases("w1")
		f.sendCredit(1)
		lease := f.nextGrant()
		w.submitReadOnce("")
		check := func(job uint64, worker, certificate string) error {
			return w.c.authorizeShuffleRead(w.ctx, &workpb.CheckReaderRequest{
				Name: jobdata.StagePrefix(job, 1) + "x", CertificateName: certificate,
				Lease: &workpb.LeaseProof{Worker: worker, Fence: lease.Fence, Kind: lease.Kind, Range: lease.Range},
			})
		}
		must.OK(w, check(1, "w1", ""))
		w.wantError("another job", check(2, "w1", ""), api.Forbidden)
		w.wantError("another worker", check(1, "w2", ""), api.Forbidden)
		w.wantError("another certificate", check(1, "w1", "thief"), api.Forbidden)
		w.c.config.Bans.SetBannedNames([]string{""})
		w.wantError("a banned certificate", check(1, "w1", ""), api.Forbidden)
	})
}

func TestLeaseSignature_BatchRerunsIfSigningKeyIsRemoved(t *testing.T) {
	var key atomic.Value
	key.Store("old")
	withCoordinator(t, Config{LeaseSigningKeys: func() [][]byte { return staticLeaseKeys(key.Load().(string))() }}, func(w *testCoordinator) {
		job, f := w.submitReadOnce(""), w.attachWithLeases("w1")
		f.sendCredit(3)
		f.reportPlan(newPlan(1))
		lease := f.nextGrant()
		key.Store("new")
		f.completeLease(lease, "first")
		f.completeLease(f.nextGrant(), "second")
		if got := w.readResult(job.GetId()); got != "second" {
			t.Errorf("got the result %q, want second", got)
		}
	})
}

// When a worker repeats a report, the coordinator must accept it again. A refusal would make the worker delete
// dead letters that the job still needs.
func TestDeadLetters_RepeatedOutcomeIsAccepted(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.submitReadOnce("", func(s *pb.JobSpec) { s.Limits = &pb.Limits{MaxBad: jobspec.NewBadRecordCountLimit(10)} })
		f := w.attach("w1", 1)
		f.sendCredit(2)
		f.reportPlan(newPlan(2))
		o := newOutcome(f.nextGrant(), "small")
		o.DeadLetters = &workpb.Output{Records: 1, Object: jobdata.OutputName(jobdata.DeadLetterRange(o.Range), o.Fence)}
		for range 2 {
			f.report(o)
			if refused := f.nextAck().GetRefusalReason(); refused != "" {
				t.Errorf("the outcome was refused: %s", refused)
			}
		}
	})
}

func TestAttach_AcceptsRestartWithClockSetBack(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		startedAt := func(clock uint64) *workpb.Attach {
			return &workpb.Attach{ProtocolVersion: protocol.Version, Worker: "w1", Incarnation: clock, Session: clock + 1, Slots: 1}
		}
		first, twin := w.openSession(), w.openSession()
		first.handshake(startedAt(3000))
		twin.send(&workpb.SessionRequest{Attach: startedAt(2000)})
		w.wantError("a second process beside a live one", twin.awaitSessionEnd(), api.Conflict)
		first.hangUp()
		// Wait for more than three heartbeat intervals.
		time.Sleep(4 * time.Second)
		w.openSession().handshake(startedAt(2000))
		// This worker process falls silent, but its connection stays open.
		time.Sleep(4 * time.Second)
		w.openSession().handshake(startedAt(1000))
	})
}

func TestAttach_RefusedSessionCannotDrainWorker(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.attach("w1", 1)
		thief := w.openSession()
		thief.send(&workpb.SessionRequest{Attach: &workpb.Attach{ProtocolVersion: protocol.Version, Worker: "w1", Session: 1, Slots: 1}, IsDraining: true})
		w.wantError("a session with the same number", thief.awaitSessionEnd(), api.Stale)
		if got := w.workers()["w1"].GetState(); got != pb.WorkerState_WORKER_STATE_READY {
			t.Errorf("got the worker state %v, want READY", got)
		}
	})
}
