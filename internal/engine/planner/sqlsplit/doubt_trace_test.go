//go:build cgo

package sqlsplit

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// traceTestDoubts traces a query over an input with the doubtful date d, number p and version v, and a table t with the
// doubtful date e. It returns the trace, and a function that turns its indexes into names.
func traceTestDoubts(t *testing.T, w *testDB, query string, knowsColumns bool) (*DoubtTrace, func([]int) string) {
	t.Helper()
	other := []*workpb.Column{{Name: "id", Type: "BIGINT"}, {Name: "e", Type: "VARCHAR"}, {Name: "day", Type: "DATE"}, {Name: "label", Type: "VARCHAR"}}
	w.exec("CREATE OR REPLACE TABLE t (id BIGINT, e VARCHAR, day DATE, label VARCHAR)")
	in := Input{OtherTables: []string{"t"}, VirtualColumns: []*workpb.Column{{Name: "filename", Type: "VARCHAR"}}}
	if knowsColumns {
		in.Columns = []*workpb.Column{
			{Name: "id", Type: "BIGINT"}, {Name: "s", Type: "VARCHAR"}, {Name: "d", Type: "VARCHAR"}, {Name: "p", Type: "VARCHAR"}, {Name: "v", Type: "VARCHAR"},
		}
	}
	doubtful := []DoubtfulColumn{
		{Name: "d", Doubt: DoubtfulDate}, {Name: "p", Doubt: DoubtfulNumber}, {Name: "v", Doubt: DoubtfulVersion}, {Table: "t", Name: "e", Doubt: DoubtfulDate},
	}
	trace, err := TraceDoubts(t.Context(), w.db, query, in, map[string][]*workpb.Column{"t": other}, doubtful)
	if err != nil {
		t.Fatal(err)
	}
	return trace, func(indexes []int) (names string) {
		for _, i := range indexes {
			names += doubtful[i].Name
		}
		return names
	}
}

