package derive

import (
	"context"
	"encoding/json"
	"maps"
	"reflect"
	"slices"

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
		if plan := d.unnamedPlan(ctx, root); plan != nil && reflect.DeepEqual(plan, d.unnamedPlan(ctx, called)) {
			overwrite(root, called)
		}
	}
	return nil
}

// unnamedPlan returns a query's bound plan without aliases and positions; nil if it has none.
func (d *deriver) unnamedPlan(ctx context.Context, root node) any {
	query, err := d.overNoRows(ctx, root, d.columns)
	if err != nil {
		return nil
	}
	var document node
	rows, err := d.q.Rows(ctx, "SELECT json_serialize_plan(CAST(? AS VARCHAR), skip_null := true, skip_empty := true)", query)
	if err != nil || json.Unmarshal([]byte(rows[0][0]), &document) != nil {
		return nil
	}
	for n := range objects(document) {
		delete(n, "alias")
		delete(n, "query_location")
	}
	return document["plans"]
}
