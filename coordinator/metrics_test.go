package coordinator

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

func (w *testCoordinator) wantMetric(name string, want float64) {
	w.Helper()
	synctest.Wait()
	all, err := w.c.Metrics()
	must.OK(w, err)
	if i := slices.IndexFunc(all, func(m Metric) bool { return m.Name == name }); i < 0 {
		w.Errorf("there is no metric %s", name)
	} else if all[i].Value != want {
		w.Errorf("%s is %v, want %v", name, all[i].Value, want)
	}
}

func TestMetrics_DistinguishHandoverFromCrash(t *testing.T) {
	for _, end := range []gossip.State{gossip.Left, gossip.Dead} {
		synctest.Test(t, func(t *testing.T) {
			s, net := store.NewMemory(), &fakeNetwork{}
			first := newTestCoordinator(t, net, durableConfig(s, firstAddress))
			defer first.close()
			first.submitReadOnce("")
			first.wantMetric("standbys", 0)
			second := newTestCoordinator(t, net, durableConfig(s, secondAddress))
			defer second.close()
			second.c.ObserveMember(coordinatorMember(firstAddress, 0, gossip.Alive))
			time.Sleep(time.Minute)
			first.kill()
			time.Sleep(time.Minute) // the takeover can precede the news from gossip
			for _, step := range []struct {
				incarnation          uint64
				state                gossip.State
				standbys, handedOver float64
			}{
				{1, end, 0, boolToFloat(end == gossip.Left)},
				{1, gossip.Unknown, 0, boolToFloat(end == gossip.Left)},
				{2, gossip.Alive, 1, 0},
				{1, gossip.Left, 1, 0}, // late news of the earlier process
				{2, gossip.Left, 0, 0}, // a standby that is stopped hands nothing over
			} {
				m := coordinatorMember(firstAddress, 0, step.state)
				m.Incarnation = step.incarnation
				second.c.ObserveMember(m)
				second.wantMetric("standbys", step.standbys)
				second.wantMetric("handed_over", step.handedOver)
			}
		})
	}
}
