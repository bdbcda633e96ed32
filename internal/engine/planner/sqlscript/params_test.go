package sqlscript

import (
	"fmt"
	"strings"
	"testing"
)

func TestBindParams_ReplacesOnlyUnquotedParameters(t *testing.T) {
	params := map[string]string{"day": "it's", "N": "3", "empty": "", "long": strings.Repeat("x", 100_000)}
	for sql, want := range map[string]string{
		"SELECT $day, $DAY, f($n), $empty":          "SELECT 'it''s', 'it''s', f('3'), ''",
		"SELECT x=$n::INT\nLIMIT $n":                "SELECT x= '3' ::INT\nLIMIT '3'",
		`SELECT '$day', "$day", $$ $day $$, a$day`:  `SELECT '$day', "$day", $$ $day $$, a$day`,
		"SELECT $day$ $n $day$ -- $n\n/* $other */": "SELECT $day$ $n $day$ -- $n\n/* $other */",
		"SELECT E'\\' $n'\n'\\' $n', $n":            "SELECT E'\\' $n'\n'\\' $n', '3'",
		"SELECT $1, ?, $":                           "SELECT $1, ?, $",
		"SELECT\n$days":                             "$days has no value: add --param days=VALUE\n\nLINE 2: $days\n        ^",
		"SELECT E'a'\n$day":                         "$day follows a string",
		"SELECT " + strings.Repeat("$long, ", 11):   "more than 1048576 bytes",
	} {
		got, err := BindParams(sql, params)
		if err == nil && got != want || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %.200q, %.200v, want %q", sql, got, err, want)
		}
	}
}

// DuckDB must get exactly the value, whatever the value contains, also after the expansion of a macro.
func TestBindParams_PreventsSQLInjection(t *testing.T) {
	db := openTestDB(t)
	values := []string{"", "'", "''", `\`, `\'`, "' OR 1=1 --", "'; DROP TABLE t; --", "$$", "$v", "*/", "a\n'\nb", "?", "ä\u00a0b", `"`, "`"}
	for _, value := range values {
		for _, sql := range []string{
			"SELECT hex($v)", "SELECT hex(E''||$v)", "SELECT hex(/* */$v--\n)", "CREATE MACRO m(a := $v) AS hex(a); SELECT m()",
			"/* don't */ SELECT hex($v)", "SELECT /* /* ä */ ' */ hex($v)", "SELECT /* -- */ hex($v) -- it's",
			`SELECT hex(substr(E'\'\\', 3) || $v)`, "CREATE VIEW w AS SELECT /* ' */ hex($v); FROM w",
		} {
			bound, err := BindParams(sql, map[string]string{"v": value})
			if err != nil {
				t.Fatal(err)
			}
			q, err := Parse(t.Context(), db, bound)
			if err != nil {
				t.Fatalf("%s: %v", bound, err)
			}
			rows, err := db.Rows(t.Context(), q.tree.text)
			if got, want := fmt.Sprint(rows), fmt.Sprintf("[[%X]]", value); err != nil || got != want {
				t.Errorf("%s: got %s, %v, want %s", bound, got, err, want)
			}
		}
	}
}
