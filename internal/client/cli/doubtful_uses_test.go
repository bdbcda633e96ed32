package cli

import (
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// doubtfulFiles has a file for each kind of doubt, and one whose dates have a single reading.
var doubtfulFiles = map[string]string{
	"us.csv":       "month,sales\n01/01/2026,10\n02/01/2026,20\n03/01/2026,30\n",
	"iso.csv":      "month,sales\n2026-02-01,5\n",
	"prices.csv":   "item,price\na,9.5\nb,10.25\nc,N/A\n",
	"prices.jsonl": `{"price": 9.5}` + "\n" + `{"price": 10.25}` + "\n" + `{"price": "N/A"}` + "\n",
	"hosts.csv":    "host,python\na,3.9\nb,3.10\nc,3.1\nd,3.10\n",
}

// wantDoubtError checks that a job has stopped because it computes with the named column.
func (w *workspace) wantDoubtError(got commandResult, column string) {
	w.Helper()
	w.want(got, 1, "", "computes with the column "+column)
}

func TestDoubtfulColumns_Queries(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, doubtfulFiles)
	for query, column := range map[string]string{
		"SELECT month(month) AS m, sum(sales) FROM 'us.csv' GROUP BY ALL":                  "month",
		"SELECT item FROM 'prices.csv' ORDER BY price LIMIT 1":                             "price",
		"SELECT sum(price) FROM 'prices.jsonl'":                                            "price",
		"FROM 'prices.jsonl' WHERE price > 10":                                             "price",
		"FROM 'us.csv' JOIN 'iso.csv' USING (month)":                                       "month",
		"SELECT max(python) FROM 'us.csv', 'hosts.csv'":                                    "python",
		"CREATE MACRO quarter_of(d) AS quarter(d); SELECT quarter_of(month) FROM 'us.csv'": "month",
		"CREATE VIEW v AS SELECT price AS p FROM 'prices.csv'; SELECT max(p) FROM v":       "price",
	} {
		w.wantDoubtError(w.run("", "run", query), column)
	}
	w.wantDoubtError(w.run("", "run", "--param", "day=2026-02-01", "FROM input WHERE month = $day", "us.csv"), "month")
	w.wantDoubtError(w.run("", "run", "--table", "p=prices.csv", "SELECT max(price) FROM input, p", "us.csv"), "price")
	w.want(w.run("", "run", "SELECT month, sale FROM input", "us.csv"), 1, "", `"sale" not found`)

	for query, want := range map[string]string{
		"SELECT month FROM 'us.csv' ORDER BY sales DESC LIMIT 1":                                  "month\n03/01/2026\n",
		"SELECT max(month(strptime(month, '%m/%d/%Y'))) AS m FROM 'us.csv'":                       "m\n3\n",
		"SELECT max(price::DOUBLE) AS most FROM 'prices.csv' WHERE price <> 'N/A'":                "most\n10.25\n",
		"SELECT host FROM 'hosts.csv' WHERE python = '3.10'":                                      "host\nb\nd\n",
		"SELECT python, count(*) AS n, sum(python) FROM 'hosts.csv' GROUP BY python HAVING n > 1": "python,n,sum(python)\n3.10,2,6.2\n",
		"PIVOT (FROM 'hosts.csv' WHERE host = 'b') ON python USING count(*)":                      "host,3.10\nb,1\n",
	} {
		w.want(w.run("", "run", query), 0, want)
	}
}

