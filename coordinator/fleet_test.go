package coordinator

import (
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/gossip"
)

// workers is how all workers are, by name.
func (w *world) workers() map[string]*pb.Worker {
	w.Helper()
	list, err := w.client.Workers(w.ctx)
	w.must(err)
	if !slices.IsSortedFunc(list, func(a, b *pb.Worker) int { return strings.Compare(a.GetName(), b.GetName()) }) {
		w.Errorf("the workers are not by name: %v", list)
	}
	byName := make(map[string]*pb.Worker)
	for _, one := range list {
		byName[one.GetName()] = one
	}
	return byName
}

func named(names ...string) *pb.WorkerSelector { return &pb.WorkerSelector{Names: names} }

func labelled(key, value string) *pb.WorkerSelector {
	return &pb.WorkerSelector{Labels: map[string]string{key: value}}
}

func TestHowWorkersAre(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		f := w.dial()
		f.introduce(attachOf(func(a *pb.Attach) { a.MemoryBytes = 1 << 30 }))
		w.submit("")
		f.credit(1)
		f.grant()
		f.send(&pb.SessionRequest{Heartbeat: &pb.Heartbeat{Sequence: 1}})
		f.hear(func() bool { return f.said.Heartbeat == 1 })
		w.c.Observe(gossip.Member{Name: "w", Incarnation: 1, Role: gossip.Worker, Opinion: gossip.Alive, Version: "other"})
		w.c.Observe(gossip.Member{Name: "seen", Incarnation: 9, Role: gossip.Worker, Opinion: gossip.Suspect, Slots: 3, Version: "0.9"})
		w.c.Observe(gossip.Member{Name: "boss", Incarnation: 9, Role: gossip.Coordinator, Opinion: gossip.Alive})
		all := w.workers()
		if len(all) != 2 {
			t.Fatalf("the workers are %v", all)
		}
		one := all["w"]
		if one.GetState() != pb.WorkerState_WORKER_STATE_READY || one.GetSessionOpinion() != pb.SessionOpinion_SESSION_OPINION_ALIVE ||
			one.GetGossipOpinion() != pb.GossipOpinion_GOSSIP_OPINION_ALIVE || one.GetSlots() != 2 || one.GetRunning() != 1 ||
			one.GetMemoryBytes() != 1<<30 || one.GetLabels()["disk"] != "fast" || one.GetZone() != "z" ||
			one.GetVersion() != "1.0.0" || len(one.GetProcessors()) != 2 ||
			one.GetDataRoots()[0] != "/data" || one.GetIncarnation() != 1 || one.GetAttached() == nil || one.GetHeard() == nil {
			t.Errorf("the worker is %v", one)
		}
		seen := all["seen"]
		if seen.GetState() != pb.WorkerState_WORKER_STATE_UNATTACHED || seen.GetGossipOpinion() != pb.GossipOpinion_GOSSIP_OPINION_SUSPECT ||
			seen.GetSlots() != 3 || seen.GetIncarnation() != 9 || seen.GetVersion() != "0.9" {
			t.Errorf("the one that gossip knows is %v", seen)
		}
		w.c.Observe(gossip.Member{Name: "seen", Incarnation: 9, Role: gossip.Worker, Opinion: gossip.Alive})
		if why := w.workers()["seen"].GetReason(); !strings.Contains(why, "its log says why") {
			t.Errorf("why it has not attached: %q", why)
		}
	})
}

// Where there is another coordinator, a worker that is not here may be there.
func TestWorkersOfAnotherCoordinator(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		w.c.Observe(gossip.Member{Name: "never", Incarnation: 1, Role: gossip.Worker, Opinion: gossip.Alive})
		before := w.workers()["never"].GetReason()
		boss := gossip.Member{Name: "boss", Incarnation: 9, Role: gossip.Coordinator, Opinion: gossip.Alive, Term: 3, Addresses: []string{"10.0.0.9:7400"}}
		w.c.Observe(boss)
		if why := w.workers()["never"].GetReason(); !strings.Contains(why, "10.0.0.9:7400") || !strings.Contains(why, "stop one") {
			t.Errorf("why it is not here: %q", why)
		}
		boss.Opinion = gossip.Left
		w.c.Observe(boss)
		if why := w.workers()["never"].GetReason(); why != before {
			t.Errorf("why it is not here: %q, before %q", why, before)
		}
	})
}

