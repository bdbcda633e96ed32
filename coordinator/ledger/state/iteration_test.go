package state

import (
	"fmt"
	"slices"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestIteration_StateDoesNotGrowWithRounds(t *testing.T) {
	const rounds, collect = 1000, workpb.StageInput_STAGE_INPUT_COLLECT
	step := &workpb.RepeatStep{Before: 2, First: 3, After: 3, Last: 4, MaxRounds: rounds}
	p := &workpb.Plan{Fragments: []*workpb.Fragment{{Extent: 1}}, Stages: []*workpb.StagePlan{
		{}, {Input: collect},
		{Input: collect, Reads: []*workpb.StageRead{{Stages: []uint32{1, 2}}}},
		{Input: collect, Replans: true, Steps: []*workpb.Step{{Processor: &workpb.Step_Repeat{Repeat: step}}}},
		{Input: collect, Reads: []*workpb.StageRead{{Stages: []uint32{3}}}},
	}}
	s := New()
	apply := func(f Fact) {
		if err := s.Apply(f); err != nil {
			t.Fatal(err)
		}
	}
	at := func(index int) model.Range { return model.Range{Job: 1, Stage: index, To: 1} }
	done := func(index int, object string) {
		apply(&facts.RangeDone{Kind: model.KindProcess, Range: at(index).Proto(), Output: &workpb.Output{Object: object, Bytes: 1}})
	}
	apply(&facts.JobAdded{Settings: &facts.JobSettings{}})
	apply(&facts.RangeDone{Kind: model.KindPlan, Range: at(0).Proto(), Plan: p})
	done(1, "links")
	done(2, "ranks")
	job, first := s.Job(1), len(s.EncodeSnapshot())
	for round := 1; round < rounds; round++ {
		ranks := fmt.Sprint("ranks", round)
		done(3, ranks)
		done(4, "")
		var kept []string
		for o := range job.NeededObjects() {
			kept = append(kept, o.Object)
		}
		if !slices.Equal(kept, []string{"links", ranks}) {
			t.Fatalf("after round %d, the job keeps %v", round, kept)
		}
		if !s.ReferencesOutput(at(3), ranks) {
			t.Fatal("a worker that repeats its outcome would be told to delete the state")
		}
	}
	if last := len(s.EncodeSnapshot()); last > first+50 {
		t.Errorf("the snapshot has grown from %d to %d bytes", first, last)
	}
	done(3, "result")
	done(4, "")
	if current, _ := job.FirstIncompleteStage(); current != 5 || job.Stages[3].CumulativeTotals().BatchCount != rounds {
		t.Errorf("the job is in stage %d after %d rounds, want 5 after %d", current, job.Stages[3].CumulativeTotals().BatchCount, rounds)
	}
}
