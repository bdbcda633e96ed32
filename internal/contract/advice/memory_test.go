package advice

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestProcessOutOfMemory_SuggestsBatchSizeOnlyForBatches(t *testing.T) {
	for options, want := range map[*pb.PythonOptions]bool{{}: false, {Batches: true}: true, {Batches: true, GroupBy: []string{"k"}}: false} {
		got := ForProcessOutOfMemory(&workpb.Step{Processor: &workpb.Step_Python{Python: &workpb.PythonStep{Options: options}}})
		if strings.Contains(got, "--call-size") != want {
			t.Errorf("%v: %s", options, got)
		}
	}
}
