//go:build cgo

package planner

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// writeOrderedTable writes a Parquet table that is large enough for a shuffle. Its files are in the order of every
// key except `unordered`, but their numbers aren't padded, so file 2 is listed after file 10.
// The column `moment` has the given type.
func writeOrderedTable(t *testing.T, name string, files int, momentType string) {
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	err = db.Exec(t.Context(), fmt.Sprintf(`SET threads = 1; COPY (
		SELECT i - 5000 AS id, i::INTEGER AS narrow, DATE '1960-01-01' + i::INTEGER AS day, day::TIMESTAMP AS micros,
			micros::TIMESTAMP_NS AS nanos, micros::TIMESTAMPTZ AS zoned, micros::%s AS moment, i * 7919 %% 16000 AS unordered,
			repeat('x', 1000) || i AS padding, i * %d // 16000 AS file
		FROM range(16000) r(i)) TO '%s' (FORMAT parquet, COMPRESSION uncompressed, PARTITION_BY file)`, momentType, files, name))
	if err != nil {
		t.Fatal(err)
	}
	// DuckDB may write several files for a partition.
	if written, _ := filepath.Glob(name + "/*/*"); len(written) != files {
		t.Fatalf("got %d files, want %d", len(written), files)
	}
}

func TestBroadcast_IsChosenForTablesInKeyOrder(t *testing.T) {
	t.Chdir(t.TempDir())
	writeOrderedTable(t, "a", 16, "TIMESTAMP")
	writeOrderedTable(t, "b", 17, "TIMESTAMP_MS")
	engine := sql.NewEngine(sql.Options{TempDir: t.TempDir()})
	defer engine.Close()
	check := func(from string, slots int, slotBytes int64, wantsShuffle bool) {
		t.Helper()
		spec := &pb.JobSpec{
			Tables: map[string]string{"a": "a", "b": "b"},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM " + from}}},
		}
		plan, err := Plan(t.Context(), &workpb.JobContext{Spec: spec}, Deps{ClusterSlots: slots, SlotMemoryBytes: slotBytes, OpenSQL: engine.AcquirePlanner})
		if got := formatStageGraph(plan.GetStages()); err != nil || strings.Contains(got, "hash") != wantsShuffle || got == "one" {
			t.Errorf("%s on %d slots: got %s (%v)", from, slots, got, err)
		}
	}

	for _, key := range []string{"id", "narrow", "day", "micros", "nanos", "zoned", "moment"} {
		check("a JOIN b USING ("+key+")", 16, 1<<30, false)
	}
	check("a JOIN b USING (id)", 8, 1<<30, false)
	check("a, b WHERE a.id = b.narrow", 16, 1<<30, false)
	check("a LEFT JOIN b USING (id)", 16, 1<<30, false)

	check("a JOIN b USING (id)", 16, 16<<20, true)
	check("a JOIN b USING (unordered)", 16, 1<<30, true)
	check("a JOIN b ON a.day = b.micros", 16, 1<<30, true)
	check("a JOIN b ON a.id IS NOT DISTINCT FROM b.id", 16, 1<<30, true)
	check("a FULL JOIN b USING (id)", 16, 1<<30, true)
	check("a SEMI JOIN b USING (id, narrow, day, micros, nanos, padding)", 16, 1<<30, true)
	check("a ANTI JOIN b USING (id, narrow, day, micros, nanos, padding)", 16, 1<<30, true)
	check("a JOIN (SELECT *, count(*) OVER (PARTITION BY id) FROM b) USING (id)", 16, 1<<30, true)

	t.Run("1000 files", func(t *testing.T) {
		longtest.Skip(t)
		for _, name := range []string{"a", "b"} {
			if err := os.RemoveAll(name); err != nil {
				t.Fatal(err)
			}
			writeOrderedTable(t, name, 1000, "TIMESTAMP")
			for _, key := range []string{"id", "day", "micros"} {
				check("a JOIN b USING ("+key+")", 16, 1<<30, false)
			}
		}
	})
}