func TestTraceDoubts_FindsComputedColumns(t *testing.T) {
	w := openTestDB(t)
	for want, queries := range map[string]string{
		"": `FROM input
			SELECT *, filename FROM input ORDER BY id, s, filename LIMIT 3
			WITH a AS (SELECT d AS x, * FROM input) SELECT x FROM a UNION SELECT e FROM t
			SELECT d FROM input UNION ALL SELECT day FROM t
			SELECT d, p, v, count(*), count(DISTINCT d), max(id) FROM input GROUP BY ALL ORDER BY 4
			SELECT DISTINCT d, p FROM input WHERE d IS NULL OR p IS NOT NULL
			SELECT DISTINCT ON (d) * FROM input ORDER BY id
			FROM input WHERE d LIKE '2026-%' OR p ILIKE 'n%' OR regexp_matches(v, '3') OR contains(p, '9')
			SELECT max(length(d)), min(upper(p)), max(d || 'x'), string_agg(d, ',' ORDER BY id) FROM input
			FROM input ORDER BY split_part(d, '/', 3), d[1:2], string_split(v, '.')::INT[]
			FROM input ORDER BY d::VARCHAR, TRY_CAST(p AS DOUBLE), v::VARCHAR, CAST(p AS TEXT)
			SELECT month(strptime(d, '%m/%d/%Y')), sum(replace(p, ',', '.')::DOUBLE) FROM input GROUP BY 1 ORDER BY 1
			SELECT max(nullif(p, 'N/A')::DOUBLE) FROM input WHERE p <> 'N/A' AND p NOT IN ('', '#DIV/0!', 'NaN')
			FROM input WHERE d = '01/02/2026' OR v = '3.10' OR v IN ('3.9', '3.1') OR d = s OR s = '2026-03-04'
			FROM input JOIN t ON d = e AND p = label AND input.id < t.id
			FROM input JOIN t ON d = strftime(day, '%d/%m/%Y')
			FROM input WHERE EXISTS (FROM t WHERE e = d AND t.id > input.id) AND d IN (SELECT e FROM t)
			SELECT d FROM input EXCEPT SELECT e FROM t
			SELECT arg_max(d, id), first(p ORDER BY id), mode(v), list(d) FROM input
			SELECT lag(d) OVER (PARTITION BY p ORDER BY id), count(*) OVER (PARTITION BY v) FROM input
			FROM input ORDER BY CASE WHEN p = 'N/A' THEN s ELSE 'x' END
			SELECT id FROM (SELECT id, max(d) AS unused FROM input GROUP BY id)
			SELECT s AS d FROM input ORDER BY d
			SELECT r FROM (SELECT {'s': s, 'd': d} AS r FROM input) ORDER BY r.s
			FROM (SELECT unnest(arg_max(input, id)) FROM input) ORDER BY s
			SELECT to_json(input), md5(d), hash(p), typeof(v) FROM input
			WITH t AS (SELECT s AS e FROM input) SELECT max(e) FROM t
			FROM input PIVOT (sum(id) FOR d IN (__values()))
			FROM input, unnest(string_split(d, '/')) u(part), range(id) ORDER BY part
			WITH RECURSIVE r(n, x) AS (SELECT id, d FROM input UNION ALL SELECT n + 1, x FROM r WHERE n < 3) FROM r ORDER BY n
			SELECT v, count(*), sum(v), round(avg(v), 2), sum(id) FROM input GROUP BY v HAVING sum(v) > 1 ORDER BY avg(v)
			SELECT list_filter([d, p], lambda x: x LIKE '0%' AND x <> s), list_transform([v], lambda x: x::DOUBLE + id) FROM input
			SELECT list_filter([d], lambda x, i: i > id), max(list_transform([1], lambda x: upper(p))) FROM input GROUP BY 1
			SELECT list_filter(list(input), lambda r: r.s > 'a' AND r.id > 1 AND r.d LIKE '0%') FROM input
			SELECT list_filter(list(input), lambda r: r.id > 1)[1].s FROM input ORDER BY 1
			SELECT list_filter([s], lambda x: x > 'a' AND strptime(d, '%d/%m/%Y') > DATE '2026-01-15') FROM input
			SELECT list_reduce([s], lambda a, b, i: if(b > 'a' AND i > 1, d, p), s) FROM input
			SELECT list_filter(list(input), lambda r: r['s'] > 'x') FROM input
			SELECT max(m['x'].s), max(map_values(m)[1].s) FROM (SELECT map([s], [input]) AS m FROM input)
			SELECT max(struct_insert({'a': s}, b := d).a) FROM input
			SELECT max(list_transform([d], lambda x: upper(x))) FROM input
			SELECT list_transform([d], lambda x: list_filter([s], lambda y: y > 'a' AND x = p)) FROM input
			WITH RECURSIVE r(n, x) AS (SELECT id, s FROM input UNION ALL SELECT n + 1, list_transform([{'a': s}], lambda e: if(e.a = x, e.a, x))[1] FROM r, input WHERE n < 3) FROM r ORDER BY x
			WITH RECURSIVE r(n, x) AS (SELECT id, s FROM input UNION ALL SELECT n + 1, map_entries(map([x], [x]))[1].key FROM r WHERE n < 3) FROM r ORDER BY x
			SELECT list_filter(string_split(d, '/'), lambda x: x > '01') FROM input
			SELECT *, sum(v) OVER (ORDER BY id) FROM input`,
		"d": `FROM input ORDER BY d
			FROM input ORDER BY 3 DESC
			SELECT d::DATE FROM input
			FROM input WHERE TRY_CAST(d AS TIMESTAMP) >= '2026-01-01'
			SELECT d, count(*) FROM input GROUP BY ALL ORDER BY ALL
			SELECT month(d) AS m, sum(id) FROM input WHERE p LIKE 'a%' GROUP BY ALL
			SELECT date_trunc('month', d), d LIKE '01%' FROM input
			SELECT strftime(d, '%Y') FROM input
			SELECT d + INTERVAL 1 DAY FROM input
			SELECT time_bucket(INTERVAL 1 DAY, d), count(*) FROM input GROUP BY 1
			FROM input WHERE d > '2026-03-04'
			FROM input WHERE d BETWEEN '01/01/2026' AND '02/01/2026'
			FROM input WHERE d >= DATE '2026-03-04'
			FROM input WHERE d = DATE '2026-03-04'
			FROM input WHERE d = '2026-03-04'
			FROM input WHERE '2026-03-04 10:00:00' <> d
			FROM input WHERE d IN ('x', '2026-03-04')
			FROM input WHERE d IN ['2026-03-04']
			FROM input WHERE d IN (SELECT '2026-03-04')
			FROM input JOIN (VALUES ('2026-03-04')) wanted(d) USING (d)
			SELECT CASE d WHEN '2026-03-04' THEN 1 END FROM input
			SELECT count(*) FILTER (d < '2026') FROM input
			FROM input JOIN t ON d = day
			FROM input WHERE d IN (SELECT day FROM t)
			FROM input WHERE EXISTS (FROM t WHERE label > d)
			SELECT (SELECT greatest(d, label) FROM t) FROM input
			SELECT d FROM input INTERSECT SELECT day FROM t
			SELECT arg_max(p, d) FROM input
			SELECT first(p ORDER BY d) FROM input
			SELECT rank() OVER (PARTITION BY p ORDER BY d) FROM input
			SELECT DISTINCT ON (p) * FROM input ORDER BY d
			WITH a AS (SELECT d AS x FROM input), b AS (FROM a UNION ALL SELECT 'x') SELECT min(x) FROM b
			WITH a AS (FROM input) SELECT max(y.d) FROM a x LEFT JOIN a y USING (id)
			SELECT max(x) FROM (SELECT lag(d) OVER (ORDER BY id) AS x FROM input)
			SELECT list_max(list(d)) FROM input
			SELECT list_sort(list(d))[1] FROM input
			SELECT list_filter(list(d), lambda x: x > '02') FROM input
			SELECT list_filter(list(d), lambda x: x = '2026-03-04') FROM input
			SELECT [x::DATE FOR x IN list(d)] FROM input
			SELECT list_reduce(list(d), lambda a, b: greatest(a, b)) FROM input
			SELECT list_filter([s], lambda x: x < d) FROM input
			SELECT max(list_transform([1], lambda x: d)[1]) FROM input
			SELECT list_transform([[d]], lambda l: list_filter(l, lambda x: x > s)) FROM input
			SELECT list_filter(list(input), lambda r: r.d > '02') FROM input
			SELECT list_filter(list({'a': s, 'b': d}), lambda r: r.a > 'a' AND r.b > '02') FROM input
			SELECT max(list_transform([input], lambda r: {'x': r.d, 'y': r.p})[1].x) FROM input
			SELECT list_filter(['2026-03-04'], lambda x: x = d) FROM input
			SELECT list_filter([p], lambda x, i: x <> v AND s > d AND i > 1) FROM input
			SELECT list_reduce([s], lambda a, b: if(a > 'a', b, s), d) FROM input
			SELECT list_reduce([s], lambda a, b, i: if(d > 'a', b, p), v) FROM input
			SELECT max(list_reduce([d], lambda a, b: s)), max(list_filter([s], lambda x: x = p)) FROM input
			SELECT list_transform([d], lambda x, i: list_transform([p], lambda y: list_filter([v], lambda z: x > s AND y = z))) FROM input
			SELECT list_reduce([s], lambda a, b: if(a > b, d, s)) FROM input
			SELECT max(struct_insert({'a': s}, b := d, c := p).b) FROM input
			SELECT max(struct_update({'a': s}, a := d).a) FROM input
			SELECT max(list_resize([s], 2, d)) FROM input
			SELECT max(union_value(a := d).a) FROM input
			SELECT max(map_entries(map([s], [{'value': s, 'a': d}]))[1].value) FROM input
			FROM input WHERE map_entries(map([s], [{'a': d}]))[1].value.a > '02'
			FROM input ORDER BY (id, d)
			SELECT max(r['inner'].d) FROM (SELECT {'inner': {'d': d}} AS r FROM input)
			FROM input, unnest([d, s]) u(x) ORDER BY x
			WITH RECURSIVE r(n, x) AS (SELECT id, d FROM input UNION ALL SELECT n + 1, x FROM r WHERE x < 'a') SELECT n FROM r`,
		"p": `SELECT s FROM input ORDER BY p LIMIT 1
			SELECT max(p) FROM input
			SELECT median(p) FROM input
			SELECT sum(p) FROM input
			SELECT sum(p), sum(v) FROM input
			SELECT avg(v) FROM input WHERE p > 3
			SELECT p * 2 FROM input
			SELECT max(nullif(p, 'N/A')) FROM input
			SELECT max(trim(coalesce(p, s))) FROM input
			FROM input WHERE p = 9.5
			FROM input WHERE p = '9.5'
			FROM input JOIN t ON p = t.id
			FROM input PIVOT (max(p) FOR s IN (__values()))
			SELECT max(x) FROM input UNPIVOT (x FOR n IN (s, p))`,
		"v": `FROM input ORDER BY v
			FROM input WHERE v = 3.1
			FROM input WHERE v >= '3.9'
			SELECT sum(v), max(v) FROM input
			SELECT sum(v * 2) FROM input`,
		"e": `FROM input JOIN t USING (id) ORDER BY e
			WITH t AS (SELECT e AS x FROM t) SELECT year(x) FROM t, input`,
		"de":  "FROM input ASOF JOIN t ON d >= e\nSELECT d - e FROM input, t",
		"dpv": "SELECT max(COLUMNS(*)) FROM input\nFROM input ORDER BY ALL",
	} {
		for query := range strings.Lines(queries) {
			trace, names := traceTestDoubts(t, w, query, true)
			if got := names(trace.Computed); got != want || got == "" && len(trace.Suspected) > 0 {
				t.Errorf("%s: computes with %q and may with %q, want %q", strings.TrimSpace(query), got, names(trace.Suspected), want)
			}
		}
	}
}

