package stream

import (
	"testing"

	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestPartitionFolders_ValueMustFitColumnType(t *testing.T) {
	for _, c := range []struct {
		typ, value    string
		guessed, fits bool
	}{
		{"BIGINT", "3", true, true}, {"BIGINT", "abc", true, false}, {"BIGINT", "1.5", true, false},
		{"BIGINT", "007", true, false}, {"BIGINT", "007", false, true}, {"BIGINT", "__HIVE_DEFAULT_PARTITION__", true, true},
		{"DOUBLE", "2", true, true}, {"DOUBLE", "nan", true, true}, {"DOUBLE", "1e-05", true, true}, {"DECIMAL(18,2)", "1.234", true, false},
		{"DATE", "2026-01-02 10%3A00%3A00", true, false}, {"TIMESTAMP", "2026-01-02", true, true},
		{"TIMESTAMP WITH TIME ZONE", "2026-01-02", false, true},
	} {
		plan := &workpb.StreamStep{Folders: []*workpb.Column{{Name: "k", Type: c.typ, Guessed: c.guessed}}}
		e := &bundleRun{statelessSteps: &statelessSteps{plan: plan}, bundle: &bundle{chunks: []sources.Chunk{{DisplayName: "k=" + c.value + "/a.csv"}}}}
		if err := e.checkPartitionFolders(); (err == nil) != c.fits {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
