package coordinator

import (
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/cluster/gossip"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// workers returns all workers by name.
func (w *testCoordinator) workers() map[string]*pb.Worker {
	w.Helper()
	list, err := w.client.Workers(w.ctx)
	must.OK(w, err)
	if !slices.IsSortedFunc(list, func(a, b *pb.Worker) int { return strings.Compare(a.GetName(), b.GetName()) }) {
		w.Errorf("the workers are not sorted by name: %v", list)
	}
	byName := make(map[string]*pb.Worker)
	for _, one := range list {
		byName[one.GetName()] = one
	}
	return byName
}

func selectorByName(names ...string) *pb.WorkerSelector { return &pb.WorkerSelector{Names: names} }

func selectorByLabel(key, value string) *pb.WorkerSelector {
	return &pb.WorkerSelector{Labels: map[string]string{key: value}}
}

func TestListWorkers_CombinesSessionsAndGossip(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.openSession()
		f.handshake(newAttach(func(a *workpb.Attach) { a.MemoryBytes = 1 << 30 }))
		w.submitReadOnce("")
		f.sendCredit(1)
		f.nextGrant()
		f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: 1}})
		f.receiveUntil(func() bool { return f.received.AckedHeartbeat == 1 })
		w.c.ObserveMember(gossip.Member{Name: "w", Incarnation: 1, Role: gossip.Worker, State: gossip.Alive, Version: "other"})
		w.c.ObserveMember(gossip.Member{Name: "seen", Incarnation: 9, Role: gossip.Worker, State: gossip.Suspect, Slots: 3, Version: "0.9"})
		w.c.ObserveMember(gossip.Member{Name: "boss", Incarnation: 9, Role: gossip.Coordinator, State: gossip.Alive})
		all := w.workers()
		if len(all) != 2 {
			t.Fatalf("got the workers %v, want 2", all)
		}
		one := all["w"]
		if one.GetState() != pb.WorkerState_WORKER_STATE_READY || one.GetSessionState() != pb.SessionState_SESSION_STATE_ALIVE ||
			one.GetGossipState() != pb.GossipState_GOSSIP_STATE_ALIVE || one.GetSlots() != 2 || one.GetRunning() != 1 ||
			one.GetMemoryBytes() != 1<<30 || one.GetLabels()["disk"] != "fast" || one.GetZone() != "z" ||
			one.GetVersion() != "1.0.0" || len(one.GetProcessors()) != 2 ||
			one.GetDataRoots()[0] != "/data" || one.GetIncarnation() != 1 || one.GetAttached() == nil || one.GetHeard() == nil {
			t.Errorf("the attached worker is %v", one)
		}
		seen := all["seen"]
		if seen.GetState() != pb.WorkerState_WORKER_STATE_UNATTACHED || seen.GetGossipState() != pb.GossipState_GOSSIP_STATE_SUSPECT ||
			seen.GetSlots() != 3 || seen.GetIncarnation() != 9 || seen.GetVersion() != "0.9" {
			t.Errorf("the worker that only gossip knows is %v", seen)
		}
		w.c.ObserveMember(gossip.Member{Name: "seen", Incarnation: 9, Role: gossip.Worker, State: gossip.Alive})
		if why := w.workers()["seen"].GetReason(); !strings.Contains(why, "its log says why") {
			t.Errorf("got the reason %q, want it to point to the worker's log", why)
		}
	})
}

// If gossip knows another leader, the status of an unattached worker mentions that leader.
func TestListWorkers_UnattachedWorkerMentionsOtherLeader(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.c.ObserveMember(gossip.Member{Name: "never", Incarnation: 1, Role: gossip.Worker, State: gossip.Alive})
		before := w.workers()["never"].GetReason()
		other := gossip.Member{Name: "boss", Incarnation: 9, Role: gossip.Coordinator, State: gossip.Alive, LeaderTerm: 3, GRPCAddresses: []string{"10.0.0.9:7400"}}
		w.c.ObserveMember(other)
		if why := w.workers()["never"].GetReason(); !strings.Contains(why, "10.0.0.9:7400") || !strings.Contains(why, "stop one") {
			t.Errorf("got the reason %q, want it to name the other leader", why)
		}
		other.State = gossip.Left
		w.c.ObserveMember(other)
		if why := w.workers()["never"].GetReason(); why != before {
			t.Errorf("after the other leader left: got the reason %q, want %q", why, before)
		}
	})
}

