package coordinator

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// attachInRack attaches a worker that has a host and the label rack.
func (w *testCoordinator) attachInRack(name, host, rack string) *fakeWorker {
	f := w.openSession()
	f.handshake(newAttach(func(a *workpb.Attach) { a.Worker, a.Host, a.Labels = name, host, map[string]string{"rack": rack} }))
	return f
}

// wantCordoned checks which of the attached workers are cordoned. The names are separated by spaces.
func (w *testCoordinator) wantCordoned(want string) {
	w.Helper()
	var names []string
	for _, worker := range must.Get(w.client.Workers(w.ctx)) {
		if worker.State == pb.WorkerState_WORKER_STATE_CORDONED {
			names = append(names, worker.Name)
		}
	}
	if got := strings.Join(names, " "); got != want {
		w.Errorf("the cordoned workers are %q, want %q", got, want)
	}
}

func TestCordon_OfHostOrLabelCoversLaterWorkers(t *testing.T) {
	for _, selector := range []*pb.WorkerSelector{selectorByName("node7"), selectorByLabel("rack", "1")} {
		synctest.Test(t, func(t *testing.T) {
			s, net := store.NewMemory(), &fakeNetwork{}
			w := newTestCoordinator(t, net, durableConfig(s, firstAddress))
			w.attachInRack("node7-old", "node7", "1")
			must.Get(w.client.Cordon(w.ctx, selector))
			w.kill()
			w.close()

			w = newTestCoordinator(t, net, durableConfig(s, firstAddress))
			defer w.close()
			must.Get(w.client.Cordon(w.ctx, selector)) // accepted although no worker matches, because the cordon exists
			w.attachInRack("node7-new", "node7", "1")
			w.attachInRack("node8-new", "node8", "2")
			w.wantCordoned("node7-new")

			must.Get(w.client.Uncordon(w.ctx, selector))
			w.attachInRack("node7-next", "node7", "1")
			w.wantCordoned("")
		})
	}
}

func TestCordon_OfHostCanChangeWhileHostIsDown(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.attachInRack("old", "node7", "1").hangUp()
		time.Sleep(time.Minute)
		must.Get(w.client.Cordon(w.ctx, selectorByName("node7")))
		f := w.attachInRack("new", "node7", "1")
		w.wantCordoned("new")

		f.hangUp()
		time.Sleep(2 * time.Minute) // until the worker is dead
		must.Get(w.client.Uncordon(w.ctx, selectorByName("node7")))
		w.attachInRack("next", "node7", "1")
		w.wantCordoned("")
	})
}

func TestUncordon_RefusesWorkerUnderWiderCordon(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.attachInRack("a", "node7", "1")
		w.attachInRack("b", "node8", "1")
		must.Get(w.client.Cordon(w.ctx, selectorByName("node7")))
		must.Get(w.client.Cordon(w.ctx, selectorByLabel("rack", "1")))

		for name, cordon := range map[string]string{"a": "host node7", "b": "label rack=1", "node8": "label rack=1"} {
			_, err := w.client.Uncordon(w.ctx, selectorByName(name))
			if api.CodeOf(err) != api.Conflict || !strings.Contains(err.Error(), cordon) {
				t.Errorf("uncordon %s: got %v, want a conflict that names the %s", name, err, cordon)
			}
		}
		w.wantCordoned("a b")

		// Cordons that overlap can be lifted one at a time.
		must.Get(w.client.Uncordon(w.ctx, selectorByLabel("rack", "1")))
		w.wantCordoned("a")
		if reason := w.workers()["a"].Reason; !strings.Contains(reason, "host node7") {
			t.Errorf("the reason is %q, want it to name the host", reason)
		}
		must.Get(w.client.Uncordon(w.ctx, selectorByName("node7")))
		w.wantCordoned("")
	})
}

// Uncordoning a host also lifts the cordons on its workers' names.
func TestCordon_OfNameCoversOnlyThatWorker(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		w.attachInRack("node7", "node7", "1")
		w.attachInRack("b", "node8", "1")
		must.Get(w.client.Cordon(w.ctx, selectorByName("node7", "b")))
		w.attachInRack("node7-gpu", "node7", "1")
		w.wantCordoned("b node7")

		must.Get(w.client.Uncordon(w.ctx, selectorByName("node8")))
		w.wantCordoned("node7")
	})
}

func TestCordon_LimitsNumberOfGroups(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		// A worker with ten labels belongs to 1,023 groups.
		labels := func(subset int) map[string]string {
			m := map[string]string{}
			for i := range 10 {
				if subset&(1<<i) != 0 {
					m[fmt.Sprint("l", i)] = "x"
				}
			}
			return m
		}
		w.openSession().handshake(newAttach(func(a *workpb.Attach) { a.Labels = labels(1023) }))
		for i := range ledger.MaxGroupCordons {
			must.Get(w.client.Cordon(w.ctx, &pb.WorkerSelector{Labels: labels(i + 1)}))
		}

		_, err := w.client.Cordon(w.ctx, &pb.WorkerSelector{Labels: labels(1023)})
		w.wantError("one more group", err, api.Full)
		must.Get(w.client.Cordon(w.ctx, &pb.WorkerSelector{Labels: labels(1)})) // a repeated request adds nothing
		_, err = w.client.Cordon(w.ctx, selectorByLabel("l0", strings.Repeat("x", 10_000)))
		w.wantError("a label that no worker can have", err, api.Invalid)
	})
}