func TestDoubtfulColumns_LaterStages(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, doubtfulFiles)
	run := func(stages string) commandResult {
		w.writeFile("job.yaml", "{source: {files: [prices.csv]}, stages: "+stages+"}")
		return w.run("", "run", "job.yaml")
	}
	const rename = `{name: renamed, sql: "SELECT price AS cost, item AS price FROM input"}, `
	for _, stages := range []string{
		`[` + rename + `{sql: "FROM input LIMIT 5"}, {sql: "SELECT max(cost) FROM input"}]`,
		`[` + rename + `{name: items, reads: input, sql: "SELECT item FROM input"}, {sql: "SELECT max(cost) FROM items, renamed"}]`,
		`[{name: state, repeat: {max_rounds: 2, stages: [{sql: "FROM state ORDER BY price LIMIT 2"}]}}]`,
		`[{name: state, repeat: {max_rounds: 2, stages: [{sql: "FROM state"}]}}, {sql: "SELECT max(price) FROM input"}]`,
	} {
		w.wantDoubtError(run(stages), "price")
	}
	w.wantDoubtError(w.run("", "run", "--sql", "SELECT price AS cost FROM input", "--sql", "SELECT max(cost) FROM input", "prices.jsonl"), "price")
	w.want(run(`[`+rename+`{sql: "FROM input ORDER BY price DESC LIMIT 1"}]`), 0, "cost,price\nN/A,c\n")
}

func TestDoubtfulColumns_StreamsAndIncrementalJobs(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, doubtfulFiles)
	const perDay = "SELECT time_bucket(INTERVAL 1 DAY, month) AS day, sum(sales) FROM input GROUP BY day"
	w.wantDoubtError(w.run(doubtfulFiles["us.csv"], "run", "--follow", perDay, "-"), "month")
	w.want(w.run(doubtfulFiles["us.csv"], "run", "--follow", "SELECT month FROM input WHERE sales = 20", "-"), 0, "month\n02/01/2026\n")

	w.wantDoubtError(w.run("", "run", "--incremental", "SELECT max(price) FROM input", "prices.csv", "-o", "most/"), "price")
	w.want(w.run("", "run", "--incremental", "SELECT python, sum(python) AS s FROM input GROUP BY ALL", "hosts.csv", "-o", "sums/"), 0, "")
	w.want(w.run("", "run", "SELECT count(*) AS n, max(s) AS s FROM input", "sums"), 0, "n,s\n3,6.2\n")
}

// These jobs are planned again with columns that come from an earlier plan, and not from a sample.
func TestDoubtfulColumns_SumContinuesWithInheritedColumns(t *testing.T) {
	skipWithoutSQL(t)
	const first, query = "k,v,n\nx,3.10,1\nx,3.9,1\n", "SELECT k, sum(v) AS s, sum(n) AS n FROM input GROUP BY k"

	t.Run("resumed stream", func(t *testing.T) {
		w := newWorkspace(t, map[string]string{"in/a.csv": first})
		arguments := []string{"run", "-q", "--follow", "--key", "sums", "--sql", "FROM input", "--sql", query, "in"}
		w.followUntilOutput("x,7.0,2", arguments...)
		w.writeFile("in/b.csv", "k,v,n\nx,1.5,1\n")
		w.followUntilOutput("x,8.5,3", arguments...)
	})
	t.Run("grown stream", func(t *testing.T) {
		w := newWorkspace(t, nil)
		p := w.followPipe(t, query, "--format", "csv").exchange(first, "k,s,n\nx,7.0,2\n")
		w.want(p.finish("x,1.5,0.5\n"), 0, "x,8.5,2.5\n")
	})
	t.Run("incremental run without the column", func(t *testing.T) {
		w := newInProcessWorkspace(t, nil)
		for _, file := range [][2]string{{"in/a.csv", first}, {"in/b.csv", "k,n\nx,1\nx,2\n"}} {
			w.writeFile(file[0], file[1])
			w.want(w.run("", "run", "--incremental", "--union-by-name", query, "in", "-o", "out.csv"), 0, "")
		}
		w.want(w.run("", "run", "FROM input", "out.csv"), 0, "k,s,n\nx,7.0,5\n")
	})
}

