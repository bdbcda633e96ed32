package sqlscript

// ExplainMode says which kind of EXPLAIN a query has.
type ExplainMode int

const (
	// NoExplain asks for the query's result.
	NoExplain ExplainMode = iota
	// ExplainPlan asks for the query's plan.
	ExplainPlan
	// ExplainAnalyze asks to run the query and report its timings.
	ExplainAnalyze
)

// CutExplain removes EXPLAIN or EXPLAIN ANALYZE from the last statement of a script. The query keeps its line
// numbers. An EXPLAIN with other options is left in place, and Parse rejects it.
func CutExplain(sql string) (string, ExplainMode) {
	s := tokenize(sql)
	statements := s.statements()
	if len(statements) == 0 || !s.tokenIs(statements[len(statements)-1].from, "explain") {
		return sql, NoExplain
	}

	last := statements[len(statements)-1]
	query := last.from + 1
	kind := ExplainPlan
	switch {
	case s.tokenIs(query, "analyze", "analyse"):
		query++
		kind = ExplainAnalyze
	case !s.tokenIs(query, "("): // plain EXPLAIN
	case s.tokenIs(query+1, "analyze", "analyse") && s.skipTokenOrBrackets(query) == query+3: // EXPLAIN (ANALYZE)
		query += 3
		kind = ExplainAnalyze
	case s.tokenIs(query+1, "analyze", "analyse", "format"): // other options
		return sql, NoExplain
	}
	if query >= last.to {
		return sql, NoExplain
	}

	from := s.tokenAt(last.from).startOffset
	to := s.tokenAt(query).startOffset
	return s.text[:from] + onlyNewlines(s.text[from:to]) + s.text[to:], kind
}
