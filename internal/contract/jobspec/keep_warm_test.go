package jobspec

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestCheckSubmitted_KeepWarmNeedsLongLivedProcess(t *testing.T) {
	for warm, want := range map[bool]int{true: 0, false: 1} {
		faults := CheckSubmitted(&pb.JobSpec{
			Source:   &pb.Source{Files: []string{"/data/a.csv"}},
			Stages:   []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}, CommandOptions: &pb.CommandOptions{Warm: warm}}},
			KeepWarm: durationpb.New(time.Minute),
		})
		if len(faults) != want {
			t.Errorf("with warm set to %t, got %v, want %d faults", warm, faults, want)
		}
	}
}