// A refused worker keeps retrying, which must not flood the log.
func TestLogging_SessionRefusalsAreRateLimited(t *testing.T) {
	var lines strings.Builder
	withCoordinator(t, Config{Logger: slog.New(slog.NewTextHandler(&lines, nil))}, func(w *testCoordinator) {
		first := w.openSession()
		first.handshake(newAttach(func(a *workpb.Attach) { a.Session, a.Incarnation = 10, 10 }))
		// Make 29 attempts one second apart, and a last attempt one minute later.
		for i := range 30 {
			second := w.openSession()
			second.send(&workpb.SessionRequest{Attach: newAttach(func(a *workpb.Attach) { a.Session, a.Incarnation = 20, 20 })})
			w.wantError("a second process with the same name", second.awaitSessionEnd(), api.Conflict)
			if time.Sleep(time.Second); i == 28 {
				time.Sleep(time.Minute)
			}
			first.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{Sequence: uint64(i + 1)}})
			first.receiveUntil(func() bool { return first.received.AckedHeartbeat == uint64(i+1) })
		}
	})
	logged := lines.String()
	if n := strings.Count(logged, "session refused"); n != 2 {
		t.Errorf("got %d refusals, want 2, in\n%s", n, logged)
	}
}

// A missing input is logged once for each worker and job.
func TestLogging_MissingInputIsLoggedOnce(t *testing.T) {
	var lines strings.Builder
	withCoordinator(t, Config{Logger: slog.New(slog.NewTextHandler(&lines, nil))}, func(w *testCoordinator) {
		sees, blind := w.attach("sees", 1), w.attach("blind", 1)
		w.submitReadOnce("")
		sees.sendCredit(1)
		sees.reportPlan(newPlan(6))
		blind.sendCredit(3)
		for range 3 {
			o := newOutcome(blind.nextGrant(), "")
			o.Class, o.Failure = pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, &pb.Failure{Message: "no file /data/x"}
			blind.report(o)
			blind.nextAck()
		}
	})
	if logged := lines.String(); strings.Count(logged, "input not seen") != 1 || !strings.Contains(logged, `worker=blind reason="no file /data/x"`) {
		t.Errorf("want one line about the missing input in\n%s", logged)
	}
}

// A worker's leases are reassigned at once if its session breaks and gossip calls it dead.
func TestDeadWorker_GossipSpeedsUpLeaseReassignment(t *testing.T) {
	var lines strings.Builder
	defer func() {
		if !strings.Contains(lines.String(), `msg="batch lost"`) {
			t.Errorf("the log doesn't name the lost batch:\n%s", &lines)
		}
	}()
	withCoordinator(t, Config{Logger: slog.New(slog.NewTextHandler(&lines, nil))}, func(w *testCoordinator) {
		f := w.attach("dies", 1)
		w.submitReadOnce("")
		f.sendCredit(1)
		f.nextGrant()
		other := w.attach("other", 1)
		other.sendCredit(1)
		began := time.Now()
		w.c.ObserveMember(gossip.Member{Name: "dies", Role: gossip.Worker, State: gossip.Dead})
		synctest.Wait()
		f.hangUp()
		other.nextGrant()
		if took := time.Since(began); took > 2*time.Second {
			t.Errorf("the lease was reassigned after %v, want at most 2s", took)
		}
	})
}