// The first run only copies the column. The second file hides a value with two readings behind a sample without any.
func TestDoubtfulColumns_ChangedQueryDoesNotComputeWithInheritedColumn(t *testing.T) {
	skipWithoutSQL(t)
	const sums, largest = "SELECT k, v, sum(v) AS s FROM batch GROUP BY k, v", "SELECT k, max(v) AS v, 0::DOUBLE AS s FROM batch GROUP BY k"
	const firstJSON, firstCSV = `{"k":"x","v":"1,500"}` + "\n" + `{"k":"x","v":"2.250,75"}` + "\n", "k;v\nx;1.500\nx;2.250\n"
	for _, test := range []struct {
		name, query, extension, first, header, sampled, hidden string
		changesWithoutInput                                    bool
	}{
		{"no field", sums, ".jsonl", firstJSON, "", `{"k":"x"}`, `{"k":"x","v":"1.500"}`, false},
		{"no field to order", largest, ".jsonl", firstJSON, "", `{"k":"x"}`, `{"k":"x","v":"9,5"}`, false},
		{"nulls", sums, ".jsonl", firstJSON, "", `{"k":"x","v":null}`, `{"k":"x","v":"1.500"}`, false},
		{"empty fields", sums, ".csv", firstCSV, "k;v\n", "x;", "x;1.500", false},
		{"integers", sums, ".csv", firstCSV, "k;v\n", "x;7", "x;1.500", false},
		{"integers after the change", sums, ".csv", firstCSV, "k;v\n", "x;7", "x;1.500", true},
	} {
		t.Run(test.name, func(t *testing.T) {
			w := newInProcessWorkspace(t, map[string]string{"in/a" + test.extension: test.first})
			w.want(w.run("", "run", "--incremental", "SELECT k, v, 0::DOUBLE AS s FROM input", "in", "-o", "out/"), 0, "")
			changed := []string{"run", "--incremental", "--if-changed", "keep", test.query, "in", "-o", "out/"}
			if test.changesWithoutInput {
				w.want(w.run("", changed...), 0, "")
			}

			padding := strings.Repeat(test.sampled+"\n", 4<<20/len(test.sampled))
			w.writeFile("in/b"+test.extension, test.header+padding+test.hidden+"\n"+padding)
			w.want(w.run("", changed...), 1, "", "the column v, which has kept its text in earlier runs")
		})
	}
}

func TestDoubtfulColumns_ChangedQueryStillSumsVersions(t *testing.T) {
	skipWithoutSQL(t)
	const query = "SELECT k, sum(v) AS s FROM input GROUP BY k"
	for added, want := range map[string]string{"k,v\nx,4\n": "11.0", "k,v\nx,1.25\n": "8.25", "k,n\nx,4\n": "7.0"} {
		w := newInProcessWorkspace(t, map[string]string{"in/a.csv": "k,v\nx,3.10\nx,3.9\n"})
		w.want(w.run("", "run", "--incremental", "--union-by-name", query, "in", "-o", "out.csv"), 0, "")
		w.writeFile("in/b.csv", added)
		w.want(w.run("", "run", "--incremental", "--union-by-name", "--if-changed", "keep", query+" ORDER BY k", "in", "-o", "out.csv"), 0, "")
		w.want(w.run("", "run", "FROM input", "out.csv"), 0, "k,s\nx,"+want+"\n")
	}
}

func TestDoubtfulColumns_PythonFunctions(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, doubtfulFiles)
	w.writeFile("f.py", "def same(r):\n    return r\n\ndef yes(r):\n    return True\n")
	w.wantDoubtError(w.run("", "run", "--python", "f.py:same", "us.csv"), "month")
	w.writeFile("points.csv", "item;qty\na;1.500\nb;2.250\n")
	w.wantDoubtError(w.run("", "run", "--python", "f.py:same", "points.csv"), "qty")
	w.want(w.run("", "run", "--python", "f.py:same", "--output-format", "csv", "hosts.csv"), 0, doubtfulFiles["hosts.csv"])

	run := func(query string) commandResult {
		w.writeFile("job.yaml", `{source: {files: [us.csv]}, stages: [
  {python: "f.py:yes", python_options: {filter: true, inputs: [sales]}}, {sql: "`+query+`"}]}`)
		return w.run("", "run", "job.yaml")
	}
	w.wantDoubtError(run("SELECT max(month) FROM input"), "month")
	w.want(run("SELECT month FROM input WHERE sales = 20"), 0, "month\n02/01/2026\n")
}

