package script

// Explain says which kind of EXPLAIN a query has.
type Explain int

const (
	// NoExplain asks for the query's result.
	NoExplain Explain = iota
	// ExplainPlan asks for the query's plan.
	ExplainPlan
	// ExplainAnalyze asks to run the query and report its timings.
	ExplainAnalyze
)

// CutExplain removes EXPLAIN or EXPLAIN ANALYZE from the last statement of a script. The query keeps its line
// numbers. An EXPLAIN with other options is left in place, and Read refuses it.
func CutExplain(sql string) (string, Explain) {
	s := newSource(sql)
	statements := s.statements()
	if len(statements) == 0 || !s.is(statements[len(statements)-1].from, "explain") {
		return sql, NoExplain
	}
	last := statements[len(statements)-1]
	query := last.from + 1
	kind := ExplainPlan
	switch {
	case s.is(query, "analyze", "analyse"):
		query++
		kind = ExplainAnalyze
	case !s.is(query, "("):
	case s.is(query+1, "analyze", "analyse") && s.next(query) == query+3:
		query += 3
		kind = ExplainAnalyze
	case s.is(query+1, "analyze", "analyse", "format"):
		return sql, NoExplain
	}
	if query >= last.to {
		return sql, NoExplain
	}
	from := s.token(last.from).from
	to := s.token(query).from
	return s.text[:from] + lineBreaks(s.text[from:to]) + s.text[to:], kind
}
