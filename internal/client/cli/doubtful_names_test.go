package cli

import "testing"

// These tests check that a doubt follows its text into columns that have no alias, or whose names come from the data.

// runOverVersions runs a chain of queries over a file whose column v may hold versions.
func runOverVersions(t *testing.T) (*workspace, func(queries ...string) commandResult) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"a.csv": "k,v,n\nx,3.10,1\nx,3.9,2\ny,10.5,3\ny,2,4\n"})
	return w, func(queries ...string) commandResult {
		arguments := []string{"run", "a.csv"}
		for _, query := range queries {
			arguments = append(arguments, "--sql", query)
		}
		return w.run("", arguments...)
	}
}

func TestDoubtfulColumns_FollowColumnsWithoutAlias(t *testing.T) {
	w, run := runOverVersions(t)
	for _, query := range []string{
		"SELECT CASE WHEN sum(v) > 0 THEN v END FROM input GROUP BY v",
		"SELECT (SELECT first(v) FROM input i WHERE i.n = o.n) FROM input o",
		"FROM (SELECT (SELECT v FROM input WHERE n = o.n) FROM input o)",
	} {
		w.wantDoubtError(run(query, "SELECT max(#1) FROM input"), "v")
	}
	w.want(run(`SELECT "sum(v)" AS s FROM (SELECT sum(v) FROM input WHERE k = 'y')`), 0, "s\n12.5\n")
}

func TestDoubtfulColumns_FollowNestedValues(t *testing.T) {
	w, run := runOverVersions(t)
	const structs = "SELECT {'a': v, 'b': n} AS s FROM input"
	w.wantDoubtError(run(structs, "SELECT max(s.a) FROM input"), "v")
	w.wantDoubtError(run(structs, "FROM input", "SELECT unnest(s) FROM input", "FROM input ORDER BY a"), "v")
	w.wantDoubtError(run(structs, "SELECT max(s) FROM input"), "v")
	w.wantDoubtError(run("SELECT [{'a': v}] AS l FROM input", "SELECT max(l[1].a) FROM input"), "v")
	w.wantDoubtError(run("SELECT {'in': {'a': v}} AS s FROM input", "SELECT max(s['in'].a) FROM input"), "v")
	w.wantDoubtError(run("SELECT map([k], [v]) AS m FROM input", "SELECT max(m['y']) FROM input"), "v")
	w.want(run(structs, "SELECT max(s.b) AS most FROM input WHERE s.b > 0"), 0, "most\n4\n")
}

// A sum that read these values as numbers would round the ID.
func TestDoubtfulColumns_SumDoesNotCastOtherTextInNestedValue(t *testing.T) {
	w, run := runOverVersions(t)
	for _, c := range [][2]string{
		{"{'a': v, 'id': id}", "sum(c.id) FROM input"},
		{"map(['a', 'id'], [v, id])", "sum(c['id']) FROM input"},
		{"[v, id]", "sum(list_last(c)) FROM input"},
		{"[v, id]", "sum(u) FROM input, unnest(c) t(u)"},
		{"[[v], [id]]", "avg(list_last(flatten(c))) FROM input"},
		{"array_value(v, id)", "sum(list_last(c)) FROM input"},
	} {
		w.wantDoubtError(run("SELECT "+c[0]+" AS c FROM input, (SELECT '9007199254740993' AS id)", "SELECT "+c[1]), "v")
	}
}

