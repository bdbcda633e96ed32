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

func (w *world) wantMetric(name string, want float64) {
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

func TestMetricsTellAHandoverFromALostCoordinator(t *testing.T) {
	for _, end := range []gossip.State{gossip.Left, gossip.Dead} {
		synctest.Test(t, func(t *testing.T) {
			s, net := store.NewMemory(), &network{}
			first := newWorld(t, net, lasting(s, one))
			defer first.close()
			first.submit("")
			first.wantMetric("standbys", 0)
			second := newWorld(t, net, lasting(s, two))
			defer second.close()
			second.c.Observe(peerAt(one, 0, gossip.Alive))
			advance(time.Minute)
			first.kill()
			advance(time.Minute) // the takeover can precede the news from gossip
			for _, step := range []struct {
				incarnation          uint64
				state                gossip.State
				standbys, handedOver float64
			}{
				{1, end, 0, oneIf(end == gossip.Left)},
				{1, gossip.Unknown, 0, oneIf(end == gossip.Left)},
				{2, gossip.Alive, 1, 0},
				{1, gossip.Left, 1, 0}, // late news of the earlier process
				{2, gossip.Left, 0, 0}, // a standby that is stopped hands nothing over
			} {
				m := peerAt(one, 0, step.state)
				m.Incarnation = step.incarnation
				second.c.Observe(m)
				second.wantMetric("standbys", step.standbys)
				second.wantMetric("handed_over", step.handedOver)
			}
		})
	}
}
