package tpc

import (
	"os"
	"testing"

	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// The planner must be able to tell which parts of its tables each query scans. Otherwise the query still gives the
// correct result, but it fetches its remote files in full.
func TestPlans_ExposeScansForBucketReads(t *testing.T) {
	if longtest.Skip(t); !drivers.DuckDB.IsLinked() {
		t.Skip(duckdb.ErrNotBuilt)
	}
	for name, generator := range map[string]string{"tpch": "CALL dbgen(sf = 0)", "tpcds": "CALL dsdgen(sf = 0)"} {
		// Use an unlocked DuckDB instance, because a locked instance can't load the extension that generates the
		// tables.
		planner := &sql.Planner{DB: openDuckDB(t)}
		queries, step := generateWithExtension(t, planner.DB, name, generator), &workpb.SqlStep{
			Columns: []*workpb.Column{{Name: "n", Type: "INTEGER"}},
		}

		tables, _ := planner.Rows(t.Context(), "SHOW TABLES")
		for _, row := range tables {
			columns, _ := planner.Describe(t.Context(), "FROM "+row[0])
			step.Tables = append(step.Tables, &workpb.Table{Name: row[0], Columns: columns})
		}

		if os.Getenv("BUCKET_TESTS") != "full" {
			queries = queries[:3]
		}
		for i, query := range queries {
			step.Query = query
			plan, err := planner.OptimizedPlanJSON(t.Context(), step)
			if scans, unreadable := logicalplan.ParseTableScans(plan); len(scans) == 0 {
				t.Errorf("%s query %d shows no scans: %v, %v", name, i+1, err, unreadable)
			}
		}
	}
}
