package sim

import (
	"math"
	"testing"
	"time"

	facts "github.com/millrace/millrace/api/factsv1"
	pb "github.com/millrace/millrace/api/millracev1"
)

// TestFairness lets hungry jobs share some workers for a minute: of those with the
// highest priority each gets time by its weight, and the others nothing. Before that
// all have come, and whoever had too much has paid it back.
func TestFairness(t *testing.T) {
	for seed := range uint64(20) {
		w := hungryWorld(seed)
		w.begin()
		w.faulty = false
		w.run(30*time.Second, func() bool { return false })
		for _, c := range w.clients {
			c.def.worked = 0
		}
		w.run(90*time.Second, func() bool { return false })
		if w.checker.fault != nil {
			t.Fatalf("seed %d: %v", seed, w.checker.fault)
		}
		var all, weights float64
		for _, c := range w.clients[1:] {
			all, weights = all+c.def.worked.Seconds(), weights+c.def.settings.Weight
		}
		if low := w.clients[0].def.worked.Seconds(); low > all/100 {
			t.Errorf("seed %d: the job of low priority had %.1f s, the others %.1f s", seed, low, all)
		}
		for i, c := range w.clients[1:] {
			due := all * c.def.settings.Weight / weights
			if had := c.def.worked.Seconds(); math.Abs(had-due) > 0.1*due+8 { // what runs at the edges counts when it ends
				t.Errorf("seed %d: job %d of weight %.1f had %.1f s, and %.1f s are due to it", seed, i+2, c.def.settings.Weight, had, due)
			}
		}
	}
}

// A user with one light job gets as much time as a user with several heavy ones.
func TestUsersShareEqually(t *testing.T) {
	for seed := range uint64(10) {
		w := hungryWorld(seed)
		for _, c := range w.clients {
			c.def.settings = &facts.Settings{User: "ann", Weight: 1000}
		}
		ben := w.clients[0].def
		ben.settings = &facts.Settings{User: "ben"}
		w.begin()
		w.faulty = false
		w.run(120*time.Second, func() bool { return false })
		var all time.Duration
		for _, c := range w.clients {
			all += c.def.worked
		}
		if share := ben.worked.Seconds() / all.Seconds(); w.checker.fault != nil || !(share > 0.4 && share < 0.6) {
			t.Errorf("seed %d: ben had %v of %v (%v)", seed, ben.worked, all, w.checker.fault)
		}
	}
}

// hungryWorld has no faults, and more to do than can be done. The first job has a low
// priority.
func hungryWorld(seed uint64) *world {
	w := emptyWorld(seed)
	w.params = params{ledger: w.drawConfig(1), grain: 1, latency: time.Millisecond, writing: time.Millisecond, calm: time.Hour, records: 1}
	w.params.ledger.Quotas, w.params.ledger.DefaultQuota, w.params.ledger.MaxJobs = nil, 0, 10
	w.populate(1, w.pick(1, 4), 0)
	const plenty = 200_000
	none := make([]int, plenty+1)
	for n := range w.pick(3, 5) {
		d := w.drawJob(n)
		*d = def{
			number: n, key: d.key, records: plenty, slow: w.between(10*time.Millisecond, 40*time.Millisecond),
			passed: none, skipped: none,
			plan: &pb.Plan{Fragments: []*pb.Fragment{{Extent: plenty}}, Stages: []*pb.StagePlan{{Output: pb.OutputKind_OUTPUT_KIND_BYTES}}},
		}
		d.settings = &facts.Settings{Weight: float64(w.pick(1, 4))}
		if n == 0 {
			d.settings.Priority = -1
		}
		w.clients = append(w.clients, &client{w: w, def: d})
	}
	return w
}
