package derive

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// A query's clocks stay in its text. Each instance of DuckDB that runs it freezes them at the time of
// planning (duckdb.FreezeClocks), so they are constants here.

// clockKeywords has the function for which a bare name stands, unless a column or an alias has that name.
var clockKeywords = map[string]string{
	"current_date": "current_date", "current_time": "get_current_time", "current_timestamp": "get_current_timestamp",
	"localtime": "current_localtime", "localtimestamp": "current_localtimestamp",
}

// isClock reports whether n may read the time.
func isClock(n node) bool { return isClockCall(n) || clockKeywords[plainName(n)] != "" }

func isClockCall(n node) bool {
	arguments := len(list(n, "children"))
	// In ts.age(), the parser takes the first argument for a schema.
	return class(n) == "FUNCTION" && (duckdb.IsClock(functionName(n), arguments) || text(n, "schema") != "" && duckdb.IsClock(functionName(n), arguments+1))
}

// callClocks writes a query's clocks as plain calls. A bare keyword looks like a column, which would keep a
// condition from skipping files, for example. It becomes a call only if DuckDB's plan stays the same.
func (d *deriver) callClocks(ctx context.Context, root node) error {
	for n := range objects(root) {
		if isClockCall(n) && (lower(n, "catalog") == "system" || lower(n, "schema") == "system") { // it would bypass the frozen clock
			n["catalog"], n["schema"] = "", ""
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

// unnamedPlan is unnamedPlans for one tree; "" after an error.
func (d *deriver) unnamedPlan(ctx context.Context, root node) string {
	query, err := d.overNoRows(ctx, root, d.columns)
	if err != nil {
		return ""
	}
	plans, _ := unnamedPlans(ctx, d.q, query)
	return strings.Join(plans, "")
}
