//go:build cgo

package sqlsplit

import (
	"context"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// rowsCounter counts the calls of Rows.
type rowsCounter struct {
	Querier
	calls int
}

func (q *rowsCounter) Rows(ctx context.Context, query string, args ...string) ([][]string, error) {
	q.calls++
	return q.Querier.Rows(ctx, query, args...)
}

func TestBoundPlan_IsCachedUntilQueryChanges(t *testing.T) {
	db, err := duckdb.Open(duckdb.Options{PlanningOnly: true})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	q := &rowsCounter{Querier: db}
	d := &splitter{querier: q}
	for _, c := range []struct {
		query, columnType string
		binds             bool
	}{
		{"SELECT a + 1 FROM t", "INTEGER", true},
		{"SELECT  a + 1  FROM  t", "INTEGER", false},
		{"SELECT a + 2 FROM t", "INTEGER", true},
		{"SELECT a + 1 FROM t", "DOUBLE", true},
		{"SELECT a + 1 FROM t", "INTEGER", false},
	} {
		d.relationsByName = map[string]*Relation{"t": {Columns: []*workpb.Column{{Name: "a", Type: c.columnType}}}}
		tree, err := parseQuery(t.Context(), db, c.query)
		if err != nil {
			t.Fatal(err)
		}
		q.calls = 0
		if _, err := d.boundPlan(t.Context(), tree); err != nil || (q.calls > 0) != c.binds {
			t.Errorf("%+v: %d calls of DuckDB, and the error %v", c, q.calls, err)
		}
	}
}