// A trace that visited a lambda once for each captured column would never finish.
func TestTraceDoubts_DeeplyNestedLambdas(t *testing.T) {
	expression := "greatest(d, s) || p || v"
	for i := range 20 {
		expression = fmt.Sprintf("list_transform([s], lambda x%d: %s)", i, expression)
	}
	trace, names := traceTestDoubts(t, openTestDB(t), "SELECT "+expression+" FROM input", true)
	if got := names(trace.Computed); got != "d" {
		t.Errorf("computes with %q, want d", got)
	}
}

func TestTraceDoubts_LeavesOtherErrorsToSplit(t *testing.T) {
	w := openTestDB(t)
	for _, query := range []string{
		"SELECT typo, d FROM input", "SELECT monthh(d) FROM input", "SELECT upper(d, 3) FROM input", "SELECT month(s), d FROM input",
		"SELECT sum(s), sum(v) FROM input", "SELECT sum(v), typo FROM input", "SELECT d, count(*) FROM input", "SELECT d FROM", "FROM input, '/etc/passwd.csv'",
	} {
		trace, names := traceTestDoubts(t, w, query, true)
		if len(trace.Computed) > 0 || strings.Contains(trace.Query, "CAST(s") {
			t.Errorf("%s: blames %q, and runs as %s", query, names(trace.Computed), trace.Query)
		}
	}
}

