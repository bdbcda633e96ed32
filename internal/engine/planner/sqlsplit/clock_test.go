//go:build cgo

package sqlsplit

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A query that reads the current time can be split, whichever function it uses, and it sees the frozen clock. A
// user's column or alias keeps its meaning even if it has the name of a clock function.
func TestClock_SplitQueriesSeeFrozenTime(t *testing.T) {
	w, frozen := openTestDB(t), openTestDB(t)
	w.exec("CREATE TABLE u AS SELECT 1 AS a, 5 AS today, 6 AS localtime")
	frozen.exec("CREATE TABLE u AS SELECT 1 AS a, 5 AS today, 6 AS localtime; CREATE TABLE batch AS SELECT 1 AS a, TIMESTAMP '2001-01-01' AS ts")
	frozen.exec("SET TimeZone = 'America/Lima';" + duckdb.FreezeClocksSQL(1e15)) // 2001-09-09 01:46:40 in UTC
	const instant, day = "2001-09-08 20:46:40-05", "2001-09-08"
	in := Input{Columns: frozen.tableColumns("batch"), OtherTables: []string{"u"}}
	for item, want := range map[string]string{
		"now()": instant, "current_timestamp": instant, "transaction_timestamp()": instant, "system.main.now()": instant,
		"ago(INTERVAL 0 DAY)": instant, "pg_postmaster_start_time()": instant, "today()": day, "Current_Date": day,
		"current_time": "20:46:40-05", "current_localtime()": "20:46:40", "localtimestamp": day + " 20:46:40", "current_localtimestamp()": day + " 20:46:40",
		"age(ts)": "8 months 8 days", "ts.age()": "8 months 8 days", "age(ts::TIMESTAMPTZ)": "8 months 7 days", "age(max(ts))": "8 months 8 days",
		"current_date - max(ts)::DATE": "250", "today + year(today())": "2006", "localtime": "6", "txid_current()": "1000000000000000",
	} {
		query := "SELECT " + item + " FROM input JOIN u USING (a)"
		d, err := Split(t.Context(), w.db, query, in)
		if err != nil {
			t.Errorf("%s: %v", item, err)
			continue
		}
		if d.Kind == OneBatch || !d.ReadsClock {
			t.Errorf("%s: %s; reads the clock: %t", item, d.Reason, d.ReadsClock)
		}
		got, err := frozen.runQuery(t.Context(), d.WholeQuery)
		written, _ := frozen.runQuery(t.Context(), "WITH input AS (FROM batch) "+query)
		if err != nil || got.rows[0][0] != want || fmt.Sprint(got.columns) != fmt.Sprint(written.columns) {
			t.Errorf("%s: got %v, %v, want %s as %v", item, got, err, want, written.columns)
		}
	}
}

func TestClock_ConditionPrunesFiles(t *testing.T) {
	in := Input{Columns: []*workpb.Column{{Name: "day", Type: "DATE"}}, PerFileColumns: []string{"day"}}
	for query, skips := range map[string]bool{
		"FROM input WHERE day = current_date":                                       true,
		"FROM input, (SELECT today() - 1 AS current_date) WHERE day = current_date": false,
	} {
		if d, err := Split(t.Context(), openTestDB(t).db, query, in); err != nil || (d.FileCondition != "") != skips {
			t.Errorf("%s: %+v, %v", query, d, err)
		}
	}
}

// The test gets the function names from DuckDB, so it notices if an upgrade adds a clock function.
func TestClock_EveryDuckDBClockFunctionIsFrozen(t *testing.T) {
	rows, err := openTestDB(t).db.Rows(t.Context(), `SELECT DISTINCT function_name FROM duckdb_functions() WHERE stability = 'CONSISTENT_WITHIN_QUERY'
		OR regexp_matches(macro_definition, '(?i)\b(now\(|today\(|age\(|current_(date|time|local)|localtime)')`)
	if err != nil {
		t.Fatal(err)
	}
	sameEverywhere := strings.Fields("current_database current_schema current_schemas in_search_path")
	for _, row := range rows {
		if !duckdb.IsClockFunction(row[0], 0) && !slices.Contains(sameEverywhere, row[0]) {
			t.Errorf("%s may differ from batch to batch", row[0])
		}
	}
}