func TestDoubtfulColumns_ExistingOutputs(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, doubtfulFiles)
	for _, format := range []string{"parquet", "delta"} {
		write := func(query, folder string) commandResult {
			return w.run("", "run", query, "--append", "--output-format", format, "-o", folder+"-"+format+"/")
		}
		w.want(write("FROM 'iso.csv'", "dates"), 0, "")
		w.wantDoubtError(write("FROM 'us.csv'", "dates"), "month")

		w.want(write("SELECT 'x' AS month, 1::BIGINT AS sales", "texts"), 0, "")
		w.want(write("FROM 'us.csv'", "texts"), 0, "")

		w.want(write("SELECT 1::DOUBLE AS price", "numbers"), 0, "")
		w.want(write("SELECT python AS price FROM 'hosts.csv'", "numbers"), 0, "")
		w.want(w.run("", "run", "SELECT round(sum(price), 1) AS s FROM input", "numbers-"+format), 0, "s\n14.2\n")
	}
}

func TestDoubtfulColumns_ExistingPostgresTable(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, doubtfulFiles)
	startPostgres(w)
	url := strings.TrimPrefix(w.extraEnv[len(w.extraEnv)-1], "DATABASE=")
	conn, err := pgconn.Connect(t.Context(), url)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(t.Context())
	if _, err := conn.Exec(t.Context(), "CREATE TABLE dates (month date, sales int); CREATE TABLE texts (month text, sales int)").ReadAll(); err != nil {
		t.Fatal(err)
	}

	w.wantDoubtError(w.run("", "run", "FROM input", "us.csv", "-o", url+"?table=dates"), "month")
	w.wantDoubtError(w.run(doubtfulFiles["us.csv"], "run", "--follow", "FROM input", "-", "-o", url+"?table=dates"), "month")
	w.want(w.run("", "run", "FROM input", "us.csv", "-o", url+"?table=texts"), 0, "")
	w.want(w.run("", "run", "SELECT month FROM input WHERE sales = 20", url+"?table=texts"), 0, "month\n02/01/2026\n")
}

func TestDoubtfulColumns_SumsMatchThoseOfNumbers(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"a.csv": "k,v,n\nx,3.10,1\nx,3.1,1\ny,2,3\ny,,3\n"})
	w.wantDoubtError(w.run("", "run", "SELECT sum(COLUMNS('v|n')) FROM input", "a.csv"), "v") // a cast would round n
	for _, query := range []string{
		"PIVOT input ON k USING sum(CASE WHEN n < 3 THEN v END), avg(v) GROUP BY n ORDER BY n",
		"PIVOT input ON k USING sum(v), avg(v) GROUP BY n ORDER BY n",
		"PIVOT input ON k USING sum(v) GROUP BY n ORDER BY n",
	} {
		w.want(w.run("", "run", query, "a.csv"), 0, w.run("", "run", query, "a.csv", "--types", "v DOUBLE").stdout)
	}
}

