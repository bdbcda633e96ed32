package sim

import (
	"math"
	"testing"
	"time"

	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// The jobs with the highest priority get slot time by weight, and the others get none. The first
// 30 seconds are a warm-up.
func TestFairShare_JobsShareByPriorityAndWeight(t *testing.T) {
	for seed := range longtest.Size[uint64](3, 20) {
		w := newSaturatedWorld(seed)
		w.startAll()
		w.faultsEnabled = false
		w.runUntil(30*time.Second, func() bool { return false })
		for _, c := range w.clients {
			c.def.totalSlotTime = 0
		}

		w.runUntil(90*time.Second, func() bool { return false })
		if w.checker.violation != nil {
			t.Fatalf("seed %d: %v", seed, w.checker.violation)
		}

		var all, weights float64
		for _, c := range w.clients[1:] {
			all, weights = all+c.def.totalSlotTime.Seconds(), weights+c.def.settings.Weight
		}

		if low := w.clients[0].def.totalSlotTime.Seconds(); low > all/100 {
			t.Errorf("seed %d: the low-priority job got %.1f s, want at most 1%% of the others' %.1f s", seed, low, all)
		}
		for i, c := range w.clients[1:] {
			want := all * c.def.settings.Weight / weights
			// Allow some slack, because an attempt's time is counted only when the attempt ends.
			if got := c.def.totalSlotTime.Seconds(); math.Abs(got-want) > 0.1*want+8 {
				t.Errorf("seed %d: job %d of weight %.1f got %.1f s, want %.1f s", seed, i+2, c.def.settings.Weight, got, want)
			}
		}
	}
}

// A user with one job of low weight gets as much slot time as a user with several jobs of high weight.
func TestFairShare_UsersShareEqually(t *testing.T) {
	for seed := range longtest.Size[uint64](2, 10) {
		w := newSaturatedWorld(seed)
		for _, c := range w.clients {
			c.def.settings = &facts.JobSettings{User: "ann", Weight: 1000}
		}
		ben := w.clients[0].def
		ben.settings = &facts.JobSettings{User: "ben"}
		w.startAll()
		w.faultsEnabled = false
		w.runUntil(120*time.Second, func() bool { return false })
		var all time.Duration
		for _, c := range w.clients {
			all += c.def.totalSlotTime
		}
		if share := ben.totalSlotTime.Seconds() / all.Seconds(); w.checker.violation != nil || !(share > 0.4 && share < 0.6) {
			t.Errorf("seed %d: ben got %v of %v, want about half (fault: %v)", seed, ben.totalSlotTime, all, w.checker.violation)
		}
	}
}

// newSaturatedWorld has no faults, and more work than its workers can finish. The first job has a
// low priority.
func newSaturatedWorld(seed uint64) *world {
	w := newEmptyWorld(seed)
	w.params = worldParams{ledger: w.drawConfig(1), positionsPerRecord: 1, maxNetworkLatency: time.Millisecond, maxStoreLatency: time.Millisecond, faultsEndAt: time.Hour, maxRecordsPerJob: 1}
	w.params.ledger.SlotQuotasByUser, w.params.ledger.DefaultSlotQuota, w.params.ledger.MaxLiveJobs = nil, 0, 10
	w.populate(1, w.randInt(1, 4), 0)
	const plenty = 200_000
	none := make([]int, plenty+1)
	for n := range w.randInt(3, 5) {
		d := w.drawJob(n)
		*d = jobDef{
			clientIndex: n, submissionKey: d.submissionKey, recordCount: plenty, timePerRecord: w.randDuration(10*time.Millisecond, 40*time.Millisecond),
			cumulativeOutputs: none, cumulativeSkips: none,
			plan: &workpb.Plan{Fragments: []*workpb.Fragment{{Extent: plenty}}, Stages: []*workpb.StagePlan{{Output: workpb.OutputKind_OUTPUT_KIND_BYTES}}},
		}
		d.settings = &facts.JobSettings{Weight: float64(w.randInt(1, 4))}
		if n == 0 {
			d.settings.Priority = -1
		}
		w.clients = append(w.clients, &client{w: w, def: d})
	}
	return w
}
