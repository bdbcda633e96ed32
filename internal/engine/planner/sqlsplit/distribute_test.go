//go:build cgo

package sqlsplit

import (
	"cmp"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/format"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

var randomJoinCount = flag.Int("spread-seeds", 8, "how many random joins TestDistribute_RandomJoinsMatchDuckDB tries")

// fakeCluster simulates a cluster. It runs the stages that Distribute returns in one DuckDB, one batch after another.
type fakeCluster struct {
	*testDB
	tables []*Relation // the job's tables; the first one is the input
}

// openFakeCluster makes the tables input, b and c, and the empty table e. Their keys have different types,
// NULLs, repeated values, one frequent value, and values that the other tables lack.
func openFakeCluster(t *testing.T) *fakeCluster {
	f := &fakeCluster{testDB: openTestDB(t)}
	f.exec(`CREATE TABLE input AS SELECT i::INTEGER AS id, nullif(hash(i) % 13, 0)::INTEGER - 4 AS k, nullif(i % 4, 3)::INTEGER AS g,
			'v' || (hash(i, 1) % 9) AS s, nullif(hash(i, 2) % 50, 7)::INTEGER AS v FROM range(60) t(i);
		CREATE TABLE b AS SELECT i AS id, if(i % 3 = 0, 2, nullif(hash(i, 3) % 11, 1)::BIGINT - 2) AS k, nullif(i % 3, 2) AS g,
			'v' || (hash(i, 4) % 12) AS s, (hash(i, 5) % 50)::INTEGER AS w FROM range(40) t(i);
		CREATE TABLE c AS SELECT i AS id, ((hash(i, 6) % 24)::INTEGER / 2 - 3)::DECIMAL(9, 1) AS k, (i % 5)::DOUBLE AS g,
			to_days((i % 2 * 30)::INTEGER) + to_months((1 - i % 2)::INTEGER) AS iv, i::HUGEINT % 6 AS h FROM range(25) t(i);
		CREATE TABLE e AS FROM b LIMIT 0`)
	f.useTables(map[string]int64{"input": 60000, "b": 9000, "c": 2500, "e": 1000}, "input", "b", "c", "e")
	return f
}

// useTables selects the database tables that the job reads, and gives them the sizes in bytes.
func (f *fakeCluster) useTables(bytes map[string]int64, names ...string) {
	f.tables = nil
	for _, name := range names {
		r := &Relation{Name: name, Columns: f.tableColumns(name), EstimatedBytes: bytes[name], CanBroadcast: name != "input", IsColumnar: true}
		f.tables = append(f.tables, r)
	}
}

func (f *fakeCluster) split(query string) *SplitPlan {
	f.t.Helper()
	table := Input{Columns: f.tables[0].Columns}
	for _, r := range f.tables[1:] {
		table.OtherTables = append(table.OtherTables, r.Name)
	}
	d, err := Split(f.t.Context(), f.db, query, table)
	if err != nil {
		f.t.Fatalf("%s: %v", query, err)
	}
	return d
}

func (f *fakeCluster) distribute(d *SplitPlan, on ClusterConfig) ([]*Stage, string) {
	f.t.Helper()
	on.Slots, on.SlotMemoryBytes, on.TableNamePrefix = 32, cmp.Or(on.SlotMemoryBytes, 1<<30), "__t"
	stages, reason, err := d.Distribute(f.t.Context(), f.db, f.tables, on)
	if err != nil {
		f.t.Fatalf("%s: %v", d.WholeQuery, err)
	}
	return stages, reason
}

// checkEveryStrategy runs a query repeatedly, until every valid strategy for dividing each of its SELECTs has been
// used. It compares each result with DuckDB's, and returns the number of plans that it ran.
func (f *fakeCluster) checkEveryStrategy(query string, partitions ...uint32) (plans int) {
	f.t.Helper()
	want, err := f.runQuery(f.t.Context(), query)
	if err != nil {
		f.t.Fatalf("%s: %v", query, err)
	}
	d := f.split(query)
	if longtest.UsesLargeSizes() && strings.Contains(query, "JOIN") {
		f.runWithoutBroadcasts(query, d, want)
	}
	for force := new(StrategyEnumerator); plans == 0 || force.Next(); plans++ {
		n := partitions[plans%len(partitions)]
		stages, _ := f.distribute(d, ClusterConfig{Partitions: n, MustScanOnce: len(query)%4 == 0, ForcedStrategies: force})
		if len(stages) == 0 {
			break
		}
		if diff := diffResults(want, f.runStages(stages, int(n)), endsWithOrderBy(query)); diff != "" {
			f.t.Errorf("%s\nwith %d partitions: %s\n%s", query, n, diff, formatStages(stages))
			break
		}
	}
	return plans
}

func endsWithOrderBy(query string) bool {
	at := strings.LastIndex(query, "ORDER BY")
	return at >= 0 && strings.Count(query[at:], ")") == strings.Count(query[at:], "(")
}

func formatStages(stages []*Stage) (text string) {
	for _, s := range stages {
		text += fmt.Sprintf("%s: %s\n", summarizeStages([]*Stage{s}), s.Query)
	}
	return text
}

// runStages runs each stage in n batches, and returns the result of the last stage.
func (f *fakeCluster) runStages(stages []*Stage, n int) *queryResult {
	f.t.Helper()
	output := func(s *Stage) string { return fmt.Sprint("output", slices.Index(stages, s)) }
	for _, s := range stages {
		step := &workpb.SqlStep{Query: s.Query}
		for p := range n {
			if s.IsOneBatch && p > 0 {
				break
			}
			with := "batch AS (" + f.batchInputQuery(s, s.Input, p, n, output) + ")"
			for _, r := range s.OtherInputs {
				with += ", " + quoteName(r.Name) + " AS (" + f.batchInputQuery(s, r, p, n, output) + ")"
				step.Tables = append(step.Tables, &workpb.Table{Name: r.Name})
			}
			statement := "INSERT INTO " + output(s)
			if p == 0 {
				statement = "CREATE OR REPLACE TABLE " + output(s) + " AS"
			}
			f.exec(fmt.Sprintf("%s WITH %s FROM (%s)", statement, with, s.Query))
			if s.HasExchangeKey && p == 0 {
				f.checkKeyOrder(s, output(s))
			}
		}
		if got := f.tableColumns(output(s)); !sameColumnTypes(got, s.ResultColumns) {
			f.t.Errorf("%s gives %v, and not %v", s.Query, got, s.ResultColumns)
		}
		if err := VerifyStep(f.t.Context(), f.db, step); err != nil {
			f.t.Errorf("%s: %v", s.Query, err)
		}
	}
	last := stages[len(stages)-1]
	got, err := f.runQuery(f.t.Context(), "FROM "+output(last))
	if err != nil {
		f.t.Fatal(err)
	}
	for i, name := range format.ColumnNames(last.ResultColumns) {
		// Restore the column's name. Storing the result in a table has renamed any duplicates.
		got.columns[i][0] = name
	}
	return got
}

// checkKeyOrder checks that the table with one batch's output is sorted by its key, as a range exchange requires.
func (f *fakeCluster) checkKeyOrder(s *Stage, table string) {
	f.t.Helper()
	if s.ResultColumns[len(s.ResultColumns)-1].GetType() == "UINTEGER" {
		return // the exchange's writer sorts by partition
	}
	rows, err := f.db.Rows(f.t.Context(), "SELECT hex(__key) FROM "+table+" QUALIFY __key < lag(__key) OVER (ORDER BY rowid)")
	if err != nil || len(rows) > 0 {
		f.t.Errorf("%s returns the keys %v out of order (%v)", s.Query, rows, err)
	}
}

// batchInputQuery returns a query for the rows of a table that batch p of n reads.
func (f *fakeCluster) batchInputQuery(stage *Stage, r TableRead, p, n int, output func(*Stage) string) string {
	var outputs, items []string
	for _, s := range r.ProducerStages {
		outputs = append(outputs, "FROM "+output(s))
	}
	if len(outputs) == 0 {
		outputs = []string{"FROM main." + r.Name}
	}
	for _, c := range r.Columns {
		items = append(items, r.castToOriginalType(c.GetName())+" AS "+quoteName(c.GetName()))
	}
	from := "(" + outputs[0] + ")"
	// Store the outputs in a table, because only a table keeps their order.
	if len(outputs) > 1 {
		from = "united" + r.Name
		f.exec("CREATE OR REPLACE TABLE " + from + " AS " + strings.Join(outputs, " UNION ALL "))
	}
	number := map[workpb.ReadMode]string{
		readModeAll:     fmt.Sprint(p),
		readModeForward: fmt.Sprintf("(row_number() OVER () - 1) * %d // (SELECT count(*) FROM %s)", n, from),
		readModeHash:    hashBatchExpr(stage, r, p, n),
		readModeRange:   fmt.Sprintf("(SELECT count(*) FROM %[2]s o WHERE o.__key < t.__key) * %[1]d // (SELECT count(*) FROM %[2]s)", n, from),
	}[r.Mode]
	return fmt.Sprintf("SELECT %s FROM (SELECT *, %s AS __batch FROM %s t) WHERE __batch = %d", strings.Join(items, ", "), number, from, p)
}

// hashBatchExpr returns an SQL expression that assigns the rows of a hashed read to n batches. Batch p gets the rows
// for which the expression equals p. If some reads of the stage have MaySplitHotKeys set, the expression also simulates
// frequent keys: for each partition, one of these reads is spread over all batches, and the others are given to
// every batch.
func hashBatchExpr(stage *Stage, r TableRead, p, n int) string {
	splits := slices.DeleteFunc(append([]TableRead{stage.Input}, stage.OtherInputs...), func(r TableRead) bool { return !r.MaySplitHotKeys })
	if len(splits) == 0 {
		return fmt.Sprint("__key % ", n)
	}
	return fmt.Sprintf("if(__key = 0 OR __key %% %d = %d, row_number() OVER () %% %d, %d)", len(splits), slices.Index(splits, r), n, p)
}

// summarizeStages summarizes a plan as text, by listing which tables each stage reads and how.
func summarizeStages(stages []*Stage) string {
	var list []string
	for _, s := range stages {
		var reads []string
		for _, r := range append([]TableRead{s.Input}, s.OtherInputs...) {
			name := r.Name
			if r.isStageOutput() {
				name = "_"
			}
			reads = append(reads, fmt.Sprintf(map[workpb.ReadMode]string{readModeAll: "%s%s", readModeForward: "split %s%s", readModeHash: "%.0shash(%s)", readModeRange: "%.0srange(%s)"}[r.Mode], name, r.KeyDescription))
		}
		list = append(list, strings.Join(reads, " + "))
	}
	return strings.Join(list, "; ")
}

// TestDistribute_ChoosesExpectedStages checks how Distribute divides each query, and the reason that it gives if a
// query runs as one batch.
func TestDistribute_ChoosesExpectedStages(t *testing.T) {
	f := openFakeCluster(t)
	f.useTables(map[string]int64{"input": 2e9, "b": 1e9, "c": 1e3}, "input", "b", "c")
	for query, want := range map[string]string{
		"SELECT count(*) FROM input JOIN c USING (k)":                                        "split input + c; _",
		"SELECT input.v, b.w FROM input JOIN b USING (k, g)":                                 "split b; split input; hash(k, g) + hash(k, g)",
		"SELECT v, s, g FROM input LEFT JOIN b USING (k, s, g) WHERE v = 1":                  "split b; split input; hash(k, s, g) + hash(k, s, g)",
		"SELECT input.* FROM input JOIN b USING (k) WHERE w = 1":                             "split b; split input + _; hash(k) + hash(k)",
		"SELECT k, sum(v) FROM input GROUP BY k":                                             "split input; hash(the group key)",
		"SELECT k, sum(v) FROM input GROUP BY k ORDER BY 2 LIMIT 3":                          "split input; hash(the group key); _",
		"SELECT k, median(v) FROM input GROUP BY k":                                          "split input; hash(k)",
		"FROM (SELECT id, rank() OVER (PARTITION BY s ORDER BY v) r FROM input) WHERE r = 1": "split input; hash(s)",
		"SELECT id, v FROM input ORDER BY v DESC, -id":                                       "split input; range(v DESC, an expression)",
		"SELECT id FROM input WHERE v > (SELECT avg(w) FROM b)":                              "split b; _; split input + _",
		"SELECT c.id FROM c LEFT JOIN input USING (k)":                                       "split c; split input; hash(k) + hash(k)",
		"SELECT k FROM input UNION SELECT k FROM b":                                          "split input; split b; split _; hash(the group key)",
		"SELECT count(DISTINCT s) FROM input":                                                "split input; hash(the group key); split _; _; _",
		"SELECT x, median(v) FROM (SELECT k % 7 AS x, v FROM input) GROUP BY x":              "split input; hash(x)",
		"SELECT median(v) FROM input":                                                        "input",
		"SELECT rank() OVER (ORDER BY v) FROM input":                                         "input",
		"SELECT max(s COLLATE NOCASE) FROM input":                                            "one batch: a collation can't be carried from batch to batch",
	} {
		stages, reason := f.distribute(f.split(query), ClusterConfig{Partitions: 4, LargeTableBytes: 1 << 20})
		if got := summarizeStages(stages) + reason; got != want {
			t.Errorf("%s:\n got %s\nwant %s\n%s", query, got, want, formatStages(stages))
		}
	}
}

// TestDistribute_UsesMeasuredSizes checks that a subquery's result is broadcast if it is measured as small, and
// exchanged if it is large.
func TestDistribute_UsesMeasuredSizes(t *testing.T) {
	f := openFakeCluster(t)
	f.useTables(map[string]int64{"input": 9e9, "b": 4e9}, "input", "b")
	d := f.split("SELECT id FROM input WHERE k IN (SELECT k FROM b GROUP BY k HAVING sum(w) > 9)")
	const subquery = "split b; hash(the group key); "
	for size, want := range map[int64]string{1e3: "split input + _", 3e9: "split _; split input; hash(k) + hash(k)"} {
		stages, _ := f.distribute(d, ClusterConfig{Partitions: 4, LargeTableBytes: 1 << 20, CanMeasureOutputs: true, MeasuredOutputBytes: []int64{size}})
		if got := summarizeStages(stages); got != subquery+want || stages[1].OutputToMeasure == nil {
			t.Errorf("with %d bytes: got %s, want %s", size, got, subquery+want)
		}
	}
}

// Totals over a subquery are computed in parallel without measuring it, unless they need an exchange or a broadcast.
func TestDistribute_SplitsGlobalAggregateOverSubquery(t *testing.T) {
	f := openFakeCluster(t)
	const groups = " FROM (SELECT k, sum(v) AS s FROM input GROUP BY k)"
	for query, want := range map[string]string{
		"SELECT count(*), sum(s * s)" + groups:                     "split _; _",
		"SELECT count(*), max(s)" + groups + " WHERE s < 0":        "split _; _",
		"SELECT median(s)" + groups:                                "_",
		"SELECT count(DISTINCT s)" + groups:                        "_",
		"SELECT s, count(*)" + groups + " GROUP BY s":              "_",
		"SELECT sum(s)" + groups + " WHERE k IN (SELECT k FROM e)": "e + _",
	} {
		stages := f.checkDistributedResult(query, ClusterConfig{Partitions: 3, LargeTableBytes: 2000, CanMeasureOutputs: true})
		if got := summarizeStages(stages[2:]); got != want {
			t.Errorf("%s ends with %s, want %s", query, got, want)
		}
	}
}

// The merge adds up partial sums as decimals, which must stay exact beyond 64 bits.
func TestMergedSums_AreAddedAsDecimals(t *testing.T) {
	f := openFakeCluster(t)
	const query = "SELECT k, sum(v - 9223372036854775807), sum(v) FILTER (k > 2), count_if(v > 9) FROM input GROUP BY k"
	merge := f.checkDistributedResult(query, ClusterConfig{Partitions: 3})[1]
	for _, c := range merge.Input.Columns[1:] {
		if c.GetType() != "DECIMAL(38,0)" {
			t.Errorf("the merge casts %s to %s in every row", c.GetName(), c.GetType())
		}
	}
}

// checkDistributedResult distributes and runs a query, compares its result with DuckDB's, and returns its stages.
func (f *fakeCluster) checkDistributedResult(query string, on ClusterConfig) []*Stage {
	f.t.Helper()
	want, err := f.runQuery(f.t.Context(), query)
	stages, reason := f.distribute(f.split(query), on)
	if err != nil || len(stages) < 2 {
		f.t.Fatalf("%s is not spread: %s (%v)", query, reason, err)
	}
	if diff := diffResults(want, f.runStages(stages, int(on.Partitions)), endsWithOrderBy(query)); diff != "" {
		f.t.Errorf("%s: %s\n%s", query, diff, formatStages(stages))
	}
	return stages
}

// TestDistribute_EveryStrategyMatchesDuckDB runs cases that other distributed engines have got wrong.
func TestDistribute_EveryStrategyMatchesDuckDB(t *testing.T) {
	longtest.Skip(t)
	f := openFakeCluster(t)
	for _, query := range []string{
		"SELECT a.id, b.id FROM input a JOIN b ON a.k = b.k AND b.w > 9 WHERE a.v > 5 AND a.s <> 'v1'",
		"SELECT a.id, b.id FROM input a LEFT JOIN b ON a.k = b.k AND b.w > 20 AND a.v > 10 WHERE b.w IS NULL OR b.w < 40",
		"SELECT a.id, b.id FROM input a RIGHT JOIN b ON a.k IS NOT DISTINCT FROM b.k AND a.v > 30 WHERE a.v IS NULL",
		"SELECT b.k, count(*) FROM input a FULL JOIN b ON a.k = b.k GROUP BY b.k",
		"SELECT b.k, median(a.v) FROM input a LEFT JOIN b ON a.k = b.k GROUP BY b.k",
		"SELECT k, count(*) OVER (PARTITION BY k) FROM input FULL JOIN c USING (k)",
		"SELECT a.id FROM input a SEMI JOIN b USING (k) ANTI JOIN c USING (g)",
		"SELECT a.id, b.id, c.id FROM input a, c, b WHERE a.k = b.k AND c.k = b.k AND a.g = c.g",
		"SELECT count(*) FROM input CROSS JOIN c RIGHT JOIN b ON b.id = c.id",
		"SELECT count(*), count(w) FROM input a CROSS JOIN unnest([a.k, a.g]) t(u) LEFT JOIN b ON b.k = u",
		"SELECT a.id, e.id FROM input a LEFT JOIN e USING (k)",
		"SELECT count(*), max(a.id) FROM e JOIN input a USING (k)",
		"SELECT id FROM input WHERE k NOT IN (SELECT k FROM b)",
		"SELECT id FROM input WHERE k NOT IN (SELECT k FROM c)",
		"SELECT id, k IN (SELECT k FROM b) AS has FROM input",
		"SELECT id FROM input WHERE k IN (SELECT k FROM b WHERE w > 20)",
		"SELECT id FROM input a WHERE v NOT IN (SELECT nullif(w, 3) FROM b WHERE b.k = a.k)",
		"SELECT id FROM input a WHERE NOT EXISTS (FROM b WHERE b.k = a.k AND b.w > a.v)",
		"SELECT id, (SELECT count(*) FROM b WHERE b.k = a.k) AS n FROM input a",
		"SELECT id, (SELECT count(*) FROM b WHERE b.w > a.v) AS n FROM input a",
		"SELECT id, (SELECT w FROM b WHERE b.k = a.k ORDER BY w LIMIT 1) AS w FROM input a",
		"SELECT a.id, n FROM input a, LATERAL (SELECT count(*) AS n FROM b WHERE b.k = a.k)",
		"SELECT sum(u) FROM input a JOIN b USING (k), range(a.g) r(u)",
		"SELECT id FROM input a WHERE v > (SELECT avg(v) FROM input WHERE k = a.k) AND v < (SELECT max(w) FROM b)",
		"SELECT a.id, b.w FROM input a ASOF LEFT JOIN (SELECT DISTINCT k, w FROM b) b ON a.k = b.k AND a.v >= b.w",
		"SELECT k, g, sum(v) FROM input GROUP BY ROLLUP (k, g)",
		"SELECT k, g, s, sum(v) FROM input GROUP BY k, CUBE (g, s)",
		"SELECT k, count(DISTINCT g), count(DISTINCT s), list(id) FROM input GROUP BY k",
		"SELECT k, count(DISTINCT s) AS n FROM input GROUP BY k HAVING count(*) > (SELECT count(*) / 10 FROM b) ORDER BY n, k LIMIT 5 OFFSET 1",
		"SELECT count(DISTINCT s), avg(v) FROM input",
		"SELECT k FROM input INTERSECT SELECT k FROM b",
		"SELECT k + 1 FROM input INTERSECT SELECT b.k * c.g FROM b JOIN c USING (id) INTERSECT SELECT v - 9 FROM input",
		"SELECT k, g FROM input EXCEPT ALL SELECT k, g FROM b ORDER BY ALL",
		"SELECT k, s FROM input UNION SELECT k, s FROM b UNION ALL SELECT 1, 'one'",
		"SELECT id, v FROM input UNION ALL BY NAME SELECT w, id FROM b ORDER BY id DESC, v NULLS FIRST, w",
		"SELECT g, count(*) FROM (SELECT g FROM input UNION ALL SELECT g FROM b UNION ALL SELECT g FROM c) GROUP BY g",
		"SELECT id, sum(v) OVER (PARTITION BY k, g ORDER BY id), rank() OVER (PARTITION BY g ORDER BY v) FROM input",
		"SELECT id FROM input QUALIFY row_number() OVER (PARTITION BY s ORDER BY v, id) = 1 ORDER BY v DESC NULLS FIRST, id",
		"SELECT DISTINCT ON (k) k, id FROM input ORDER BY k, v, id",
		"SELECT DISTINCT g, s FROM input ORDER BY s DESC, g",
		"SELECT count(*), h FROM input JOIN c USING (k) GROUP BY iv, h",
		"SELECT a.id, c.id FROM input a JOIN c ON a.g = c.g WHERE c.k::VARCHAR <> '1.0'",
		"SELECT a.id, b.id FROM input a JOIN b ON TRY_CAST(a.k * 100 AS TINYINT) IS NOT DISTINCT FROM TRY_CAST(b.k AS TINYINT)",
		"SELECT x, y FROM input a(x) JOIN b t(y) USING (k) WHERE x < 30",
		"WITH q(key, n) AS (SELECT k, count(*) FROM input GROUP BY k) SELECT key, b.id FROM q JOIN b ON key = k WHERE n = (SELECT max(n) FROM q)",
		"WITH b AS (SELECT * FROM b WHERE w > 9) SELECT count(*) FROM input JOIN b USING (k) JOIN b AS again ON again.s = input.s",
		"SELECT coalesce(n, '07') FROM (SELECT DISTINCT NULL AS n, k FROM input) JOIN b USING (k)",
		`WITH "Ä" AS (FROM input), "ä" AS (FROM b) SELECT count(*) FROM "Ä"`,
		// Each of these subqueries could return different rows in each batch.
		"WITH r AS (SELECT id, random() AS x FROM input) SELECT count(*) FROM r a JOIN r b USING (id) WHERE a.x = b.x",
		"SELECT count(DISTINCT x) FROM input, (SELECT random() AS x FROM c WHERE id = 0)",
		"SELECT count(DISTINCT x) FROM input, (SELECT random() AS x)",
		"SELECT count(DISTINCT t.id), count(*) FROM input, (SELECT id FROM b ORDER BY random() LIMIT 3) t",
		"SELECT count(DISTINCT t.id) FROM input, (SELECT id FROM b ORDER BY g LIMIT 5) t",
		"SELECT count(DISTINCT b.id) FROM input, b TABLESAMPLE 4",
		"SELECT count(*) FROM input WHERE id IN (FROM range(60) USING SAMPLE 30)",
		"SELECT count(*) FROM input WHERE id IN (SELECT id FROM b ORDER BY random() LIMIT 3)",
		"SELECT count(DISTINCT u) FROM (SELECT (SELECT uuid()) AS u FROM input)",
		"SELECT (SELECT max(input.v)) FROM input",
	} {
		f.checkEveryStrategy(query, 3, 2, 7, 1)
	}
}

// TestDistribute_RandomJoinsMatchDuckDB runs random SELECTs over random joins.
func TestDistribute_RandomJoinsMatchDuckDB(t *testing.T) {
	longtest.Skip(t)
	f, plans := openFakeCluster(t), 0
	for seed := range *randomJoinCount {
		plans += f.checkEveryStrategy(randomJoin(newRand(uint64(seed))), 3, 2)
	}
	if plans < *randomJoinCount {
		t.Errorf("%d queries have only %d plans", *randomJoinCount, plans)
	}
}

func randomJoin(r *rand.Rand) string {
	one := func(options ...string) string { return options[r.IntN(len(options))] }
	aliases := []string{"t0"}
	key := func() string { return one(aliases...) + one(".k", ".k", ".k", ".g") }
	on := func(alias string) string {
		return alias + one(".k", ".k", ".k", ".g") + one(" = ", " = ", " = ", " IS NOT DISTINCT FROM ") + key() +
			one("", "", " AND "+alias+".g = "+key(), " AND "+alias+".id % 3 = 0", " AND t0.id % 2 = 0", " AND "+alias+".id < t0.id")
	}
	table := func() string {
		return fmt.Sprintf(one("%s", "%s", "%s", "(SELECT k, g, min(id) AS id FROM %s GROUP BY ALL)",
			"(SELECT k, g, rank() OVER (PARTITION BY k ORDER BY id) AS id FROM %s)"), one("input", "b", "b", "c", "c", "e"))
	}
	from := "input t0"
	for i := range 1 + r.IntN(2) {
		alias, join := fmt.Sprint("t", i+1), one("", "", "LEFT", "RIGHT", "FULL", "SEMI", "ANTI")
		if from += fmt.Sprintf(" %s JOIN %s %s ON %s", join, table(), alias, on(alias)); join != "SEMI" && join != "ANTI" {
			aliases = append(aliases, alias)
		}
	}
	from += " WHERE " + one("true", key()+" IS NULL", key()+" = "+key(), one(aliases...)+".id % 2 = 1",
		key()+one(" IN", " NOT IN")+" (SELECT k FROM "+table()+" s)",
		one("", "NOT ")+"EXISTS (FROM "+table()+" s WHERE "+on("s")+")",
		"t0.id % 4 > (SELECT "+one("count(*)", "min(s.g)")+" FROM "+table()+" s WHERE "+on("s")+")")
	group := key()
	return fmt.Sprintf(one("SELECT %s, t0.id FROM %s", "SELECT %s, count(*) FROM %s GROUP BY 1", "SELECT %s, median(t0.id) FROM %s GROUP BY 1",
		"SELECT DISTINCT %s FROM %s ORDER BY 1", "SELECT count(*) OVER (PARTITION BY %s), t0.id FROM %s"), group, from)
}

// During a rolling upgrade, workers of two versions write to the same exchange, so they must compute the same
// keys. If a new DuckDB changes these values, protocol.PlanVersion must change.
func TestExchange_KeyValuesAreStableAcrossVersions(t *testing.T) {
	const key = "hash(hash(1::BIGINT, 'a', 1.5::DOUBLE, DATE '2026-01-01', NULL::INTEGER))"
	rows, err := openTestDB(t).db.Rows(t.Context(), "SELECT concat("+key+", ' ', hex("+SortKeyExpr("1", "'DESC NULLS LAST'")+"))")
	if want := "10384953747984904712 017FFFFFFE0100"; err != nil || rows[0][0] != want {
		t.Errorf("got %v (%v), want %s", rows, err, want)
	}
}

func TestMaterializedQuery(t *testing.T) {
	f := openFakeCluster(t)
	f.useTables(map[string]int64{"input": 2e9}, "input")
	for query, stored := range map[string]bool{
		"SELECT k, s AS k, sum(v), NULL FROM input GROUP BY ALL": true, "SELECT DISTINCT g FROM input": true,
		"select k, sum(v) from input group by k order by k": false, "SELECT sum(v) FROM input": false,
		"SELECT k, 'ORDER BY' AS \"ORDER BY\" FROM input GROUP BY k": true, "FROM (SELECT k FROM input GROUP BY k order /**/ by k)": false,
	} {
		d := f.split(query)
		got, err := f.runQuery(t.Context(), "WITH batch AS (FROM input) FROM ("+d.MaterializedQuery()+")")
		want, failed := f.runQuery(t.Context(), "FROM ("+query+")")
		if err != nil || failed != nil || stored != (d.MaterializedQuery() != d.WholeQuery) {
			t.Fatalf("%s became %s: %v, %v", query, d.MaterializedQuery(), err, failed)
		}
		if diff := diffResults(want, got, false); diff != "" {
			t.Errorf("%s: %s", query, diff)
		}
	}
}
