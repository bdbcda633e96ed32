package derive

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// Calls of clock functions, such as now(), stay in a query's text. Every DuckDB instance that runs the query
// freezes them at the time of planning (duckdb.FreezeClocks), so this package treats them as constants.

// clockKeywords maps a bare name such as current_date to the function that it calls, unless a column or an alias
// has that name.
var clockKeywords = map[string]string{
	"current_date": "current_date", "current_time": "get_current_time", "current_timestamp": "get_current_timestamp",
	"localtime": "current_localtime", "localtimestamp": "current_localtimestamp",
}

// isClock reports whether n may read the time.
func isClock(n node) bool { return isClockCall(n) || clockKeywords[plainName(n)] != "" }

func isClockCall(n node) bool {
	arguments := len(list(n, "children"))
	// In a method-style call such as ts.age(), the parser mistakes the first argument for a schema name. So also
	// try the function with one more argument.
	return class(n) == "FUNCTION" && (duckdb.IsClock(functionName(n), arguments) || text(n, "schema") != "" && duckdb.IsClock(functionName(n), arguments+1))
}

// ClockUse describes how a query depends on the current time.
type ClockUse struct {
	// Condition means that a WHERE or join condition depends on the time.
	Condition bool
	// Columns marks the result columns that are computed from the time.
	Columns []bool
}

// ClockUse traces the current time through the query, including its aliases and subqueries. The `given` argument
// marks the input columns that an earlier query has computed from the time.
func (of *Derivation) ClockUse(ctx context.Context, q Querier, given []bool) (use ClockUse, err error) {
	if !of.ReadsClock && !slices.Contains(given, true) {
		return use, nil
	}
	root, err := parseOne(ctx, q, of.Whole)
	if err != nil {
		return use, err
	}
	readsClock := isClock
	if plan, err := (&deriver{q: q, columns: of.BatchColumns}).boundPlan(ctx, root); err == nil {
		use.Condition, use.Columns = plan.ClockUses(inputNumber(root), given, duckdb.IsClock)
		readsClock = isClockCall // the plan has shown whether a name such as localtime is a column
	}
	// Also search the conditions as they are written. A query over unknown columns has no plan, and tracing a plan
	// skips lambdas and the arguments of table functions.
	use.Condition = use.Condition || anywhere(root, func(n node) bool {
		return anywhere(n["where_clause"], readsClock) || anywhere(n["condition"], readsClock)
	})
	return use, ctx.Err()
}

// callClocks rewrites clock keywords such as current_date as function calls. In the parse tree a keyword looks
// like a column, so a condition that uses it couldn't skip files, for example. A keyword is rewritten only if
// DuckDB's plan stays the same.
func (d *deriver) callClocks(ctx context.Context, root node) error {
	for n := range objects(root) {
		// Remove the qualifier "system", because a call with that qualifier would bypass the frozen clock.
		if isClockCall(n) && (lower(n, "catalog") == "system" || lower(n, "schema") == "system") {
			n["catalog"] = ""
			n["schema"] = ""
		}
	}
	for _, keyword := range slices.Sorted(maps.Keys(clockKeywords)) {
		isKeyword := func(n node) bool { return plainName(n) == keyword }
		if !anywhere(root, isKeyword) {
			continue
		}
		call, err := expression(ctx, d.q, quote(clockKeywords[keyword])+"()")
		if err != nil {
			return err
		}
		called := rewriteNode(copyOf(root), func(n node) (node, bool) {
			if !isKeyword(n) {
				return n, false
			}
			return aliased(copyOf(call), n["alias"]), true
		})
		if plan := d.unnamedPlan(ctx, root); plan != "" && plan == d.unnamedPlan(ctx, called) {
			overwrite(root, called)
		}
	}
	return nil
}

// unnamedPlan returns a query's plan without names, as unnamedPlans does, but takes a parse tree. It returns "" on
// error.
func (d *deriver) unnamedPlan(ctx context.Context, root node) string {
	query, err := d.overNoRows(ctx, root, d.columns)
	if err != nil {
		return ""
	}
	plans, _ := unnamedPlans(ctx, d.q, query)
	return strings.Join(plans, "")
}
