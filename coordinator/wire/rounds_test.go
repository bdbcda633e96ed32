package wire

import (
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/why"
)

func TestProgressCountsLaterRounds(t *testing.T) {
	for _, until := range []bool{false, true} {
		step := &pb.Step{Processor: &pb.Step_Repeat{Repeat: &pb.RepeatStep{Last: 1, MaxRounds: 300, Until: until}}}
		end := &pb.StagePlan{Replans: true, Steps: []*pb.Step{step}}
		job := &state.Job{Plan: &pb.Plan{Stages: []*pb.StagePlan{end}}, Stages: []*state.Stage{{}, {Width: 1, PastRounds: state.Counts{Batches: 199}}}}
		s := stats(why.Job{Job: job, Stats: why.Stats{Done: 9, Total: 9, Elapsed: 80 * time.Second, Paused: time.Minute}})
		if percent := 100 * s.GetPositionsDone() / s.GetPositionsTotal(); percent != 66 {
			t.Errorf("round 200 of 300: got %d%%, want 66%%", percent)
		}
		if left := s.GetRemaining(); (left == nil) != until || !until && left.GetSeconds() != 10 {
			t.Errorf("until %t: got %v remaining, want 10s, or nil with until", until, left)
		}
	}
}
