package sim

import (
	"testing"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// A fourth worker that is ten times slower must not delay a job, or cause much repeated work.
func TestSlowWorker_DoesNotDelayJob(t *testing.T) {
	seeds := longtest.Size[float64](20, 100)
	var ratios, extra float64
	for seed := range uint64(seeds) {
		three, _ := runWithSlowWorker(seed, 3)
		four, repeated := runWithSlowWorker(seed, 4)
		ratio := four.Seconds() / three.Seconds()
		if ratio > 1.25 || repeated > 0.05 {
			t.Logf("seed %d: %v with the slow worker, %v without (%.2f); %.1f%% of the records read twice", seed, four, three, ratio, 100*repeated)
		}
		ratios, extra = ratios+ratio, extra+repeated
	}

	t.Logf("a job takes %.2f times as long, and %.1f%% of its records are read twice", ratios/seeds, 100*extra/seeds)
	if ratios/seeds > 1.25 || extra/seeds > 0.05 {
		t.Error("want at most 1.25 times as long, and at most 5% read twice")
	}
}

// runWithSlowWorker runs a random job on the given number of workers. If there is a fourth worker, it is slow. The
// function returns the job's duration, and the fraction of records that were read more than once.
func runWithSlowWorker(seed uint64, workers int) (took time.Duration, repeated float64) {
	w := newEmptyWorld(seed)
	w.params = worldParams{ledger: ledger.DefaultConfig(), positionsPerRecord: 1, maxNetworkLatency: time.Millisecond, maxStoreLatency: time.Millisecond, faultsEndAt: time.Hour, maxRecordsPerJob: 1}
	// These batch sizes are in bytes, and each record has one byte.
	w.params.ledger.BatchSizing.InitialMaxBytes, w.params.ledger.BatchSizing.InitialMinBytes = 1000, 10
	w.populate(1, 4, 0)
	slots := w.randInt(1, 4)
	for _, k := range w.workers {
		k.slots, k.speedFactor, k.labels = slots, 1, nil
	}

	w.workers[3].speedFactor = 0.1
	w.workers = w.workers[:workers]
	records := w.randInt(1000, 50_000)
	none := make([]int, records+1)
	d := &jobDef{
		submissionKey: "one", settings: &facts.JobSettings{}, submitAt: 3 * time.Second, recordCount: records, cumulativeOutputs: none, cumulativeSkips: none, timePerRecord: w.randDuration(time.Millisecond, 10*time.Millisecond),
		plan: &workpb.Plan{Fragments: []*workpb.Fragment{{Extent: int64(records), SizeBytes: int64(records)}}, Stages: []*workpb.StagePlan{{Output: workpb.OutputKind_OUTPUT_KIND_BYTES}}},
	}
	if w.chance(0.3) {
		d.plan.Stages[0].Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_BATCHES, Size: int64(w.randInt(8*slots, 200))}
	}

	if w.chance(0.5) {
		d.plan.Stages = append(d.plan.Stages, &workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_COLLECT, Output: workpb.OutputKind_OUTPUT_KIND_BYTES})
	}
	w.clients = []*client{{w: w, def: d}}
	w.startAll()
	w.faultsEnabled = false
	w.runUntil(time.Hour, func() bool { return w.clients[0].isFinished })
	var read int64
	for _, list := range w.checker.attemptsByJob {
		for _, r := range list {
			if r.kind == model.KindProcess && r.Stage == 1 {
				read += r.bytesRead
			}
		}
	}
	return w.checker.jobs[1].elapsed, float64(read)/float64(records) - 1
}
