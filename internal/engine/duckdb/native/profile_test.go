//go:build cgo

package native

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// reuseQueries maps queries over the stream $s to whether their statements should be reused.
var reuseQueries = map[string]bool{
	"SELECT unnest([n, 1]) FROM $s WHERE n % 3 = 0 UNION ALL SELECT 7":         true,
	"SELECT n % 7, count(DISTINCT n) FROM $s GROUP BY ROLLUP (1) ORDER BY 1":   true,
	"SELECT (n % 7)::TINYINT, sum(n) FROM $s GROUP BY 1":                       true,
	"SELECT n, sum(n) OVER (PARTITION BY n % 7 ORDER BY n) FROM $s":            true,
	"SELECT row_number() OVER (), lag(n) OVER () FROM $s LIMIT 5 OFFSET 2":     true,
	"FROM $s, (VALUES (1), (2))":                                               true,
	"WITH w AS MATERIALIZED (FROM $s) FROM w WHERE n = (SELECT max(n) FROM w)": true,
	"SELECT sum(i) FROM $s JOIN ranges ON n = low":                             true,
	"SELECT i FROM $s JOIN ranges ON n = low ORDER BY i LIMIT 3":               true,
	"SELECT count(n), count(i), count(*) FROM $s FULL JOIN ranges ON n = low":  true,
	"SELECT sum(i) FROM ranges WHERE low NOT IN (FROM $s)":                     true,
	// The stream is the build side here, so the join pushes a filter from each batch into the table's scan.
	"SELECT sum(i) FROM ranges JOIN (FROM $s LIMIT 5) ON n = low": true,

	"SELECT sum(i) FROM $s JOIN ranges ON n >= low AND n < high":           false,
	"SELECT sum(i) FROM $s ASOF JOIN ranges ON n % 3 = i % 3 AND n >= low": false,
	"SELECT sum(i) FROM $s ASOF LEFT JOIN ranges ON n >= low":              false,
	"SELECT sum(i + n) FROM $s POSITIONAL JOIN ranges":                     false,
}

// QueryCached must process each batch as a newly prepared statement does, and each reusable operator must be tested.
func TestQueryCached_MatchesFreshlyPreparedQuery(t *testing.T) {
	db := openLocked(t, duckdb.Options{})
	if err := db.Exec(t.Context(), "CREATE TEMP TABLE ranges AS SELECT 10 * i AS low, 10 * i + 10 AS high, i FROM range(10000) t(i)"); err != nil {
		t.Fatal(err)
	}
	var tested []string
	for query, reused := range reuseQueries {
		query = strings.ReplaceAll(query, "$s", duckdb.StreamFunctionName+"()")
		for _, rows := range [][2]int64{{100, 2600}, {9000, 11500}, {0, 0}, {0, 3}, {50, 60}} {
			// The extra space keeps Query from finding the cached statement.
			want := sortedRowsOverStream(t, db, db.Query, query+" ", rows[0], rows[1])
			if got := sortedRowsOverStream(t, db, db.QueryCached, query, rows[0], rows[1]); got != want {
				t.Errorf("%s over %v: got %.200s, want %.200s", query, rows, got, want)
			}
		}
		operators := descendantOperatorTypes(bindings.GetProfilingInfo(db.conn))
		if kept := db.preparedByQuery[query] != nil; kept != reused {
			t.Errorf("%s has the operators %v: reused is %v, want %v", query, operators, kept, reused)
		} else if kept {
			tested = append(tested, operators...)
		}
	}
	for _, operator := range reusableOperators {
		if !slices.Contains(tested, operator) {
			t.Errorf("no query tests the reuse of %s", operator)
		}
	}
}

// sortedRowsOverStream returns the sorted rows of a query over a stream. The stream's column n holds ten times each
// number in [from, to), with NULL in place of zero.
func sortedRowsOverStream(t *testing.T, db *DB, run func(context.Context, string) (duckdb.Result, error), query string, from, to int64) string {
	t.Helper()
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "n", Type: arrow.PrimitiveTypes.Int64, Nullable: true}}, nil))
	defer b.Release()
	for i := from; i < to; i++ {
		b.Field(0).(*array.Int64Builder).AppendValues([]int64{10 * i}, []bool{i != 0})
	}
	batch := b.NewRecordBatch()
	defer batch.Release()
	stream, err := duckdb.NewStream(t.Context(), batches(batch))
	if err == nil {
		err = db.AttachStream(stream)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer stream.Close()
	result, err := run(t.Context(), query)
	if err != nil {
		t.Fatalf("%s: %v", query, err)
	}
	defer result.Close()
	var rows []string
	for answer, err := range result.Records() {
		if err != nil {
			t.Fatalf("%s: %v", query, err)
		}
		for i := range int(answer.NumRows()) {
			var cells []string
			for _, column := range answer.Columns() {
				cells = append(cells, column.ValueStr(i))
			}
			rows = append(rows, fmt.Sprint(cells))
		}
	}
	slices.Sort(rows)
	return fmt.Sprint(rows)
}
