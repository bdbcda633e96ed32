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
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/tests/must"
)

func keysOf(keys ...string) func() [][]byte {
	var list [][]byte
	for _, key := range keys {
		list = append(list, []byte(key))
	}
	return func() [][]byte { return list }
}

// attachHolding attaches a worker that holds leases.
func (w *world) attachHolding(name string, held ...*workpb.HeldLease) *fakeWorker {
	w.Helper()
	f := w.dial()
	f.handshake(&workpb.Attach{Protocol: protocol.Version, Worker: name, Session: 1, Slots: 4, Processors: []string{"command:*"}, Leases: held})
	return f
}

func TestTheSignatureCoversEveryField(t *testing.T) {
	s := leaseSigner{keysOf("key"), "cert", "w1"}
	lease := s.sign(&workpb.Lease{Fence: &workpb.Fence{}, Range: &pb.Range{}})
	for i, change := range []*workpb.Lease{
		{Kind: 1}, {Fence: &workpb.Fence{Log: 1}}, {Fence: &workpb.Fence{Term: 1}}, {Fence: &workpb.Fence{Lease: 1}}, {Fence: &workpb.Fence{RequiredFacts: 1}},
		{Range: &pb.Range{Job: 1}}, {Range: &pb.Range{Stage: 1}}, {Range: &pb.Range{From: 1}}, {Range: &pb.Range{To: 1}},
	} {
		if proto.Merge(change, lease); s.valid(change) {
			t.Errorf("change %d keeps the signature valid", i)
		}
	}
	for i, other := range []leaseSigner{{keysOf("other"), "cert", "w1"}, {s.keys, "cert", "w2"}, {s.keys, "trec", "w1"}, {s.keys, "certw", "1"}} {
		if other.valid(lease) {
			t.Errorf("signer %d accepts the lease", i)
		}
	}
}

// A second worker knows the first worker's leases and their signatures, and tries to report outcomes for them. After a
// failover, the new leader signs leases with a new key.
func TestOnlyTheHolderOfALeaseReportsIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net, config := &network{}, lasting(store.NewMemory(), one)
		config.LeaseKeys = keysOf("old")
		w := newWorld(t, net, config)
		job, err := w.client.Submit(w.ctx, spec(), "")
		must.OK(w, err)
		honest, thief := w.attachHolding("honest"), w.attachHolding("thief")
		honest.credit(3)
		honest.plan(planOf(2))
		leases := honest.grants(2)
		thief.report(outcome(leases[0], "forged"))
		thief.ack()
		honest.done(leases[0], "a")
		w.close()

		config.LeaseKeys = keysOf("new", "old")
		w = newWorld(t, net, config)
		defer w.close()
		thief = w.dial()
		thief.handshake(&workpb.Attach{
			Protocol: protocol.Version, Worker: "thief", Session: 2, Slots: 4,
			Leases: []*workpb.HeldLease{heldOf(leases[1])}, Outcomes: []*workpb.Outcome{outcome(leases[1], "forged")},
		})
		honest = w.attachHolding("honest", heldOf(leases[1]))
		if len(thief.received.Attached.GetKeep()) != 0 || len(honest.received.Attached.GetKeep()) != 1 {
			t.Errorf("the thief got %v, and the holder %v", thief.received.Attached, honest.received.Attached)
		}
		honest.done(leases[1], "b")
		if got := w.read(job.GetId()); got != "a\nb" {
			t.Errorf("got the result %q, want ab", got)
		}
	})
}

func TestAShuffleServerServesOnlyTheJobOfALease(t *testing.T) {
	inWorld(t, Config{LeaseKeys: keysOf("key")}, func(w *world) {
		w.submit("")
		f := w.attachHolding("w1")
		f.credit(1)
		lease := f.grant()
		w.submit("")
		check := func(job uint64, worker, certificate string) error {
			return w.c.checkReader(w.ctx, &workpb.CheckReaderRequest{
				Name: output.StagePrefix(job, 1) + "x", Certificate: certificate,
				Lease: &workpb.LeaseProof{Worker: worker, Fence: lease.Fence, Kind: lease.Kind, Range: lease.Range},
			})
		}
		must.OK(w, check(1, "w1", ""))
		w.wantError("another job", check(2, "w1", ""), api.Forbidden)
		w.wantError("another worker", check(1, "w2", ""), api.Forbidden)
		w.wantError("another certificate", check(1, "w1", "thief"), api.Forbidden)
		w.c.config.Bans.Set([]string{""})
		w.wantError("a banned certificate", check(1, "w1", ""), api.Forbidden)
	})
}

func TestALeaseWithARetiredKeyRunsAgain(t *testing.T) {
	var key atomic.Value
	key.Store("old")
	inWorld(t, Config{LeaseKeys: func() [][]byte { return keysOf(key.Load().(string))() }}, func(w *world) {
		job, f := w.submit(""), w.attachHolding("w1")
		f.credit(3)
		f.plan(planOf(1))
		lease := f.grant()
		key.Store("new")
		f.done(lease, "first")
		f.done(f.grant(), "second")
		if got := w.read(job.GetId()); got != "second" {
			t.Errorf("got the result %q, want second", got)
		}
	})
}

// When a worker repeats a report, the coordinator must accept it again. A refusal would make the worker delete
// dead letters that the job still needs.
func TestAnOutcomeWithStoredLettersIsReportedTwice(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		w.submit("", func(s *pb.JobSpec) { s.Limits = &pb.Limits{MaxBad: jobspec.BadRecords(10)} })
		f := w.attach("w1", 1)
		f.credit(2)
		f.plan(planOf(2))
		o := outcome(f.grant(), "small")
		o.Letters = &workpb.Output{Records: 1, Object: output.Name(output.Letters(o.Range), o.Fence)}
		for range 2 {
			f.report(o)
			if refused := f.ack().GetRefused(); refused != "" {
				t.Errorf("the outcome was refused: %s", refused)
			}
		}
	})
}

func TestAWorkerRestartsWithItsClockSetBack(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		startedAt := func(clock uint64) *workpb.Attach {
			return &workpb.Attach{Protocol: protocol.Version, Worker: "w1", Incarnation: clock, Session: clock + 1, Slots: 1}
		}
		first, twin := w.dial(), w.dial()
		first.handshake(startedAt(3000))
		twin.send(&workpb.SessionRequest{Attach: startedAt(2000)})
		w.wantError("a second process beside a live one", twin.ended(), api.Conflict)
		first.hangUp()
		// Wait for more than three heartbeat intervals.
		advance(4 * time.Second)
		w.dial().handshake(startedAt(2000))
		// This worker process falls silent, but its connection stays open.
		advance(4 * time.Second)
		w.dial().handshake(startedAt(1000))
	})
}

func TestRefusedSessionCannotDrainTheWorker(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		w.attach("w1", 1)
		thief := w.dial()
		thief.send(&workpb.SessionRequest{Attach: &workpb.Attach{Protocol: protocol.Version, Worker: "w1", Session: 1, Slots: 1}, Drain: true})
		w.wantError("a session with the same number", thief.ended(), api.Stale)
		if got := w.workers()["w1"].GetState(); got != pb.WorkerState_WORKER_STATE_READY {
			t.Errorf("got the worker state %v, want READY", got)
		}
	})
}
