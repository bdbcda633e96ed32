//go:build cgo

package sqlsplit

import (
	"fmt"
	"slices"
	"strconv"
	"testing"
)

// In each query, the column n rises with the position of the record.
func TestKeepInputOrder_SortsJoinedRowsByRecord(t *testing.T) {
	w := openTestDB(t)
	w.exec("CREATE TABLE u AS SELECT range * 2 AS k, 'x' AS name FROM range(9000)")
	w.exec("CREATE OR REPLACE TABLE batch AS SELECT range AS n, range * 7919 % 101 AS k, 'f' AS filename FROM range(5000)")
	columns := w.tableColumns("batch")
	in := Input{Columns: columns[:2], VirtualColumns: columns[2:], OtherTables: []string{"u"}, IsStream: true}

	for _, query := range []string{
		"FROM input LEFT JOIN u USING (k)",
		"SELECT n, u.*, filename FROM u RIGHT JOIN input i ON i.k = u.k",
		"SELECT n, to_json(i), COLUMNS('^k|pos') FROM input i NATURAL LEFT JOIN u",
		"SELECT n, k, k FROM input WHERE k IN (SELECT k FROM u) OR n % 3 = 0",
		"SELECT n, (SELECT max(name) FROM u WHERE u.k = input.k) FROM input",
		"FROM (FROM input WHERE n > 5) LEFT JOIN u USING (k)",
		"WITH j(n) AS (SELECT n, name FROM input LEFT JOIN u USING (k)) SELECT *, 1 FROM j",
		"SELECT unnest([3 * n, 3 * n + 1, 3 * n + 2]) AS n, name FROM input LEFT JOIN u USING (k)",
		"SELECT n, name FROM batch ASOF LEFT JOIN u USING (k)",
	} {
		split, err := Split(t.Context(), w.db, query, in)
		if err != nil {
			t.Fatalf("%s: %v", query, err)
		}
		ordered, err := KeepInputOrder(t.Context(), w.db, split.WholeQuery, split.BatchColumns)
		if err != nil || ordered == "" {
			t.Errorf("%s: can't be ordered: %v", query, err)
			continue
		}

		w.exec("CREATE OR REPLACE TABLE whole AS FROM batch")
		if len(split.BatchColumns) < len(columns) {
			w.exec("ALTER TABLE batch DROP filename")
		}
		got, err := w.runQuery(t.Context(), ordered)
		want, _ := w.runQuery(t.Context(), split.WholeQuery)
		w.exec("CREATE OR REPLACE TABLE batch AS FROM whole")
		if err != nil {
			t.Fatalf("%s: %v", ordered, err)
		}
		slices.SortFunc(want.rows, func(a, b []string) int {
			x, _ := strconv.Atoi(a[0])
			y, _ := strconv.Atoi(b[0])
			return x - y
		})
		if fmt.Sprint(got.rows) != fmt.Sprint(want.rows) || fmt.Sprint(got.columns) != fmt.Sprint(want.columns) {
			t.Errorf("%s: got %v %v, want %v %v", ordered, got.columns, got.rows[:5], want.columns, want.rows[:5])
		}
	}
}
