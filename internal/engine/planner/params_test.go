//go:build cgo

package planner

import (
	"fmt"
	"strings"
	"testing"
)

func TestParams_RejectsValuesThatWouldBeRounded(t *testing.T) {
	t.Chdir(t.TempDir())
	writeInputFiles(t, "-- a.csv --\nn,d\n9,2026-01-31\n-- b.csv --\nm\n9\n")
	for _, c := range []struct{ condition, value, advice string }{
		{"n > $p", "9.5", "DOUBLE"},
		{"n IN (1, $p)", "95e-1", "DOUBLE"},
		{"n + $p > 0 AND filename > ''", " 1_000.5", "DOUBLE"},
		{"n > $p::DOUBLE OR n BETWEEN 1 AND $p", "9007199254740993.5", "DOUBLE"},
		{"EXISTS (FROM 'b.csv' WHERE m > $p)", "-.5", "DOUBLE"},
		{"n::DECIMAL(9, 2) > $p", "9.555", "DOUBLE"},
		{"[n] = $p", "[1, 9.5]", "DOUBLE[]"},
		{"d >= $p", "2026-01-31 12:00", "TIMESTAMP"},
		{"d::TIMESTAMP_S >= $p", "2026-01-31 12:00:00.5", "TIMESTAMP"},
		{"d + INTERVAL $p DAY > d", "1.5", "DOUBLE * INTERVAL"},

		{"n > $p", "9.0", ""},
		{"n > $p AND n > '9.5'", "1.5e1", ""},
		{"n > $p::DOUBLE AND n > $p::INTEGER AND n > CAST($p AS BIGINT)", "9.5", ""},
		{"n::FLOAT > $p AND n::DECIMAL(9, 2) > $p AND n::VARCHAR > $p", "9.550", ""},
		{"d >= $p", "2026-01-31T00:00:00", ""},
		{"d::TIMESTAMP >= $p AND d >= DATE $p", "2026-01-31 12:00:00.5", ""},
		{"d + INTERVAL $p SECOND > d + $p::DOUBLE * INTERVAL 1 DAY", "1.5", ""},
	} {
		query := "SELECT count(*) FROM input WHERE " + c.condition
		got := planJobAsText(t, fmt.Sprintf("source: {files: [a.csv]}\nparams: {p: %q}\nstages: [{sql: %q}]\n", c.value, query))
		refused := strings.HasPrefix(got, "error:")
		if refused != (c.advice != "") || refused && !strings.Contains(got, "$p::"+c.advice) {
			t.Errorf("%s with %q: got %.300s, want the advice %q", c.condition, c.value, got, c.advice)
		}
	}
}
