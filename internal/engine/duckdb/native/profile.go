//go:build cgo

package native

import (
	"slices"
	"strings"

	bindings "github.com/duckdb/duckdb-go-bindings"
)

// Keeping a statement prepared saves planning it for every batch, but not all of DuckDB's operators can run twice. The
// C interface doesn't expose a prepared statement's plan, so this file reads the operators from the profile of the
// statement's first run.

// operatorProfilingSetting is the profiling setting that makes DuckDB record the operators of each query.
const operatorProfilingSetting = `{"OPERATOR_TYPE": "true"}`

// reusableOperators are the physical operators that are known to work when a prepared statement runs again over
// other records. Some others, such as ASOF_JOIN and IE_JOIN, fail with an internal error in their second run.
// Leaving an operator out costs only a millisecond or two per batch, and adding one requires a query in
// TestQueryCached_MatchesFreshlyPreparedQuery.
var reusableOperators = strings.Fields(`
	TABLE_SCAN COLUMN_DATA_SCAN DUMMY_SCAN PROJECTION FILTER UNNEST UNION CTE CTE_SCAN
	UNGROUPED_AGGREGATE HASH_GROUP_BY PERFECT_HASH_GROUP_BY WINDOW STREAMING_WINDOW
	ORDER_BY TOP_N STREAMING_LIMIT HASH_JOIN CROSS_PRODUCT`)

// lastPlanIsReusable reports whether the plan of the latest query is known, and has only reusableOperators.
func (d *DB) lastPlanIsReusable() bool {
	operators := descendantOperatorTypes(bindings.GetProfilingInfo(d.conn))
	isUntested := func(operator string) bool { return !slices.Contains(reusableOperators, operator) }
	return len(operators) > 0 && !slices.ContainsFunc(operators, isUntested)
}

// descendantOperatorTypes returns the types of all operators below a node of a profile. An unknown type is an empty
// string.
func descendantOperatorTypes(info bindings.ProfilingInfo) (operators []string) {
	if info.Ptr == nil {
		return nil
	}
	for i := range bindings.ProfilingInfoGetChildCount(info) {
		child := bindings.ProfilingInfoGetChild(info, i)
		operator := ""
		if value := bindings.ProfilingInfoGetValue(child, "OPERATOR_TYPE"); value.Ptr != nil {
			operator = bindings.GetVarchar(value)
			bindings.DestroyValue(&value)
		}
		operators = append(operators, operator)
		operators = append(operators, descendantOperatorTypes(child)...)
	}
	return operators
}

// Progress implements duckdb.DB.
func (d *DB) Progress() float64 {
	percent, _, _ := bindings.QueryProgressTypeMembers(new(bindings.QueryProgress(d.conn)))
	return max(percent, 0) / 100
}