func TestDoubtfulColumns_FollowDynamicPivot(t *testing.T) {
	w, run := runOverVersions(t)
	const spread, totals = "PIVOT input ON k USING first(v) GROUP BY n", "PIVOT input ON k USING sum(n)"
	const counts = "PIVOT (SELECT n, v, k FROM input) ON k"
	for _, queries := range [][]string{
		{spread, "SELECT max(y) FROM input"},
		{spread, "FROM input", "FROM input ORDER BY y"},
		{"PIVOT input ON k USING first(v) AS f, count(*) AS c GROUP BY n", "SELECT max(y_f) FROM input"},
		{"SELECT max(COLUMNS('n|y')) FROM (" + spread + ")"},
		{"WITH p AS (" + spread + ") SELECT max(#3) FROM p, range(1)"},
		{"FROM (" + spread + ") p(n, first)", "SELECT max(y) FROM input"},
		{spread + " ORDER BY COLUMNS('n|y')"},
		{totals, "SELECT max(v) FROM input"},
		{totals, "SELECT max(t) FROM input t"},
		{totals, "SELECT x FROM input NATURAL JOIN (SELECT 3.1::DOUBLE, #1 FROM input LIMIT 1) t(v, other)"},
		{counts, "SELECT max(#2) FROM input"},
		{counts, "SELECT max(b) FROM input t(a, b)"},
		{counts, "FROM input ORDER BY 2"},
		{counts, "FROM input UNION ALL BY NAME SELECT 1 AS x ORDER BY 2"},
		{counts, "SELECT max(b) FROM (SELECT unnest(t) FROM input t) u(a, b)"},
		{"FROM (" + totals + ") ORDER BY 1, x"},
		{"SELECT max(a), max(y) FROM (" + totals + ") p(a)"},
		{"SELECT max(a) FROM (SELECT '0' AS a, 0, 0 UNION ALL FROM (" + totals + ") WHERE y > 0)"},
	} {
		w.wantDoubtError(run(queries...), "v")
	}

	w.want(run(spread+" ORDER BY n"), 0, "n,x,y\n1,3.10,\n2,3.9,\n3,,10.5\n4,,2\n")
	w.want(run("PIVOT input ON k USING first(v::DOUBLE) GROUP BY n", "SELECT max(y) AS m FROM input"), 0, "m\n10.5\n")
	w.want(run(totals, "WITH t(s) AS (SELECT sum(v) FROM input WHERE y > 0) FROM t"), 0, "s\n12.5\n")
	w.want(run(totals, "FROM input WHERE x = 1 UNION ALL BY NAME SELECT 1 AS x WHERE false"), 0, "v,x,y\n3.10,1,\n")
	w.want(run(totals, "SELECT v, x FROM input WHERE x = 1"), 0, "v,x\n3.10,1\n")
	w.want(run("SELECT y FROM ("+totals+") WHERE y > 3 ORDER BY 1"), 0, "y\n4\n")
}

func TestDoubtfulColumns_UnusedColumnDoesNotStopDynamicPivot(t *testing.T) {
	w, run := runOverVersions(t)
	const counts = "PIVOT input ON k USING count(*) GROUP BY n"
	for _, query := range []string{
		counts + " ORDER BY 3, 1 LIMIT 1",
		"PIVOT (SELECT n, k FROM input) ON k ORDER BY 3, 1 LIMIT 1",
		"FROM (" + counts + ") WHERE x > 0 ORDER BY 1 LIMIT 1",
		"WITH t(n, key) AS (SELECT n, k FROM input) PIVOT t ON key ORDER BY y, n LIMIT 1",
		"WITH p AS (" + counts + ") FROM p WHERE n = 1 UNION ALL SELECT 0, x, y FROM p WHERE false",
	} {
		w.want(run(query), 0, "n,x,y\n1,1,0\n")
	}
}

func TestDoubtfulColumns_LoopDoesNotMoveTextUnnoticed(t *testing.T) {
	w, _ := runOverVersions(t)
	w.writeFile("job.yaml", `{source: {files: [a.csv]}, stages: [{sql: "SELECT v, '' AS w, '' AS most FROM input"},
  {name: state, repeat: {max_rounds: 2, stages: [{sql: "SELECT v, v AS w, max(w) OVER () AS most FROM state"}]}}]}`)
	w.wantDoubtError(w.run("", "run", "job.yaml"), "v")
}

func TestDoubtfulColumns_DynamicPivotAppendsOnlyToText(t *testing.T) {
	w, _ := runOverVersions(t)
	write := func(query, folder string) commandResult {
		return w.run("", "run", query, "a.csv", "--append", "--output-format", "parquet", "-o", folder)
	}
	const spread = "PIVOT input ON k USING first(v) GROUP BY n"
	w.want(write("SELECT n, 1::DOUBLE AS x, 1::DOUBLE AS y FROM input", "numbers/"), 0, "")
	w.wantDoubtError(write(spread, "numbers/"), "v")
	w.want(write("SELECT n, 'a' AS x, 'b' AS y FROM input", "texts/"), 0, "")
	w.want(write(spread, "texts/"), 0, "")
}