func TestWorkerSelector_CordonsUncordonsAndDrainsMatches(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		a := w.openSession()
		a.handshake(newAttach(func(a *workpb.Attach) { a.Worker = "rack1-a" }))
		b := w.openSession()
		b.handshake(newAttach(func(a *workpb.Attach) { a.Worker, a.Labels = "rack1-b", map[string]string{"disk": "slow", "x": "y"} }))

		changed, err := w.client.Cordon(w.ctx, selectorByLabel("disk", "fast"))
		must.OK(w, err)
		if len(changed) != 1 || changed[0].GetName() != "rack1-a" || changed[0].GetState() != pb.WorkerState_WORKER_STATE_CORDONED {
			t.Errorf("Cordon returned %v, want rack1-a as cordoned", changed)
		}
		a.sendCredit(1)
		w.submitReadOnce("")
		b.sendCredit(1)
		b.nextGrant()
		w.submitReadOnce("")
		changed, err = w.client.Uncordon(w.ctx, selectorByLabel("disk", "fast"))
		must.OK(w, err)
		if len(changed) != 1 || changed[0].GetState() != pb.WorkerState_WORKER_STATE_READY {
			t.Errorf("Uncordon returned %v, want one ready worker", changed)
		}
		a.nextGrant()

		changed, err = w.client.Drain(w.ctx, selectorByName("rack1-a", "rack1-b"), 7*time.Second)
		must.OK(w, err)
		if len(changed) != 2 || changed[0].GetState() != pb.WorkerState_WORKER_STATE_DRAINING {
			t.Errorf("Drain returned %v, want two draining workers", changed)
		}
		for _, f := range []*fakeWorker{a, b} {
			f.receiveUntil(func() bool { return f.received.Drain })
			if d := f.received.DrainTimeout.AsDuration(); d > 7*time.Second || d < 6*time.Second {
				t.Errorf("%s got a drain timeout of %v, want 6s to 7s", f.name, d)
			}
		}
		changed, err = w.client.Drain(w.ctx, selectorByLabel("no", "such"), -1)
		if err != nil || len(changed) != 0 {
			t.Errorf("an unknown label selects %v, %v, want no worker", changed, err)
		}
	})
}

func TestWorkerSelector_MatchesNamesHostsAndLabels(t *testing.T) {
	worker := func(name string, labels map[string]string) placement.WorkerView {
		return placement.WorkerView{Worker: &workers.Worker{Hello: workers.Hello{ID: model.WorkerID(name), Labels: labels}}}
	}
	workers := []placement.WorkerView{worker("alpha", map[string]string{"a": "1", "b": "2"}), worker("alpine", map[string]string{"a": "1"}), worker("beta", nil)}
	workers[0].Host, workers[1].Host, workers[2].Host = "n1", "n1", "alpha"
	for _, c := range []struct {
		selector *pb.WorkerSelector
		want     string
	}{
		{selectorByName("beta"), "beta"},
		{selectorByName("beta", "alpha", "beta"), "alpha beta"},
		{selectorByName("n1"), "alpha alpine"},
		{selectorByName("alpha"), "alpha"}, // a worker's name takes precedence over a host's name
		{selectorByLabel("a", "1"), "alpha alpine"},
		{&pb.WorkerSelector{Labels: map[string]string{"a": "1", "b": "2"}}, "alpha"},
		{&pb.WorkerSelector{Names: []string{"beta"}, Labels: map[string]string{"b": "2"}}, "alpha beta"},
		{selectorByLabel("a", "2"), ""},
		{selectorByLabel("", ""), ""},
	} {
		ids, err := selectWorkers(c.selector, workers)
		got := strings.Trim(fmt.Sprint(ids), "[]")
		if err != nil || got != c.want {
			t.Errorf("%v selects %q, %v; want %q", c.selector, got, err, c.want)
		}
	}
	_, err := selectWorkers(selectorByName("alpin"), workers)
	if err == nil || api.CodeOf(err) != api.NotFound || !strings.Contains(err.Error(), "alpine, alpha, beta") {
		t.Errorf("an unknown name: got %v, want NOT_FOUND with the known names", err)
	}
	many := make([]placement.WorkerView, 10_000)
	for i := range many {
		many[i] = worker(fmt.Sprintf("node-%d", i), nil)
	}
	if _, err := selectWorkers(selectorByName("node-77777"), many); err == nil || !strings.Contains(err.Error(), "node-7777,") || len(err.Error()) > 300 {
		t.Errorf("an unknown name among many: got %v, want a short list of similar names", err)
	}
}

