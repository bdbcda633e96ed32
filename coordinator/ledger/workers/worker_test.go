package workers

import (
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// Gossip may be stale after a partition, and a worker behind NAT never answers a probe.
func TestLiveness_MessagesRefuteGossip(t *testing.T) {
	second := func(n time.Duration) model.Time { return model.Time(n * time.Second) }
	for _, state := range []pb.GossipState{pb.GossipState_GOSSIP_STATE_SUSPECT, pb.GossipState_GOSSIP_STATE_DEAD} {
		f := NewFleet(Config{LeaseDuration: 10 * time.Second, HeartbeatInterval: time.Second, MaxWorkers: 1, MaxSlotsPerWorker: 1})
		worker, _, _ := f.Attach(Hello{ID: "w", Session: 1, Incarnation: 1}, false, second(1))
		f.RecordGossip("w", 1, state)
		if worker.State() != pb.WorkerState_WORKER_STATE_READY {
			t.Errorf("%v: the worker is %v", state, worker.State())
		}

		f.RecordMessage(worker, second(2))
		if worker.IsDead(second(6)) {
			t.Errorf("%v: a short silence makes the worker dead", state)
		}

		f.RecordGossip("w", 1, state)
		f.Attach(Hello{ID: "w", Session: 2, Incarnation: 1}, false, second(7))
		f.Detach(worker, second(7))
		if worker.IsDead(second(7)) {
			t.Errorf("%v: a broken connection makes the worker dead", state)
		}
	}
}
