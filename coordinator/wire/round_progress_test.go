package wire

import (
	"testing"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestJobView_ProgressIncludesRemainingRounds(t *testing.T) {
	for _, until := range []bool{false, true} {
		step := &workpb.Step{Processor: &workpb.Step_Repeat{Repeat: &workpb.RepeatStep{Last: 1, MaxRounds: 300, Until: until}}}
		end := &workpb.StagePlan{Replans: true, Steps: []*workpb.Step{step}}
		job := &state.Job{Plan: &workpb.Plan{Stages: []*workpb.StagePlan{end}}, Stages: []*state.Stage{{}, {PositionCount: 1, PastIterationRoundTotals: state.StageTotals{BatchCount: 199}}}}
		s := jobStatsToProto(placement.JobView{Job: job, Stats: placement.JobStats{WorkDone: 9, WorkTotal: 9, Elapsed: 80 * time.Second, WorkingTime: 20 * time.Second}})
		if percent := 100 * s.GetPositionsDone() / s.GetPositionsTotal(); percent != 66 {
			t.Errorf("round 200 of 300: got %d%%, want 66%%", percent)
		}
		if left := s.GetRemaining(); (left == nil) != until || !until && left.GetSeconds() != 10 {
			t.Errorf("until %t: got %v remaining, want 10s, or nil with until", until, left)
		}
	}
}
