package view

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestSummary_ExplainsSlownessOnlyForLongRuns(t *testing.T) {
	for elapsed, want := range map[time.Duration]bool{9 * time.Second: false, 10 * time.Second: true} {
		stats := &pb.JobStats{Elapsed: durationpb.New(elapsed), Reasons: []*pb.SlowReason{{Finding: "A \x1b file.", Advice: "Split it."}}}
		got := FormatSummary(&pb.Summary{Job: &pb.Job{State: pb.JobState_JOB_STATE_DONE, Stats: stats}})
		if strings.Contains(got, "slow: A ? file.\n      Split it.\n") != want {
			t.Errorf("after %v: %q", elapsed, got)
		}
	}
}
