//go:build unix && cgo

package e2e

import (
	"flag"
	"fmt"
	"strings"
	"testing"
)

var pageRankRounds = flag.Int("pagerank-rounds", 6, "the rounds of TestQuery_PageRankSurvivesKills")

// pageRankJob computes PageRank, and also each page's "age": the sum of its ranks over all rounds. The age reveals
// a lost or repeated round. The ranks would not, because they converge anyway.
const pageRankJob = `
source: {files: [links.csv]}
batch: {partitions: 2}
stages:
  - {name: links, sql: "SELECT page, target, 1 / count(*) OVER (PARTITION BY page) AS share FROM input"}
  - sql: SELECT page, 1::DOUBLE AS rank, 0::DOUBLE AS age FROM links GROUP BY page
  - name: ranks
    repeat:
      max_rounds: %d
      stages:
        - {name: votes, sql: "SELECT target AS page, sum(rank * share) AS vote FROM links JOIN ranks USING (page) GROUP BY target"}
        - sql: SELECT page, 0.15 + 0.85 * vote AS rank, age + ranks.rank AS age FROM ranks JOIN votes USING (page)
  - sql: FROM ranks`

// pageRankCheck counts the correct rows in the job's result. It computes the expected rows with a recursive query,
// which DuckDB runs unchanged.
const pageRankCheck = `
WITH RECURSIVE links AS (SELECT page, target, 1 / count(*) OVER (PARTITION BY page) AS share FROM 'links.csv'),
ranks AS (
  SELECT DISTINCT 0 AS n, page, 1::DOUBLE AS rank FROM links UNION ALL
  SELECT n + 1, target, 0.15 + 0.85 * sum(rank * share) FROM links JOIN ranks USING (page) WHERE n < %[1]d GROUP BY ALL),
want AS (SELECT page, arg_max(rank, n) AS rank, sum(rank) FILTER (n < %[1]d) AS age FROM ranks GROUP BY page)
SELECT count(*) AS pages, count(DISTINCT page) FILTER (abs(got.rank - want.rank) + abs(got.age - want.age) < 1e-6) AS equal
FROM 'got.csv' got LEFT JOIN want USING (page)`

func TestQuery_PageRankSurvivesKills(t *testing.T) {
	const pages, maxObjects = 8000, 100
	var links strings.Builder
	for p := range pages {
		fmt.Fprintf(&links, "%d,%d\n%d,%d\n", p, (p+1)%pages, p, p*p%pages)
	}
	rounds := *pageRankRounds
	c := newParallelEnv(t, map[string]string{"links.csv": "page,target\n" + links.String(), "job.yaml": fmt.Sprintf(pageRankJob, rounds)}).newCluster(2)
	id, done := c.submitAsync("job.yaml"), 0
	reach := func(round int) {
		for done < round {
			before := done
			c.eventually("a round ends", func() bool {
				done = int(c.job(id).GetStats().GetCounters().GetCustom()["rounds of ranks"])
				return done > before
			})
		}
		objects := len(c.findFiles("store/jobs"))
		if t.Logf("round %d: %d objects, and %d of the log", done, objects, len(c.findFiles("store/log"))); objects > maxObjects {
			t.Errorf("the store has %d objects after %d rounds, want at most %d", objects, done, maxObjects)
		}
	}
	reach(rounds / 4)
	c.members["w2"].kill()
	reach(rounds / 2)
	c.coordinator.kill()
	c.coordinator = c.startCoordinator(c.serverAddress(), c.gossipAddress())
	reach(rounds)
	c.awaitJobEnd(id, "done")
	c.write("got.csv", c.run("result", id).stdout)
	c.wantSuccess(c.run("run", "--quiet", "--sql", fmt.Sprintf(pageRankCheck, rounds)), fmt.Sprintf("pages,equal\n%d,%d\n", pages, pages))
}