// A worker that tries again and again does not flood the log.
func TestRefusalsAreLoggedNowAndThen(t *testing.T) {
	var lines strings.Builder
	inWorld(t, Config{Logger: slog.New(slog.NewTextHandler(&lines, nil))}, func(w *world) {
		first := w.dial()
		first.introduce(attachOf(func(a *pb.Attach) { a.Session, a.Incarnation = 10, 10 }))
		for i := range 30 { // within half a minute, and one long after
			second := w.dial()
			second.send(&pb.SessionRequest{Attach: attachOf(func(a *pb.Attach) { a.Session, a.Incarnation = 20, 20 })})
			w.refused("another process of the name", second.ended(), api.Conflict)
			if pass(time.Second); i == 28 {
				pass(time.Minute)
			}
			first.send(&pb.SessionRequest{Heartbeat: &pb.Heartbeat{Sequence: uint64(i + 1)}})
			first.hear(func() bool { return first.said.Heartbeat == uint64(i+1) })
		}
	})
	said := lines.String()
	if n := strings.Count(said, "session refused"); n != 2 {
		t.Errorf("it is logged %d times in\n%s", n, said)
	}
}

// That a worker does not see a job's files is logged once for each of both.
func TestWhatIsNotSeenIsLogged(t *testing.T) {
	var lines strings.Builder
	inWorld(t, Config{Logger: slog.New(slog.NewTextHandler(&lines, nil))}, func(w *world) {
		sees, blind := w.attach("sees", 1), w.attach("blind", 1)
		w.submit("")
		sees.credit(1)
		sees.plan(planOf(6))
		blind.credit(3)
		for range 3 {
			o := outcome(blind.grant(), "")
			o.Class, o.Failure = pb.OutcomeClass_OUTCOME_CLASS_INPUT_GONE, &pb.Failure{Message: "no file /data/x"}
			blind.report(o)
			blind.ack()
		}
	})
	if said := lines.String(); strings.Count(said, "input not seen") != 1 || !strings.Contains(said, `worker=blind reason="no file /data/x"`) {
		t.Errorf("it is logged in\n%s", said)
	}
}

// Both witnesses together have leases go back at once.
func TestGossipIsTheSecondWitness(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		f := w.attach("dies", 1)
		w.submit("")
		f.credit(1)
		f.grant()
		other := w.attach("other", 1)
		other.credit(1)
		began := time.Now()
		w.c.Observe(gossip.Member{Name: "dies", Role: gossip.Worker, Opinion: gossip.Dead})
		synctest.Wait()
		f.hangUp()
		other.grant()
		if took := time.Since(began); took > 2*time.Second {
			t.Errorf("the lease went on after %v", took)
		}
	})
}

func TestCordonsAndDrains(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		a := w.dial()
		a.introduce(attachOf(func(a *pb.Attach) { a.Worker = "rack1-a" }))
		b := w.dial()
		b.introduce(attachOf(func(a *pb.Attach) { a.Worker, a.Labels = "rack1-b", map[string]string{"disk": "slow", "x": "y"} }))

		told, err := w.client.Cordon(w.ctx, labelled("disk", "fast"))
		w.must(err)
		if len(told) != 1 || told[0].GetName() != "rack1-a" || told[0].GetState() != pb.WorkerState_WORKER_STATE_CORDONED {
			t.Errorf("cordoned are %v", told)
		}
		a.credit(1)
		w.submit("")
		b.credit(1)
		b.grant()
		w.submit("")
		told, err = w.client.Uncordon(w.ctx, named("rack1-a"))
		w.must(err)
		if len(told) != 1 || told[0].GetState() != pb.WorkerState_WORKER_STATE_READY {
			t.Errorf("uncordoned are %v", told)
		}
		a.grant()

		told, err = w.client.Drain(w.ctx, named("rack1-a", "rack1-b"), 7*time.Second)
		w.must(err)
		if len(told) != 2 || told[0].GetState() != pb.WorkerState_WORKER_STATE_DRAINING {
			t.Errorf("drained are %v", told)
		}
		for _, f := range []*fakeWorker{a, b} {
			f.hear(func() bool { return f.said.Drain })
			if d := f.said.DrainWithin.AsDuration(); d > 7*time.Second || d < 6*time.Second {
				t.Errorf("%s may take %v", f.name, d)
			}
		}
		told, err = w.client.Drain(w.ctx, labelled("no", "such"), -1)
		if err != nil || len(told) != 0 {
			t.Errorf("labels that nobody carries mean %v, %v", told, err)
		}
	})
}

