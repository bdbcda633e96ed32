package agent_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/worker/agent"
)

// A worker reads a table only if it is still the same file that planning found in the data roots. If a symbolic
// link has replaced the file, the worker doesn't follow the link, even if its target has the same modification
// time.
func TestAccessControl_RefusesTableReplacedBySymlink(t *testing.T) {
	if !drivers.DuckDB.IsLinked() {
		t.Skip("SKIPPED: takes SQL")
	}
	base, at := t.TempDir(), time.Now().Add(-time.Hour)
	served, secret := filepath.Join(base, "root"), filepath.Join(base, "secret.csv")
	table, swapped := filepath.Join(served, "t.csv"), filepath.Join(served, "swapped.csv")
	for path, text := range map[string]string{table: "a\n1\n2\n3\n", secret: "a\n1\n"} {
		if err := errors.Join(os.MkdirAll(served, 0o700), os.WriteFile(path, []byte(text), 0o600), os.Chtimes(path, at, at)); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Symlink(secret, swapped); err != nil {
		t.Skip("no links here:", err)
	}
	folders, err := dataroots.Open([]string{served})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { folders.Close() })
	b, h := startWorker(t, func(config *agent.Config) { config.DataRoots = folders })
	defer h.stop()
	awaitRequest(t, b, matchAttach)
	b.responses <- attachedResponse()
	modified, columns := at.UnixNano(), []*workpb.Column{{Name: "a", Type: "BIGINT"}}
	for lease, path := range []string{table, swapped} {
		m := commandGrant(uint64(lease+1), path)
		m.JobContexts[0].Spec.Tables = map[string]string{"t": path}
		m.JobContexts[0].Stage.Output = workpb.OutputKind_OUTPUT_KIND_ARROW
		m.JobContexts[0].Stage.Steps = []*workpb.Step{{Processor: &workpb.Step_Sql{Sql: &workpb.SqlStep{
			Query: "SELECT a FROM batch, t", Tables: []*workpb.Table{{
				Name: "t", Source: &pb.Source{Files: []string{path}}, Columns: columns,
				Files: &workpb.Plan{Format: pb.Format_FORMAT_CSV, Csv: &pb.Csv{Header: new(true)}, Columns: columns, Fragments: []*workpb.Fragment{
					{Path: path, SizeBytes: 8, Extent: 8, ModifiedUnixNanos: modified, Whole: true},
				}},
			}},
		}}}}
		b.responses <- m
		done := awaitRequest(t, b, matchOutcome)
		switch {
		case path == table && (done.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_DONE || done.GetCounters().GetRecordsOut() != 6):
			t.Errorf("a table: %v", done)
		case path == swapped && (done.GetClass() != pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING || !strings.Contains(done.GetFailure().GetMessage(), swapped+" lies outside")):
			t.Errorf("a link that took its place: %v", done)
		}
		b.responses <- &workpb.SessionResponse{Acks: []*workpb.OutcomeAck{{Fence: done.GetFence()}}}
	}
}
