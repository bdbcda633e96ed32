package sqlscript

import "testing"

func TestCutExplain(t *testing.T) {
	for _, c := range []struct {
		sql, want string
		kind      ExplainMode
	}{
		{"explain FROM t", "FROM t", ExplainPlan},
		{"EXPLAIN (FROM t)", "(FROM t)", ExplainPlan},
		{"EXPLAIN (ANALYZE) FROM t", "FROM t", ExplainAnalyze},
		{"CREATE VIEW v AS FROM t; EXPLAIN -- why?\nANALYZE FROM v;", "CREATE VIEW v AS FROM t; \nFROM v;", ExplainAnalyze},
	} {
		if got, kind := CutExplain(c.sql); got != c.want || kind != c.kind {
			t.Errorf("%q gives %q, %v", c.sql, got, kind)
		}
	}
	for _, sql := range []string{"", "EXPLAIN", "EXPLAIN ANALYZE;", "EXPLAIN (ANALYZE", "EXPLAIN (FORMAT json) FROM t", "SELECT 'explain'"} {
		if got, kind := CutExplain(sql); got != sql || kind != NoExplain {
			t.Errorf("%q gives %q, %v", sql, got, kind)
		}
	}
}
