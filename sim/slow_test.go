package sim

import (
	"testing"
	"time"

	facts "github.com/millrace/millrace/api/factsv1"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/scripts/longtest"
)

// TestSlowWorker has four workers do one job, of which one is ten times slower, and three
// that are alike. The slow one must not hold it up, nor must much be done twice.
func TestSlowWorker(t *testing.T) {
	seeds := longtest.Size[float64](20, 100)
	var ratios, extra float64
	for seed := range uint64(seeds) {
		three, _ := slowWorld(seed, 3)
		four, again := slowWorld(seed, 4)
		ratio := four.Seconds() / three.Seconds()
		if ratio > 1.25 || again > 0.05 {
			t.Logf("seed %d: %v in place of %v (%.2f), and %.1f%% done twice", seed, four, three, ratio, 100*again)
		}
		ratios, extra = ratios+ratio, extra+again
	}
	t.Logf("a job takes %.2f times as long, and %.1f%% are done twice", ratios/seeds, 100*extra/seeds)
	if ratios/seeds > 1.25 || extra/seeds > 0.05 {
		t.Error("it should be at most 1.25 times, and 5%")
	}
}

// slowWorld lets so many workers do a job of some shape, the last of four slowly, and
// returns how long that takes, and which part of the records is read more than once.
func slowWorld(seed uint64, workers int) (took time.Duration, again float64) {
	w := emptyWorld(seed)
	w.params = params{ledger: ledger.DefaultConfig(), grain: 1, latency: time.Millisecond, writing: time.Millisecond, calm: time.Hour, records: 1}
	w.params.ledger.Sizes.First, w.params.ledger.Sizes.Min = 1000, 10 // bytes, of one record each
	w.populate(1, 4, 0)
	slots := w.pick(1, 4)
	for _, k := range w.workers {
		k.slots, k.speed, k.labels = slots, 1, nil
	}
	w.workers[3].speed = 0.1
	w.workers = w.workers[:workers]
	records := w.pick(1000, 50_000)
	none := make([]int, records+1)
	d := &def{
		key: "one", settings: &facts.Settings{}, submitAt: 3 * time.Second, records: records, passed: none, skipped: none, slow: w.between(time.Millisecond, 10*time.Millisecond),
		plan: &pb.Plan{Fragments: []*pb.Fragment{{Extent: int64(records), SizeBytes: int64(records)}}, Stages: []*pb.StagePlan{{Output: pb.OutputKind_OUTPUT_KIND_BYTES}}},
	}
	if w.chance(0.3) {
		d.plan.Stages[0].Cut = &pb.Cut{Rule: pb.CutRule_CUT_RULE_BATCHES, Size: int64(w.pick(8*slots, 200))}
	}
	if w.chance(0.5) {
		d.plan.Stages = append(d.plan.Stages, &pb.StagePlan{Input: pb.StageInput_STAGE_INPUT_COLLECT, Output: pb.OutputKind_OUTPUT_KIND_BYTES})
	}
	w.clients = []*client{{w: w, def: d}}
	w.begin()
	w.faulty = false
	w.run(time.Hour, func() bool { return w.clients[0].over })
	var read int64
	for _, list := range w.checker.runs {
		for _, r := range list {
			if r.kind == plan.KindProcess && r.Stage == 1 {
				read += r.read
			}
		}
	}
	return w.checker.jobs[1].took, float64(read)/float64(records) - 1
}
