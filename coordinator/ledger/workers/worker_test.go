package workers

import (
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// A worker behind NAT joins gossip, but never answers a probe. It must still get leases if its session stays
// active.
func TestLiveness_ActiveSessionOverridesGossip(t *testing.T) {
	const alive, dead = pb.GossipState_GOSSIP_STATE_ALIVE, pb.GossipState_GOSSIP_STATE_DEAD
	f := NewFleet(Config{LeaseDuration: 10 * time.Second, HeartbeatInterval: time.Second, MaxWorkers: 1, MaxSlotsPerWorker: 1})
	worker, _, _ := f.Attach(Hello{ID: "w", Session: 1, Incarnation: 1}, false, 0)
	step := func(second model.Time, o pb.GossipState, ready bool) {
		t.Helper()
		f.RecordGossip("w", worker.Incarnation, o)
		f.RecordMessage(worker, second*model.Time(time.Second))
		if worker.wasReadyAtLastReindex != ready {
			t.Errorf("at %d s the worker is %v", second, worker.State())
		}
	}
	step(1, dead, false)
	step(5, alive, true) // gossip changes its mind, so the first suspicion is forgotten
	step(12, dead, false)
	step(21, dead, false)
	step(22, dead, true)
	step(23, alive, true)
	step(24, dead, true)
	if worker.IsDead(model.Time(time.Minute)) {
		t.Error("gossip's verdict still counts")
	}
	f.Attach(Hello{ID: "w", Session: 2, Incarnation: 2}, false, model.Time(time.Minute))
	step(61, dead, false)
}
