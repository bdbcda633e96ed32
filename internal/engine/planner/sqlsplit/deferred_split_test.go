//go:build cgo

package sqlsplit

import (
	"cmp"
	"context"
	"math/rand/v2"
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// countingQuerier counts the statements that DuckDB runs.
type countingQuerier struct {
	Querier
	statements int
}

func (c *countingQuerier) Rows(ctx context.Context, query string, args ...string) ([][]string, error) {
	c.statements++
	return c.Querier.Rows(ctx, query, args...)
}

func (c *countingQuerier) Describe(ctx context.Context, query string) ([]*workpb.Column, error) {
	c.statements++
	return c.Querier.Describe(ctx, query)
}

// TestDeferredSplit_RunsFewStatements counts the statements that a query's split needs with DeferPartials. It subtracts
// the statements of a query over `batch`, which is checked but never split.
func TestDeferredSplit_RunsFewStatements(t *testing.T) {
	w := openTestDB(t)
	w.exec("CREATE TEMP TABLE names (k BIGINT, name VARCHAR)")
	table := Input{
		Columns:       []*workpb.Column{{Name: "k", Type: "BIGINT"}, {Name: "a", Type: "BIGINT"}},
		OtherTables:   []string{"names"},
		DeferPartials: true,
	}
	count := func(query string) (*SplitPlan, int) {
		q := &countingQuerier{Querier: w.db}
		d, err := Split(t.Context(), q, query, table)
		if err != nil {
			t.Fatalf("%s: %v", query, err)
		}
		return d, q.statements
	}
	_, checks := count("SELECT sum(a) FROM batch")
	const binding = 3 // the statements that print a query, parse it again, and bind it
	for _, c := range []struct {
		query      string
		statements int
		kind       Kind
		byKeys     bool
	}{
		{"SELECT sum(a) FROM input", 0, PartialMerge, false},
		{"SELECT count(*) + 1 FROM input WHERE a > 1 GROUP BY ()", 0, PartialMerge, false},
		{"SELECT k, list(a) FROM input GROUP BY ALL", 0, PartialMerge, true},
		{"SELECT name, sum(a) FROM input JOIN names USING (k) GROUP BY 1 ORDER BY 2 LIMIT 3", 0, PartialMerge, true},
		{"SELECT sum(a) FROM input GROUP BY ALL", binding, PartialMerge, false},
		{"FROM input ORDER BY a LIMIT 3", binding, PartialMerge, false},
		{"SELECT k, a + 1 FROM input", binding, PerBatch, false},
		{"SELECT k, (SELECT max(name) FROM names) FROM input", binding, PerBatch, false},
		{"SELECT sum(a) OVER () FROM input", binding, OneBatch, false},
		{"SELECT sum(a) FROM input FULL JOIN names USING (k)", binding, OneBatch, false},
		{"SELECT sum(a) FROM input POSITIONAL JOIN names", binding, OneBatch, false},
		{"SELECT sum(a) FROM input USING SAMPLE 5", binding, OneBatch, false},
	} {
		d, statements := count(c.query)
		if statements-checks != c.statements || d.Kind != c.kind || d.mergesByKey != c.byKeys {
			t.Errorf("%s: got %d statements, %v, byKeys %t; want %d, %v, %t",
				c.query, statements-checks, d.Kind, d.mergesByKey, c.statements, c.kind, c.byKeys)
		}
	}
	if d, _ := count("SELECT sum(a) FROM (FROM input LIMIT 3)"); d.LeadingRowLimit == nil {
		t.Error("a LIMIT below an aggregate no longer ends the job early")
	}
}

// TestDeferredSplit_AgreesWithBoundPlan checks with random queries that the queries that deferred_split.go recognizes
// get the Kind that the bound plan gives.
func TestDeferredSplit_AgreesWithBoundPlan(t *testing.T) {
	longtest.Skip(t)
	w := openTestDB(t)
	ctx := t.Context()
	table := w.input()
	table.DeferPartials = true
	aggregates, sorts := 0, 0
	for seed := range uint64(cmp.Or(*randomQueryCount, 60)) {
		query := (&queryGenerator{r: rand.New(rand.NewPCG(seed, 5))}).query()
		quick, err := Split(ctx, w.db, query, table)
		if err != nil || quick.deferredSplitter == nil {
			continue
		}
		root, err := parseQuery(ctx, w.db, quick.rewritableSQL)
		if err != nil {
			t.Fatal(err)
		}
		d := &splitter{querier: w.db, input: table, columns: quick.BatchColumns} // without hasBoundPlan, the tree alone decides nothing
		s, err := d.findSplitPoint(ctx, root, nil)
		switch {
		case err != nil:
			t.Errorf("%s: postponed, but %v", query, err)
		case s.boundSelect.AggregateInput != nil:
			aggregates++
			if byKeys := s.boundSelect.GroupingKeyCount() > 0; byKeys != quick.mergesByKey {
				t.Errorf("%s: byKeys is %t, want %t", query, quick.mergesByKey, byKeys)
			}
		default:
			sorts++
			if full, err := quick.WithPartials(ctx, w.db); err != nil || full.Kind != PartialMerge || full.LeadingRowLimit != nil {
				t.Errorf("%s: postponed, but its split is %+v, %v", query, full, err)
			}
		}
	}
	if aggregates == 0 || sorts == 0 {
		t.Errorf("only %d aggregates and %d sorts were postponed", aggregates, sorts)
	}
}