func TestTraceDoubts_FollowsCopies(t *testing.T) {
	w := openTestDB(t)
	for query, want := range map[string]string{
		"FROM input": "d=d p=p v=v",
		"SELECT d AS x, upper(p) AS y, v::VARCHAR AS z FROM input":   "x=d",
		"SELECT coalesce(d, e) AS x, label FROM input, t":            "x=de",
		"SELECT s, list(p) AS x, count(d) FROM input GROUP BY s":     "x=p",
		"SELECT {'a': d, 'b': s, 'c': [p]} AS x FROM input":          "x.a=d x.c=p",
		"SELECT arg_max(input, id) AS x FROM input":                  "x.d=d x.p=p x.v=v",
		"SELECT list_transform([1], lambda i: d) AS x FROM input":    "x=d",
		"SELECT d, d FROM input":                                     "d=d d_1=d",
		"SELECT v, sum(v) FROM input GROUP BY v":                     "v=v",
		"SELECT (SELECT e FROM t WHERE t.id = i.id) x FROM input i":  "x=e",
		"SELECT p AS x FROM input UNION ALL BY NAME SELECT e FROM t": "e=e x=p",
	} {
		trace, names := traceTestDoubts(t, w, query, true)
		var got []string
		for part, copies := range trace.CopiesByResult {
			got = append(got, strings.TrimSuffix(part.Name+"."+part.Field, ".")+"="+names(copies))
		}
		slices.Sort(got)
		if strings.Join(got, " ") != want {
			t.Errorf("%s: copies %q, want %q", query, got, want)
		}
	}
}

