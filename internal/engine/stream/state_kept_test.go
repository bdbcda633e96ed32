//go:build cgo

package stream

import (
	"bufio"
	"bytes"
	"errors"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A checkpoint must stream the state instead of loading it whole. The test makes the read of the table's last row
// fail, and checks that earlier rows were already written by then.
func TestCheckpoint_StreamsStateWithoutLoadingIt(t *testing.T) {
	table, err := newQueryState(t.Context(), &workpb.StreamStep{Kept: []*workpb.Column{{Name: "n", Type: "BIGINT"}}}, duckdb.Options{Settings: duckdb.Settings{Threads: 1, MemoryBytes: 64 << 20}})
	if err != nil {
		t.Fatal(err)
	}
	defer table.close() //nolint:errcheck // the test is over
	const view = "DROP TABLE kept; CREATE VIEW kept AS SELECT if(n < 1999999, n, error('last row')) AS n FROM range(2000000) t(n)"
	if err := table.db.Exec(t.Context(), view); err != nil {
		t.Fatal(err)
	}
	k := bareDriver()
	k.state = table
	var out bytes.Buffer
	if err := k.writeCheckpoint(t.Context(), &out); err == nil || !strings.Contains(err.Error(), "last row") || out.Len() < 8<<20 {
		t.Errorf("%d of 16,000,000 bytes were written before the error: %v", out.Len(), err)
	}
}

func newTextState(t *testing.T, tempDir string) *queryState {
	t.Helper()
	table, err := newQueryState(t.Context(), &workpb.StreamStep{Kept: []*workpb.Column{{Name: "s", Type: "VARCHAR"}}}, duckdb.Options{TempDir: tempDir})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = table.close() })
	return table
}

func TestQueryState_SQLCannotWriteToWorkerFolder(t *testing.T) {
	dir := t.TempDir()
	if newTextState(t, dir).db.Exec(t.Context(), "COPY kept TO "+duckdb.QuoteString(dir+"/x")) == nil {
		t.Error("the file was written")
	}
}

func TestCheckpoint_ForgedDataIsAnError(t *testing.T) {
	k := bareDriver()
	k.state, k.startedInFirstLease = newTextState(t, ""), false
	k.job.Spec.Source = &pb.Source{}
	var out bytes.Buffer
	if err := errors.Join(k.state.db.Exec(t.Context(), "INSERT INTO kept VALUES ('abc'), ('defg')"), writeArrowStream(&out, []processor.Records{k.state.scanAllRows(t.Context())})); err != nil {
		t.Fatal(err)
	}
	// Corrupt the offset of a string.
	forged := strings.Replace(out.String(), "\x03\x00\x00\x00\x07", "\x03\x00\x00\x40\x07", 1)
	if err := k.restoreCheckpoint(t.Context(), &checkpointReader{progress: &progress{}, body: bufio.NewReader(strings.NewReader(forged))}); err == nil {
		t.Error("the checkpoint was loaded")
	}
}
