//go:build cgo

package derive

import (
	"strings"
	"testing"
)

// A | separates the queries of a chain.
func TestPassedOn(t *testing.T) {
	w := openWorld(t)
	for queries, want := range map[string]string{
		"FROM input": "a b c",
		"SELECT i.a, b AS x FROM input i LIMIT 3":                   "a b c",
		"SELECT * EXCLUDE (b), c + 1 FROM input":                    "a b",
		"SELECT * FROM input WHERE A > 1 ORDER BY input.b":          "c",
		"SELECT a, count(*), max(b) FROM input GROUP BY a":          "c",
		"SELECT a AS x, x AS y, b FROM input ORDER BY y":            "b c",
		"SELECT a.f, b FROM input":                                  "b c",
		"SELECT * FROM input JOIN t USING (a)":                      "b c",
		"SELECT * FROM input JOIN t ON b = t.x":                     "a c",
		"SELECT a, rank() OVER (ORDER BY b) FROM input":             "a c",
		"SELECT a FROM input WHERE b IN (SELECT c FROM input)":      "a",
		"SELECT a AS x, b FROM input | SELECT max(x) FROM input":    "b c",
		"SELECT a, * FROM input | SELECT max(a_1) FROM input":       "b c",
		"SELECT a FROM input | SELECT DISTINCT * FROM input":        "",
		"SELECT * FROM input ORDER BY 2":                            "",
		"SELECT * FROM input ORDER BY (2) COLLATE nocase":           "",
		"SELECT * FROM input ORDER BY ALL":                          "",
		"SELECT a, count(*) FROM input GROUP BY 1":                  "",
		"SELECT a, count(*) FROM input GROUP BY ALL":                "",
		"SELECT #1 + 1 FROM input":                                  "",
		"SELECT max(COLUMNS(*)) FROM input":                         "",
		"SELECT * REPLACE (a + 1 AS a) FROM input":                  "",
		"SELECT * RENAME (a AS x) FROM input ORDER BY x":            "",
		"SELECT to_json(i) FROM input i":                            "",
		"SELECT input FROM input":                                   "",
		"SELECT x FROM input i(x) ORDER BY x":                       "",
		"SELECT * FROM input NATURAL JOIN t":                        "",
		"SELECT a FROM input UNION SELECT b FROM input":             "",
		"WITH r AS (FROM input) SELECT to_json(r) FROM r":           "",
		"SELECT * FROM (UNPIVOT input ON a, b INTO NAME n VALUE v)": "",
		"PIVOT input ON a USING sum(b)":                             "",
		"SUMMARIZE input":                                           "",
	} {
		got, err := PassedOn(t.Context(), w.db, strings.Split(queries, "|"), []string{"a", "b", "c"})
		if err != nil || strings.Join(got, " ") != want {
			t.Errorf("%s passes on %q, want %q: %v", queries, got, want, err)
		}
	}
}
