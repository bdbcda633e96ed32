package stream

import (
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestNewDriver_ReadsFileByFileOnlyWithoutGroups(t *testing.T) {
	for plan, want := range map[*workpb.StreamStep]bool{
		{}:                                      true,
		{Stateful: []*workpb.Step{{}}}:          true,
		{Kept: []*workpb.Column{{Name: "key"}}}: false,
	} {
		if got := newDriver(plan, &workpb.JobContext{}).inputBuffer.ReadFilesSequentially; got != want {
			t.Errorf("the plan %v reads file by file: %t, want %t", plan, got, want)
		}
	}
}