func TestWorkerSelector_RejectsInvalidRequests(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		for what, selector := range map[string]*pb.WorkerSelector{
			"an empty selector": {},
			"10,001 names":      {Names: make([]string, 10_001)},
			"no selector":       nil,
		} {
			_, err := w.client.Cordon(w.ctx, selector)
			w.wantError(what, err, api.Invalid)
		}
		_, err := w.client.Drain(w.ctx, selectorByName("x"), 48*time.Hour)
		w.wantError("a drain of two days", err, api.Invalid)
		_, err = w.client.Cordon(w.ctx, selectorByName("x"))
		w.wantError("an unknown name", err, api.NotFound)
	})
}

func TestListWorkers_FatalJobErrorIsNotWorkerFailure(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		job := w.submitReadOnce("")
		f.sendCredit(1)
		l := f.nextGrant()
		f.report(&workpb.Outcome{
			Fence: l.GetFence(), Kind: l.GetKind(), Range: l.GetRange(),
			Class: pb.OutcomeClass_OUTCOME_CLASS_FATAL, Failure: &pb.Failure{Message: "a typo"},
		})
		w.waitForState(job.GetId(), pb.JobState_JOB_STATE_FAILED)
		if failed := w.workers()["w"].GetFailed(); failed != 0 {
			t.Errorf("the worker has %d failures", failed)
		}
	})
}

func TestLogging_WorkerStateChangesAreLogged(t *testing.T) {
	var lines strings.Builder
	logger := slog.New(slog.NewTextHandler(&lines, &slog.HandlerOptions{ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey {
			return slog.Attr{}
		}
		return a
	}}))
	withCoordinator(t, Config{Logger: logger}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		observe := func(o gossip.State) {
			w.c.ObserveMember(gossip.Member{Name: "w", Role: gossip.Worker, State: o})
			w.workers()
		}
		observe(gossip.Alive)
		observe(gossip.Suspect)
		time.Sleep(3 * time.Second) // the worker misses three heartbeats
		synctest.Wait()
		f.send(&workpb.SessionRequest{Heartbeat: &workpb.Heartbeat{}})
		synctest.Wait()
		observe(gossip.Alive)
		_, err := w.client.Cordon(w.ctx, selectorByName("w"))
		must.OK(w, err)
		_, err = w.client.Uncordon(w.ctx, selectorByName("w"))
		must.OK(w, err)
		f.send(&workpb.SessionRequest{IsDraining: true})
		synctest.Wait()
		f.hangUp()
		synctest.Wait()
	})
	at := 0
	for _, want := range []string{
		`level=INFO msg="worker attached" worker=w`,
		`level=WARN msg="worker suspected" worker=w before=ready`,
		`level=INFO msg="worker ready" worker=w before=suspected`,
		`level=INFO msg="worker cordoned" worker=w before=ready`,
		`level=INFO msg="worker ready" worker=w before=cordoned`,
		`level=INFO msg="worker draining" worker=w before=ready`,
		`level=INFO msg="worker disconnected" worker=w before=draining`,
	} {
		i := strings.Index(lines.String()[at:], want)
		if i < 0 {
			t.Fatalf("%s is missing or out of order in\n%s", want, lines.String())
		}
		at += i
	}
	if n := strings.Count(lines.String(), "msg=\"worker ready"); n != 2 {
		t.Errorf("got %d \"worker ready\" lines, want 2, in\n%s", n, lines.String())
	}
}

func TestDrainWorkers_DeadlineIsOptionalAndOnlyShrinks(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		f := w.attach("w", 1)
		drain := func(within time.Duration) time.Duration {
			_, err := w.client.Drain(w.ctx, selectorByName("w"), within)
			must.OK(w, err)
			f.catchUp()
			return f.received.DrainTimeout.AsDuration()
		}
		if got := drain(-1); got != math.MaxInt64 {
			t.Errorf("by default, the worker has %v, want no deadline", got)
		}
		drain(time.Hour)
		if got := drain(-1); got > time.Hour {
			t.Errorf("a later drain has extended the deadline to %v", got)
		}
		if got := drain(0); got != time.Nanosecond {
			t.Errorf("with --within 0s, the worker has %v", got)
		}
	})
}
