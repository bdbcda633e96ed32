package cli

import "testing"

func TestParams_RefuseToOrderNumbersAsText(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"a.csv": "n,s\n9,x\n10,y\n"})
	run := func(query string) []string { return []string{"run", "--param", "a=10", "--param", "b=9", query} }
	for _, query := range []string{
		"SELECT $a < $b",
		"SELECT greatest($a, $b)",
		"SELECT $a BETWEEN $b AND $b",
		"SELECT n FROM 'a.csv' WHERE n > 0 AND $a >= $b",
		"SELECT [$a] < [$b]",
		"SELECT list_sort([$a, $b])",
		"SELECT list_max([$a, $b])",
		"SELECT max(v) FROM (VALUES ($a), ($b)) t(v)",
		"SELECT arg_min(k, v) FROM (VALUES (1, $a), (2, $b)) t(k, v)",
		"SELECT rank() OVER (ORDER BY v) FROM (SELECT unnest([$a, $b]) v)",
		"SELECT $a v UNION ALL SELECT $b ORDER BY v",
		"SELECT s FROM 'a.csv' ORDER BY CASE WHEN n = 9 THEN $a ELSE $b END",
		"WITH x AS (SELECT $a v), y AS (SELECT $b w) FROM x JOIN y ON v < w",
		"SELECT $a < $a, (SELECT $a) < $b",
		"SELECT max(v) < $b FROM (SELECT $a v)",
		"SELECT list_transform([1], x -> x > 0 AND $a < $b)",
		"SELECT list_filter([$a], x -> x > $b)",
		"SELECT list_transform([1], x -> $a)[1] > $b",
		"CREATE MACRO smaller(x, y) AS least(x, y); SELECT smaller($a, $b)",
	} {
		w.want(w.run("", run(query)...), 1, "", "$a and $b look like numbers", "$a::DOUBLE")
	}

	for query, want := range map[string]string{
		"SELECT $a::INT < $b v":                                          "false",
		"SELECT greatest($a::INT, $b) v":                                 "10",
		"SELECT $a::VARCHAR < $b v":                                      "true",
		"SELECT $a = $b v":                                               "false",
		"SELECT max($a || $b) v":                                         "109",
		"SELECT count(*) v FROM 'a.csv' WHERE n BETWEEN $b AND $a":       "2",
		"SELECT count(*) v FROM 'a.csv' WHERE s > $a AND s > $b":         "2",
		"SELECT max(greatest(n, $a, $b)) v FROM 'a.csv'":                 "10",
		"SELECT max(x::INT) v FROM (VALUES ($a), ($b)) t(x)":             "10",
		"SELECT x v FROM (VALUES (1, $a), (2, $b)) t(k, x) WHERE k >= 2": "9",
	} {
		w.want(w.run("", run(query)...), 0, "v\n"+want+"\n")
	}
	w.want(w.run("", "run", "--param", "a=3.10", "--param", "b=3.9", "SELECT $a < $b"), 1, "", "look like numbers")
	w.want(w.run("", "run", "--param", "a=2026-01-31", "--param", "b=2026-02-01", "SELECT $a < $b v"), 0, "v\ntrue\n")
}

func TestMacros_RefuseArgumentThatWouldBeRounded(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"a.csv": "n,price\n2,1.5\n"})
	const macros = "CREATE MACRO twice(n INTEGER) AS 2 * n; CREATE MACRO first_of(l INT[]) AS l[1]; CREATE MACRO same_day(d DATE) AS d; " +
		"CREATE MACRO cents(x DECIMAL(9,2)) AS x; CREATE MACRO outer_twice(x) AS twice(x); CREATE MACRO upto(n INT) AS TABLE FROM range(n); "
	for _, query := range []string{
		"SELECT twice(1.5)", "SELECT twice(n := -1.5)", "SELECT twice(3 / 2)", "SELECT twice('1.5')", "FROM upto(1.5)",
		"SELECT first_of([1.5])", "SELECT same_day(TIMESTAMP '2026-01-01 10:00:00')", "SELECT cents(price) FROM 'a.csv'",
		"SELECT sum(outer_twice(price)) FROM 'a.csv'", "SELECT twice(price::DOUBLE) FROM 'a.csv'",
		"CREATE MACRO typed(n INT) AS twice(n); SELECT typed(price) FROM 'a.csv'",
	} {
		w.want(w.run("", "run", macros+query), 1, "", "macro's parameter", "cast the argument explicitly")
	}

	for query, want := range map[string]string{
		"SELECT twice(2) v":                       "4",
		"SELECT twice('2') v":                     "4",
		"SELECT twice(NULL) IS NULL v":            "true",
		"SELECT twice(CAST(1.5 AS INTEGER)) v":    "4",
		"SELECT twice(n) v FROM 'a.csv'":          "4",
		"SELECT twice(price::INT) v FROM 'a.csv'": "4",
		"SELECT cents(1.5) v":                     "1.50",
		"SELECT same_day('2026-01-01') v":         "2026-01-01",
		"SELECT count(*) v FROM upto(3)":          "3",
	} {
		w.want(w.run("", "run", macros+query), 0, "v\n"+want+"\n")
	}
}
