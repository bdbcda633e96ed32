package api

import (
	"strings"
	"testing"
)

func TestTableRefs(t *testing.T) {
	// A file is in angle brackets, and a default alias follows a colon.
	for query, want := range map[string]string{
		`FROM a, "B c" x JOIN d AS y ON f(1, 'n.o') IN ('p.q', e), g WHERE h, i`:      "a:a B c d g:g",
		`SELECT 'x.y', a FROM 'o/*.pq' o LEFT JOIN'd/c.csv.gz'USING (id, k)`:          "<o/*.pq> <d/c.csv.gz>:c",
		`FROM read_csv('a''b') SEMI JOIN read_csv('c', x = 1), range(3), s.t, "u.v"`:  "<a'b>:read_csv <u.v>:u",
		`SELECT extract(year FROM d), a IS DISTINCT FROM 'x.y', t.from FROM (a, (b))`: "a:a b:b",
		"FROM /* /* */ FROM x */ a -- FROM y\nWHERE e'\\' FROM z' = $t$ FROM w$t$":    "a:a",
		`WITH a AS (FROM a), b(x) AS MATERIALIZED (FROM a, b) FROM a, b, c`:           "a:a b:b c:c",
		`FROM (WITH RECURSIVE a AS (FROM a) FROM a) x, a`:                             "a:a",
		`FROM x: a, LATERAL (VALUES ('b.c'), ('d.e')), f SELECT g, [h, 'i.j']`:        "a f:f",
		`PIVOT 'a.csv' ON b, c USING sum(d)`:                                          "<a.csv>:a",
		`FROM a.csv JOIN B.json.gz b USING (k), main.t, c.parquet.x`:                  "<a.csv>:a <B.json.gz>",
		`SUMMARIZE 'a.csv'`: "<a.csv>",
		`DESCRIBE SELECT a, b FROM c UNION SELECT (FROM d) AS from, e`: "c:c d:d",
		`) FROM a, 'b.`: "a:a",
	} {
		var got []string
		for _, ref := range TableRefs(query) {
			text := ref.Name
			if ref.Path != "" {
				text = "<" + ref.Path + ">"
			}
			got = append(got, strings.TrimSuffix(text+":"+ref.Alias, ":"))
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
}
