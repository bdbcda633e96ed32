//go:build cgo

package sqlsplit

import (
	"cmp"
	"errors"
	"flag"
	"math/rand/v2"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

var randomQueryCount = flag.Int("sqlsplit.queries", 0, "random queries of the differential test; 30 when 0, or 120 in make long")

var firstSeed = flag.Uint64("sqlsplit.seed", 0, "the first seed of the differential test")

// TestSplit_RandomQueriesMatchDuckDB runs random queries over random data. It cuts the data into batches at random, and
// combines the partial results at random. It compares each result with DuckDB's result over the whole input.
func TestSplit_RandomQueriesMatchDuckDB(t *testing.T) {
	longtest.Skip(t)
	w := openTestDB(t)
	tally := map[string]int{}
	queries := cmp.Or(*randomQueryCount, longtest.Size(30, 80))
	for i := range uint64(queries) {
		seed := *firstSeed + i
		tally[w.checkRandomQuery(seed)]++
		if t.Failed() {
			break
		}
	}
	t.Logf("%v", tally)
	if tally["partial+merge"] < queries/5 {
		t.Errorf("only %d of %d queries were split", tally["partial+merge"], queries)
	}
}

// FuzzDifferential runs TestSplit_RandomQueriesMatchDuckDB for one seed.
func FuzzDifferential(f *testing.F) {
	for seed := range uint64(8) {
		f.Add(1000000 + seed)
	}
	f.Fuzz(func(t *testing.T, seed uint64) {
		openTestDB(t).checkRandomQuery(seed)
	})
}

// checkRandomQuery generates one random query, checks it, and returns the outcome.
func (td *testDB) checkRandomQuery(seed uint64) string {
	td.t.Helper()
	r := rand.New(rand.NewPCG(seed, 5))
	g := &queryGenerator{r: r}
	query := g.query()
	size := []int{0, 1, 2, 10, 40, 100}[r.IntN(6)]
	td.fillInput(seed, size)
	if r.IntN(20) == 0 {
		td.doubleInput(6)
	}
	defer td.dropSavedTables()
	return td.compareWithDuckDB(seed, query, g.hasTotalOrder)
}

// compareWithDuckDB runs a query both directly and through its SplitPlan, and compares the two results.
func (td *testDB) compareWithDuckDB(seed uint64, query string, ordered bool) string {
	td.t.Helper()
	ctx := td.t.Context()
	want, wantErr := td.runQuery(ctx, query)
	table := td.input()
	table.DeferPartials = seed%2 == 1
	d, err := Split(ctx, td.db, query, table)
	if err == nil {
		d, err = d.WithPartials(ctx, td.db)
	}
	var refused *QueryError
	switch {
	case errors.As(err, &refused) && wantErr != nil:
		return "refused"
	case err != nil:
		td.t.Errorf("seed %d: %s\nderive: %v (DuckDB: %v)", seed, query, err, wantErr)
		return "failed"
	}
	td.verifySteps(d)
	answer := td.runSplitPlan
	if d.Kind == PartialMerge && seed%4 == 0 {
		answer = td.runSplitViaArrow
	}
	got, err := answer(ctx, d)
	switch {
	case wantErr != nil:
		return "failing"
	case err != nil:
		td.t.Errorf("seed %d: %s\n%v: %v\npartial: %s\ncombine: %s\nmerge: %s", seed, query, d.Kind, err, d.PartialQuery, d.CombineQuery, d.MergeQuery)
	default:
		if diff := diffResults(want, got, ordered); diff != "" {
			td.t.Errorf("seed %d: %s\n%v: %s\npartial: %s\ncombine: %s\nmerge: %s", seed, query, d.Kind, diff, d.PartialQuery, d.CombineQuery, d.MergeQuery)
		}
	}
	return d.Kind.String()
}