func TestDoubtfulColumns_SumRefusesToRoundLargeNumber(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{
		"late.csv": "k,v\nx,3.10\nx,3.1\n" + strings.Repeat("x,1\n", 600_000) +
			"id,9007199254740993\ncents,-90071992547409.93\nround,1e20\nshort,1234567890123.4500\nsmall,0.30000000000000004\n" +
			"grouped,9_007_199_254_740_993\n",
		"mixed.csv": "v,id\n3.10,9007199254740993\n3.9,abc\n",
	})
	sumOf := func(key string) commandResult {
		return w.run("", "run", "SELECT sum(v) AS s FROM input WHERE k = '"+key+"'", "late.csv")
	}
	w.want(sumOf("id"), 1, "", "9007199254740993 is too large for a DOUBLE")
	w.want(sumOf("cents"), 1, "", "-90071992547409.93 is too large for a DOUBLE")
	w.want(sumOf("grouped"), 1, "", "9_007_199_254_740_993 is not a number")
	w.want(sumOf("round"), 0, "s\n1e+20\n")
	w.want(sumOf("short"), 0, "s\n1234567890123.45\n")
	w.want(sumOf("small"), 0, "s\n0.30000000000000004\n")

	// This puts an ID in the same column as the versions.
	const mix = "UNPIVOT (FROM input WHERE id <> 'abc') ON v, id"
	w.want(w.run("", "run", "mixed.csv", "--sql", mix, "--sql", "SELECT sum(value) FROM input"), 1, "", "9007199254740993 is too large")
}

func TestDoubtfulColumns_SumRefusesOverflowAfterSample(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	versions := "k,v\nx,3.10\nx,3.1\n" + strings.Repeat("x,1\n", 600_000)
	w := newInProcessWorkspace(t, map[string]string{
		"large.csv": versions + "y,1e400\n", "negative.csv": versions + "y,-1E+999\n", "infinite.csv": versions + "y,inf\n",
	})
	w.want(w.run("", "run", "SELECT sum(v) FROM input", "large.csv"), 1, "", "1e400 is too large for a DOUBLE", "filter it out")
	w.want(w.run("", "run", "SELECT round(sum(v), 1) AS s FROM input WHERE v <> '1e400'", "large.csv"), 0, "s\n600006.2\n")
	w.want(w.run("", "run", "SELECT sum(CASE WHEN k = 'y' THEN v END) FROM input", "large.csv"), 1, "", "1e400 is too large")
	w.want(w.run("", "run", "SELECT DISTINCT avg(v) OVER (PARTITION BY k) FROM input", "negative.csv"), 1, "", "-1E+999 is too large")
	w.want(w.run("", "run", "SELECT round(sum(v) FILTER (k = 'x'), 1) AS s FROM input", "infinite.csv"), 0, "s\n600006.2\n")
	w.want(w.run("", "run", "SELECT sum(v) FROM input", "infinite.csv"), 0, "sum(v)\ninf\n")
}

func TestDoubtfulColumns_SumDoesNotHideOtherUsesOfProgramOutput(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "price,v\n9.5,3.9\n10.25,3.10\nN/A,3.1\n"})
	run := func(query string) commandResult { return w.run("", "run", "--command", "cat", "--sql", query, "a.csv") }
	w.wantDoubtError(run("SELECT max(price), sum(v) FROM input"), "price")
	w.want(run("SELECT count(price) AS n, round(sum(v), 1) AS s FROM input"), 0, "n,s\n3,10.1\n")
}

func TestDoubtfulColumns_SumDoesNotMergeVersionsOfProgramOutput(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, doubtfulFiles)
	run := func(queries ...string) commandResult {
		args := []string{"run", "--command", "cat", "hosts.csv"}
		for _, query := range queries {
			args = append(args, "--sql", query)
		}
		return w.run("", args...)
	}
	w.wantDoubtError(run("SELECT sum(python) FROM input GROUP BY python"), "python")
	w.wantDoubtError(run("FROM input WHERE python = '3.10'", "SELECT sum(python) FROM input"), "python")

	const totals = "SELECT count(python) AS n, round(sum(python), 1) AS s FROM input"
	w.want(run("FROM input WHERE python IS NOT NULL", totals), 0, "n,s\n4,13.2\n")
	w.want(run("SELECT count(DISTINCT python) AS n, round(sum(CAST(python AS DOUBLE)), 1) AS s FROM input"), 0, "n,s\n3,13.2\n")
}
