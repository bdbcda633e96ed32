package state

import (
	"slices"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// During a retry, the job must still claim its earlier outputs, because it needs them again if the retry fails.
// Otherwise a worker that missed the acknowledgement for such an output would delete it.
func TestRetention_RetryKeepsEarlierOutputs(t *testing.T) {
	const object = "result"
	stageWith := func(object string) *Stage {
		stage := &Stage{PositionCount: 1}
		stage.DoneRanges.Insert(0, 1, &workpb.Output{Object: object})
		return stage
	}
	s := New()
	s.jobsByID[1] = &Job{ID: 1, Stages: []*Stage{{PositionCount: 1}}}
	r := model.Range{Job: 1, To: 1}
	if s.ReferencesOutput(r, object) {
		t.Error("Holds is true for a range that was never done")
	}
	s.jobsByID[1].ProgressBeforeRetry = &SavedProgress{Stages: []*Stage{stageWith(object)}}
	if !s.ReferencesOutput(r, object) || s.ReferencesOutput(r, "other") || s.ReferencesOutput(r, "") {
		t.Error("Holds must be true only for the result from before the retry")
	}
}

// A done job keeps its spec and its file list, which a replay needs. It also keeps the outputs of its scans, which
// a retry of dead letters needs.
func TestRetention_DoneJobKeepsObjectsForReplayAndRetry(t *testing.T) {
	scan, result := &Stage{PositionCount: 2}, &Stage{PositionCount: 1}
	scan.DoneRanges.Insert(0, 1, &workpb.Output{Object: "scan"})
	result.DoneRanges.Insert(0, 1, &workpb.Output{Object: "result"})
	job := &Job{
		ID: 1, Phase: PhaseDone, Settings: &facts.JobSettings{SpecOverflow: &facts.StoredSpec{Sha256: make([]byte, 32)}},
		Plan: &workpb.Plan{
			FileList: &workpb.FileList{Object: "list"},
			Stages:   []*workpb.StagePlan{{}, {Input: workpb.StageInput_STAGE_INPUT_PARTITIONS}},
		},
		Stages: []*Stage{{PositionCount: 1}, scan, result},
	}
	check := func(want ...string) {
		t.Helper()
		var got []string
		for o := range job.NeededObjects() {
			got = append(got, o.Object)
		}
		if !slices.Equal(got, want) {
			t.Errorf("got the objects %v, want %v", got, want)
		}
	}
	check(job.LargeSpecFieldsObject().Object, "list", "result")
	scan.DeadLetteredRanges.Add(1, 2)
	check(job.LargeSpecFieldsObject().Object, "list", "scan", "result")
}
