package sqlsplit

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// Calls of clock functions, such as now(), stay in a query's text. Every DuckDB instance that runs the query
// freezes them at the time of planning (duckdb.FreezeClocksSQL), so this package treats them as constants.

// clockKeywords maps a bare name such as current_date to the function that it calls, unless a column or an alias
// has that name.
var clockKeywords = map[string]string{
	"current_date": "current_date", "current_time": "get_current_time", "current_timestamp": "get_current_timestamp",
	"localtime": "current_localtime", "localtimestamp": "current_localtimestamp",
}

// mayReadClock reports whether n may read the time.
func mayReadClock(n node) bool {
	return isClockCall(n) || clockKeywords[unqualifiedColumnName(n)] != ""
}

// isClockCall reports whether n calls a function that returns the current time or depends on it.
func isClockCall(n node) bool {
	if nodeClass(n) != "FUNCTION" {
		return false
	}
	arguments := len(listField(n, "children"))
	if duckdb.IsClockFunction(functionName(n), arguments) {
		return true
	}

	// In a method-style call such as ts.age(), the parser mistakes the first argument for a schema name. So also try
	// the function with one more argument.
	return stringField(n, "schema") != "" && duckdb.IsClockFunction(functionName(n), arguments+1)
}

// ClockUse describes how a query depends on the current time.
type ClockUse struct {
	// InCondition means that a WHERE or join condition depends on the time.
	InCondition bool
	// InBoolean means that any Boolean depends on the time, and InKey that a key of a GROUP BY, a DISTINCT or a window
	// function does.
	InBoolean, InKey bool
	// InResultColumns marks the result columns that are computed from the time.
	InResultColumns []bool
}

// TraceClockUse traces the current time through the query, including its aliases and subqueries. The inputUsesClock
// argument marks the input columns that an earlier query has computed from the time.
func (p *SplitPlan) TraceClockUse(ctx context.Context, q Querier, inputUsesClock []bool) (use ClockUse, err error) {
	if !p.ReadsClock && !slices.Contains(inputUsesClock, true) {
		return use, nil
	}
	root, err := parseQuery(ctx, q, cmp.Or(p.finiteSQL, p.WholeQuery))
	if err != nil {
		return use, err
	}

	readsClock := mayReadClock
	if plan, err := (&splitter{querier: q, columns: p.BatchColumns}).boundPlan(ctx, root); err == nil {
		use.InCondition, use.InResultColumns = plan.DependenceOnCurrentTime(inputTableIndex(root), inputUsesClock, duckdb.IsClockFunction)
		use.InBoolean, use.InKey = plan.DecidesByCurrentTime(inputTableIndex(root), inputUsesClock, duckdb.IsClockFunction)
		readsClock = isClockCall // the plan has shown whether a name such as localtime is a column
	}

	// Also search the conditions as they are written. A query over unknown columns has no plan, and tracing a plan
	// skips lambdas and the arguments of table functions.
	use.InCondition = use.InCondition || anyNode(root, func(n node) bool {
		return anyNode(n["where_clause"], readsClock) || anyNode(n["condition"], readsClock)
	})
	return use, ctx.Err()
}

// rewriteClockKeywords rewrites clock keywords such as current_date as function calls. In the parse tree a keyword
// looks like a column, so a condition that uses it couldn't skip files, for example. A keyword is rewritten only if
// DuckDB's plan stays the same.
func (sp *splitter) rewriteClockKeywords(ctx context.Context, root node) error {
	for n := range allNodes(root) {
		// Remove the qualifier "system", because a call with that qualifier would bypass the frozen clock.
		if isClockCall(n) && (lowerCaseField(n, "catalog") == "system" || lowerCaseField(n, "schema") == "system") {
			n["catalog"] = ""
			n["schema"] = ""
		}
	}

	for _, keyword := range slices.Sorted(maps.Keys(clockKeywords)) {
		isKeyword := func(n node) bool { return unqualifiedColumnName(n) == keyword }
		if !anyNode(root, isKeyword) {
			continue
		}
		call, err := parseExpr(ctx, sp.querier, quoteName(clockKeywords[keyword])+"()")
		if err != nil {
			return err
		}

		called := rewriteNode(cloneNode(root), func(n node) (node, bool) {
			if !isKeyword(n) {
				return n, false
			}
			return setAlias(cloneNode(call), n["alias"]), true
		})
		if plan := sp.planWithoutNames(ctx, root); plan != "" && plan == sp.planWithoutNames(ctx, called) {
			overwriteNode(root, called)
		}
	}
	return nil
}

// planWithoutNames returns a query's plan without names, as plansWithoutNames does, but takes a parse tree. It returns
// "" on error.
func (sp *splitter) planWithoutNames(ctx context.Context, root node) string {
	query, err := sp.printWithEmptyTables(ctx, root, sp.columns)
	if err != nil {
		return ""
	}
	plans, _ := plansWithoutNames(ctx, sp.querier, query)
	return strings.Join(plans, "")
}
