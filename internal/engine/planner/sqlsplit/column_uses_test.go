//go:build cgo

package sqlsplit

import (
	"strings"
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Each test case is a chain of queries, separated by the character |.
func TestPassThroughColumns(t *testing.T) {
	w := openTestDB(t)
	w.exec("CREATE TABLE t AS SELECT 1 AS a, 2 AS x")
	in := Input{Columns: []*workpb.Column{{Name: "a", Type: "BIGINT"}, {Name: "b", Type: "BIGINT"}, {Name: "c", Type: "BIGINT"}}, OtherTables: []string{"t"}}
	for queries, want := range map[string]string{
		"FROM input": "a b c",
		"SELECT i.a, b AS x FROM input i LIMIT 3":                       "a b c",
		"SELECT * EXCLUDE (b), c + 1 FROM input":                        "a b",
		"SELECT * FROM input WHERE A > 1 ORDER BY input.b":              "c",
		"SELECT a, count(*), max(b) FROM input GROUP BY a":              "c",
		"SELECT a AS x, x AS y, b FROM input ORDER BY y":                "b c",
		"SELECT a::VARCHAR, b FROM input":                               "b c",
		"SELECT * FROM input JOIN t USING (a)":                          "b c",
		"SELECT * FROM input JOIN t ON b = t.x":                         "a c",
		"SELECT a, rank() OVER (ORDER BY b) FROM input":                 "a c",
		"SELECT a FROM input WHERE b IN (SELECT c FROM input)":          "a",
		"SELECT a AS x, b FROM input | SELECT max(x) FROM input":        "b c",
		"SELECT a, * FROM input | SELECT max(a_1) FROM input":           "b c",
		"SELECT a FROM input | SELECT DISTINCT * FROM input":            "b c",
		"SELECT * FROM input ORDER BY 2":                                "a c",
		"SELECT * FROM input ORDER BY (2) COLLATE nocase":               "",
		"SELECT * FROM input ORDER BY ALL":                              "",
		"SELECT a, count(*) FROM input GROUP BY 1":                      "b c",
		"SELECT a, count(*) FROM input GROUP BY ALL":                    "b c",
		"SELECT #1 + 1 FROM input":                                      "b c",
		"SELECT max(COLUMNS(*)) FROM input":                             "",
		"SELECT * REPLACE (a + 1 AS a) FROM input":                      "b c",
		"SELECT * RENAME (a AS x) FROM input ORDER BY x":                "b c",
		"SELECT to_json(i) FROM input i":                                "",
		"SELECT input FROM input":                                       "",
		"SELECT x FROM input i(x) ORDER BY x":                           "b c",
		"SELECT * FROM input NATURAL JOIN t":                            "b c",
		"SELECT a FROM input UNION SELECT b FROM input":                 "c",
		"WITH r AS (FROM input) SELECT to_json(r) FROM r":               "",
		"SELECT * FROM (UNPIVOT input ON a, b INTO NAME n VALUE v)":     "c",
		"PIVOT input ON a USING sum(b)":                                 "",
		"FROM input, '/etc/passwd.csv'":                                 "",
		"SELECT a, (SELECT max(x) FROM t WHERE t.x < b) FROM input":     "a c",
		"SELECT a, n FROM input, range(b) r(n)":                         "a c",
		"SELECT a, list_transform([1], lambda n: n + b) FROM input":     "a c",
		"SELECT a FROM (SELECT a, unnest([b]) FROM input)":              "a c",
		"WITH r AS (FROM input) SELECT x.a FROM r x, r y WHERE y.b > 0": "a c",
		"SUMMARIZE input":                                               "",
	} {
		got, err := PassThroughColumns(t.Context(), w.db, strings.Split(queries, "|"), in)
		if err != nil || strings.Join(got, " ") != want {
			t.Errorf("%s passes on %q, want %q: %v", queries, got, want, err)
		}
	}
}

// A column that the query doesn't read can always be replaced by NULL. It can be dropped altogether only if no
// other column then takes its place, for example by position.
func TestUnreadColumns_ReportsUnreadAndDroppable(t *testing.T) {
	w := openTestDB(t)
	in := Input{Columns: []*workpb.Column{{Name: "a", Type: "BIGINT"}, {Name: "b", Type: "BIGINT"}, {Name: "l", Type: "BIGINT[]"}}}
	for query, want := range map[string]struct{ unread, droppable string }{
		"SELECT sum(b) FROM input GROUP BY l":                      {"a", "a"},
		"SELECT max(e) FROM (FROM batch), unnest(l) t(e)":          {"a b", "a b"},
		"SELECT count(*) FROM input":                               {"a b l", ""},
		"SELECT b FROM (SELECT a, b FROM input)":                   {"a l", ""},
		"SELECT max(#2), max(l) FROM input":                        {"a", ""},
		"SELECT #5 FROM input x, input y":                          {"a l", ""},
		"SELECT z FROM (SELECT *, a + 1 FROM input) t(w, x, y, z)": {"b l", ""},
	} {
		if got, err := UnreadColumns(t.Context(), w.db, query, in); err != nil || strings.Join(got, " ") != want.unread {
			t.Errorf("%s: %q are unread, want %q: %v", query, got, want.unread, err)
		}
		if got, err := DroppableColumns(t.Context(), w.db, query, in); err != nil || strings.Join(got, " ") != want.droppable {
			t.Errorf("%s: %q can be dropped, want %q: %v", query, got, want.droppable, err)
		}
	}
}

// A query reads a STRUCT column as a whole if adding a field to the STRUCT would change what the query reads.
func TestColumnsReadInFull(t *testing.T) {
	w := openTestDB(t)
	in := Input{
		Columns:        []*workpb.Column{{Name: "id", Type: "BIGINT"}, {Name: "s", Type: `STRUCT(x BIGINT, "in" STRUCT(y BIGINT), l STRUCT(z BIGINT)[])`}},
		VirtualColumns: []*workpb.Column{{Name: "filename", Type: "VARCHAR"}},
	}
	for query, want := range map[string]string{
		"SELECT * FROM input":                                           " id s",
		"SELECT count(*) FROM input WHERE id = 7":                       "id",
		"SELECT s.x FROM input":                                         "",
		"SELECT s.in.y FROM input":                                      "",
		"SELECT s.* FROM input":                                         "s",
		"SELECT s.in FROM input":                                        "s",
		"SELECT e FROM input, unnest(s.l) t(e)":                         "s",
		"SELECT s.l FROM input":                                         "s",
		"SELECT max(y) FROM (SELECT unnest(s.in) FROM input)":           "",
		"SELECT unnest(s.in) FROM input":                                "s",
		"SELECT s, count(*) FROM batch GROUP BY ALL":                    "s",
		"WITH a AS (SELECT * FROM input) SELECT max(id) FROM a":         "id",
		"SELECT DISTINCT * EXCLUDE (id) FROM input":                     " s",
		"SELECT count(DISTINCT input) FROM input WHERE id > 5;":         " id s",
		"PIVOT input ON id USING count(*) GROUP BY filename":            " id s",
		"SELECT * FROM input a JOIN (VALUES (1)) b(id) USING(id)":       " id s",
		"SELECT max(s.x) FROM (FROM input UNION ALL FROM input)":        "",
		"SELECT count(*) FROM (SELECT to_json(s), filename FROM input)": "",
		"SELECT x FROM (SELECT s.x, id FROM input) WHERE id > 0":        "id",
	} {
		got, err := ColumnsReadInFull(t.Context(), w.db, query, in)
		if strings.Join(got, " ") != want || err != nil {
			t.Errorf("%s: got %q, %v, want %q", query, got, err, want)
		}
	}
}
