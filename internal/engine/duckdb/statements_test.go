//go:build cgo

package duckdb

import (
	"regexp"
	"slices"
	"strings"
	"testing"
)

func TestStatements(t *testing.T) {
	tables := "CREATE TEMP TABLE input (k VARCHAR, n BIGINT)"
	names := regexp.MustCompile(`__pivot_enum_[0-9a-f-]+`)
	for query, want := range map[string]string{
		"PIVOT input ON k USING sum(n) GROUP BY n;": `CREATE OR REPLACE TEMP TYPE "E" AS ENUM (SELECT DISTINCT CAST(k AS VARCHAR) FROM "input" WHERE (k IS NOT NULL) ORDER BY 1 ASC)` +
			"\n" + `SELECT * FROM "input" PIVOT (sum(n) FOR (k) IN "E" GROUP BY n)`,
		"PIVOT input ON k; DROP TABLE input":        "syntax error",
		"PIVOT read_text('/etc/hosts') ON k":        "Cannot access",
		"FROM input); DROP TABLE input; ((SELECT 1": "syntax error",
	} {
		got, err := Statements(t.Context(), tables, query)
		if err != nil {
			got = []string{err.Error()}
		}
		if text := names.ReplaceAllString(strings.Join(slices.Compact(got), "\n"), "E"); !strings.Contains(text, want) {
			t.Errorf("%s:\n%s\nwant\n%s", query, text, want)
		}
	}
}