func TestWhoIsMeant(t *testing.T) {
	worker := func(name string, labels map[string]string) why.Worker {
		return why.Worker{Worker: &workers.Worker{Hello: workers.Hello{Worker: plan.WorkerID(name), Labels: labels}}}
	}
	workers := []why.Worker{worker("alpha", map[string]string{"a": "1", "b": "2"}), worker("alpine", map[string]string{"a": "1"}), worker("beta", nil)}
	for _, c := range []struct {
		who  *pb.WorkerSelector
		want string
	}{
		{named("beta"), "beta"},
		{named("beta", "alpha", "beta"), "alpha beta"},
		{labelled("a", "1"), "alpha alpine"},
		{&pb.WorkerSelector{Labels: map[string]string{"a": "1", "b": "2"}}, "alpha"},
		{&pb.WorkerSelector{Names: []string{"beta"}, Labels: map[string]string{"b": "2"}}, "alpha beta"},
		{labelled("a", "2"), ""},
		{labelled("", ""), ""},
	} {
		ids, err := selected(c.who, workers)
		got := strings.Trim(fmt.Sprint(ids), "[]")
		if err != nil || got != c.want {
			t.Errorf("%v means %q, %v; want %q", c.who, got, err, c.want)
		}
	}
	_, err := selected(named("alpin"), workers)
	if err == nil || api.CodeOf(err) != api.NotFound || !strings.Contains(err.Error(), "alpine, alpha, beta") {
		t.Errorf("a wrong name: %v", err)
	}
	many := make([]why.Worker, 10_000)
	for i := range many {
		many[i] = worker(fmt.Sprintf("node-%d", i), nil)
	}
	if _, err := selected(named("node-77777"), many); err == nil || !strings.Contains(err.Error(), "node-7777,") || len(err.Error()) > 300 {
		t.Errorf("a wrong name among many: %v", err)
	}
}

func TestSelectorsHaveLimits(t *testing.T) {
	inWorld(t, Config{}, func(w *world) {
		for what, who := range map[string]*pb.WorkerSelector{
			"nobody":         {},
			"10,001 names":   {Names: make([]string, 10_001)},
			"nothing at all": nil,
		} {
			_, err := w.client.Cordon(w.ctx, who)
			w.refused(what, err, api.Invalid)
		}
		_, err := w.client.Drain(w.ctx, named("x"), 48*time.Hour)
		w.refused("a drain of two days", err, api.Invalid)
		_, err = w.client.Cordon(w.ctx, named("x"))
		w.refused("an unknown name", err, api.NotFound)
	})
}

// Each transition of a worker is one line of the log.
func TestTransitionsOfWorkersAreLogged(t *testing.T) {
	var lines strings.Builder
	logger := slog.New(slog.NewTextHandler(&lines, &slog.HandlerOptions{ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
		if a.Key == slog.TimeKey {
			return slog.Attr{}
		}
		return a
	}}))
	inWorld(t, Config{Logger: logger}, func(w *world) {
		f := w.attach("w", 1)
		observe := func(o gossip.Opinion) {
			w.c.Observe(gossip.Member{Name: "w", Role: gossip.Worker, Opinion: o})
			w.workers()
		}
		observe(gossip.Alive)
		observe(gossip.Suspect)
		observe(gossip.Alive)
		_, err := w.client.Cordon(w.ctx, named("w"))
		w.must(err)
		_, err = w.client.Uncordon(w.ctx, named("w"))
		w.must(err)
		f.send(&pb.SessionRequest{Drain: true})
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
		`level=INFO msg="worker away" worker=w before=draining`,
	} {
		i := strings.Index(lines.String()[at:], want)
		if i < 0 {
			t.Fatalf("%s is not there, or not in order, in\n%s", want, lines.String())
		}
		at += i
	}
	if n := strings.Count(lines.String(), "msg=\"worker ready"); n != 2 {
		t.Errorf("it is ready %d times in\n%s", n, lines.String())
	}
}