func TestTraceDoubts_UnknownInputColumns(t *testing.T) {
	w := openTestDB(t)
	for query, want := range map[string]string{
		"SELECT d, score + 1 FROM input WHERE p <> 'N/A' ORDER BY score": "",
		"SELECT d, score FROM input ORDER BY p":                          "p",
		"SELECT year(d), score FROM input":                               "d",
	} {
		trace, names := traceTestDoubts(t, w, query, false)
		if got := names(trace.Computed); got != want || got == "" && len(trace.Suspected) > 0 {
			t.Errorf("%s: computes with %q and may with %q, want %q", query, got, names(trace.Suspected), want)
		}
	}
}

func TestTraceDoubts_SumsVersionsAsNumbers(t *testing.T) {
	w := openTestDB(t)
	trace, names := traceTestDoubts(t, w, "SELECT v, sum(v), sum(id) FROM input GROUP BY v", true)
	if got := names(trace.Summed); got != "v" {
		t.Errorf("the query sums %q, want v", got)
	}
	query := "WITH input(id, v) AS (VALUES (1, '3.10'), (2, '3.1'), (4, '3.10')) " +
		`SELECT v, "sum(v)"::VARCHAR, "sum(id)"::VARCHAR FROM (` + trace.Query + ") ORDER BY v"
	rows, err := w.db.Rows(t.Context(), query)
	if want := [][]string{{"3.1", "3.1", "2"}, {"3.10", "6.2", "5"}}; err != nil || !slices.EqualFunc(rows, want, slices.Equal) {
		t.Errorf("%s gives %v, want %v: %v", trace.Query, rows, want, err)
	}
}

func TestTraceDoubts_FindsVersionsWhoseSpellingMatters(t *testing.T) {
	w := openTestDB(t)
	for query, want := range map[string]bool{
		"SELECT sum(v), avg(v), count(v), count(*) FROM input WHERE v IS NOT NULL":    false,
		"SELECT s, sum(v) FROM input GROUP BY s":                                      false,
		"SELECT sum(CASE WHEN id > 1 THEN v END) FROM input":                          false,
		"SELECT sum(v) OVER (PARTITION BY s), count(v) OVER () FROM input":            false,
		"SELECT sum(v), max(v::DECIMAL(9, 2)) FROM (FROM input UNION ALL FROM input)": false,
		"SELECT s, first(v) FROM input GROUP BY s":                                    false,
		"FROM input": false,

		"SELECT sum(v) FROM input GROUP BY v":                             true,
		"SELECT sum(v), count(DISTINCT v) FROM input":                     true,
		"SELECT count(DISTINCT v) OVER () FROM input":                     true,
		"SELECT sum(v) FROM input WHERE v = '3.10'":                       true,
		"SELECT sum(v) FILTER (v LIKE '%0') FROM input":                   true,
		"SELECT sum(CASE WHEN v IN ('3.1', '3.9') THEN v END) FROM input": true,
		"SELECT sum(v) OVER (PARTITION BY v) FROM input":                  true,
		"SELECT sum(v) FROM input JOIN t ON v = label":                    true,
		"SELECT sum(v), string_agg(v::VARCHAR) FROM input":                true,
		"SELECT sum(v), first({'version': v}) FROM input":                 true,
		"SELECT sum(v), mode(v)::DOUBLE FROM input":                       true,
		"SELECT DISTINCT * FROM input":                                    true,
		"SELECT v FROM input UNION SELECT v FROM input":                   true,
	} {
		trace, names := traceTestDoubts(t, w, query, true)
		if got := strings.Contains(names(trace.Spelled), "v"); got != want || len(trace.Suspected) > 0 {
			t.Errorf("%s: the spelling of v matters: %t, want %t; suspected: %q", query, got, want, names(trace.Suspected))
		}
	}
}
