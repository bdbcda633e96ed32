package gossip

import "testing"

func TestTimingProfile_WorkersProbeSlowlyByDefault(t *testing.T) {
	start := func(role Role, profile string) timingProfile {
		g, err := Start(t.Context(), Config{
			Name: "a", Role: role, BindAddress: "127.0.0.1:0", AdvertiseAddress: "192.0.2.1", TimingProfile: profile,
		})
		if err != nil {
			t.Fatal(err)
		}
		defer g.close()
		return g.timing
	}
	worker, coordinator := start(Worker, ""), start(Coordinator, "")
	w, c := worker.memberlistConfig, coordinator.memberlistConfig

	if w.ProbeInterval <= c.ProbeInterval || w.ProbeTimeout <= c.ProbeTimeout {
		t.Errorf("a worker probes every %v and waits %v, want both longer than a coordinator", w.ProbeInterval, w.ProbeTimeout)
	}
	if w.GossipInterval != c.GossipInterval || w.GossipNodes != c.GossipNodes || w.PushPullInterval != c.PushPullInterval {
		t.Error("a worker must spread news, such as a new leader, as quickly as a coordinator")
	}
	if worker.maxJoinBackoff != coordinator.maxJoinBackoff || worker.rejoinInterval != coordinator.rejoinInterval {
		t.Error("a worker must contact its seeds as often as a coordinator")
	}
	if got := start(Worker, "lan").memberlistConfig.ProbeInterval; got != c.ProbeInterval {
		t.Errorf("a worker with the explicit profile lan probes every %v, want %v", got, c.ProbeInterval)
	}
}
