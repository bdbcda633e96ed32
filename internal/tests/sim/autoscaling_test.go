package sim

import (
	"math"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// An autoscaler resizes the cluster every 30 seconds, to the size that Ledger.WantedSlotsAndWorkers returns. The size
// must be stable after two steps, and the job must finish by its deadline.
func TestAutoscaling_WantedSlotsConverge(t *testing.T) {
	const end, step = 6 * time.Minute, time.Minute / 2
	for seed := range longtest.Size[uint64](1, 3) {
		w := newSaturatedWorld(seed)
		w.clients = w.clients[:1]
		d := w.clients[0].def
		d.settings = &facts.JobSettings{FinishBy: int64(w.coordinators[0].clock().Add(end))}
		d.timePerRecord = w.randDuration(5*time.Millisecond, 20*time.Millisecond)
		w.workers = w.workers[:0]
		grow := func() {
			k := w.drawWorker(len(w.workers))
			k.slots, k.speedFactor = 1, 1
			w.workers = append(w.workers, k)
			if len(w.workers) > 1 {
				k.start()
			}
		}

		grow()
		w.startAll()
		w.faultsEnabled = false

		var history []int
		for at := step; at <= end && !w.isQuiescent(); at += step {
			w.runUntil(at, w.isQuiescent)
			wanted, _ := w.activeLeader().leader.ledger.WantedSlotsAndWorkers(nil, w.coordinators[0].clock())
			history = append(history, wanted)
			alive := 0
			for _, k := range w.workers {
				if k.isAlive && !k.isPermanentlyLost {
					if alive++; alive > wanted {
						k.isPermanentlyLost = true
						k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_LEFT)
					}
				}
			}
			for ; alive < wanted; alive++ {
				grow()
			}
		}

		if w.checker.violation != nil || !w.isQuiescent() {
			t.Fatalf("seed %d: the job is not done in time (%v): %v", seed, w.checker.violation, history)
		}
		settled := float64(history[2])
		for i, wanted := range history[2:max(len(history)*3/4, 3)] {
			if math.Abs(float64(wanted)-settled) > 0.2*settled+1 {
				t.Errorf("seed %d: step %d: got %d wanted workers, want about %g: %v", seed, i+2, wanted, settled, history)
				break
			}
		}
		t.Logf("seed %d: %v", seed, history)
	}
}
