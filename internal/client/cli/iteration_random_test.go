package cli

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

var iterationSeedCountFlag = flag.Uint64("iterations", 3, "the number of jobs in TestIteration_RandomJobsMatchUnrolledQuery")

// iterationQueryTemplates are queries over the tables $x and $y. Some use the same key for both tables, and some use
// different keys.
var iterationQueryTemplates = []string{
	"SELECT k, max(n) AS n FROM $x GROUP BY k",
	"SELECT k, (x.n + y.n) % 20 AS n FROM $x x LEFT JOIN (SELECT k, min(n) AS n FROM $y GROUP BY k) y USING (k)",
	"SELECT x.* FROM $x x SEMI JOIN $y y USING (k)",
	"SELECT x.k, count(*) % 20 AS n FROM $x x JOIN $y y ON x.n = y.k GROUP BY 1",
	"SELECT k, (n + count(*) OVER (PARTITION BY k)) % 20 AS n FROM $x",
	"SELECT DISTINCT k, (x.n + y.n) % 9 AS n FROM $x x JOIN $y y USING (k) WHERE y.n < 15",
	"SELECT x.n AS k, x.k AS n FROM $x x",
}

// An iteration with exchanges gives the same result as a single query that spells out all rounds.
func TestIteration_RandomJobsMatchUnrolledQuery(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for seed := range *iterationSeedCountFlag {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 0))
			rows := "k,n\n,1\n" + strings.Repeat("1,2\n", 30)
			for range 80 {
				rows += fmt.Sprintf("%d,%d\n", r.IntN(20), r.IntN(20))
			}
			draw := func(x string, y ...string) string {
				return strings.NewReplacer("$x", x, "$y", y[r.IntN(len(y))]).Replace(iterationQueryTemplates[r.IntN(len(iterationQueryTemplates))])
			}
			first, middle, last := draw("a", "a", "t"), draw("state", "a", "b", "t"), draw("middle", "b", "t", "state")
			w := newWorkspace(t, map[string]string{"a.csv": rows, "job.yaml": fmt.Sprintf(`
source: {files: [a.csv]}
tables: {t: a.csv}
stages:
  - {name: a, sql: FROM input}
  - {name: b, sql: %q}
  - {name: state, repeat: {max_rounds: 2, stages: [{name: middle, sql: %q}, {sql: %q}]}}
  - sql: FROM state ORDER BY ALL`, first, middle, last)})
			query := "WITH a AS (FROM input), t AS (FROM input), b AS (" + first + "), s0 AS (FROM b)"
			for n := range 2 {
				round := fmt.Sprintf(", middle AS (%s), s%d AS (%s)", middle, n+1, last)
				query += strings.NewReplacer("state", fmt.Sprint("s", n), "middle", fmt.Sprint("m", n)).Replace(round)
			}
			want := w.run("", "run", "--sql", query+" FROM s2 ORDER BY ALL", "a.csv")
			w.want(w.run("", "run", "job.yaml", "--batch", "1/7", "--partitions", "7"), 0, want.stdout)
		})
	}
}
