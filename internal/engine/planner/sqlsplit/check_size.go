package sqlsplit

const (
	// maxAliasExpansionNodes limits the growth of a query when its aliases are expanded. The expanded tree may have
	// four times the original number of nodes, plus maxAliasExpansionNodes.
	maxAliasExpansionNodes = 20_000
	// maxExpandedTableRefs is how many tables a query may read when its WITH queries are expanded.
	maxExpandedTableRefs = 100_000
)

// checkExpandedSize rejects the common kinds of queries that grow exponentially during planning, such as a chain of
// aliases that each use the previous one twice. They are rejected in advance because the expansion can't be
// interrupted. Sizes are floats, so that they don't overflow.
func checkExpandedSize(queries []any) error {
	written := 0.0
	walk(queries, func(node) bool { written++; return true })

	hasTooManyNodes := countExpandedNodes(queries, nil) > 4*written+maxAliasExpansionNodes
	if hasTooManyNodes || countExpandedTableRefs(queries, map[string]float64{}) > maxExpandedTableRefs {
		return queryErrorf("the query is too large to plan: its aliases, WITH queries or nested expressions repeat each other too often; split it into several stages")
	}
	return nil
}

// countExpandedNodes returns the number of nodes that v would have if its aliases were expanded. The aliases argument
// has the expanded size of each alias in scope.
func countExpandedNodes(v any, aliases map[string]float64) (sum float64) {
	walk(v, func(n node) bool {
		size := 1 + aliases[unqualifiedColumnName(n)]
		scope := aliases
		if nodeType(n) == "SELECT_NODE" {
			scope = map[string]float64{} // a SELECT has its own aliases
		}

		// Each select item can use the aliases of the items before it.
		for _, item := range childNodes(n, "select_list") {
			own := countExpandedNodes(item, scope)
			if name := lowerCaseField(item, "alias"); name != "" {
				scope[name] = own
			}
			size += own
		}
		for key, v := range n {
			if key != "select_list" {
				size += countExpandedNodes(v, scope)
			}
		}

		if nodeClass(n) == "BETWEEN" || functionName(n) == "nullif" { // DuckDB duplicates the operand of these expressions
			size *= 2
		}
		sum += size
		return false // the recursive calls have counted the children
	})
	return sum
}

// countExpandedTableRefs returns the number of table references that v would have if its WITH queries were expanded.
// The `with` argument has that number for each WITH query seen so far.
func countExpandedTableRefs(v any, with map[string]float64) (sum float64) {
	walk(v, func(n node) bool {
		if isTable(n) {
			sum += max(1, with[tableName(n)])
		}

		for _, entry := range cteEntries(n) {
			with[lowerCaseField(entry, "key")] = countExpandedTableRefs(entry, with)
		}
		for key, v := range n {
			if key != "cte_map" {
				sum += countExpandedTableRefs(v, with)
			}
		}
		return false
	})
	return sum
}
