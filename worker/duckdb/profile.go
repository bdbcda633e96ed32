//go:build cgo

package duckdb

import bindings "github.com/duckdb/duckdb-go-bindings"

// profiled are the figures that DuckDB keeps of each operator of a query.
const profiled = `{"OPERATOR_NAME": "true"}`

// joinsRanges says whether there is a join by inequalities below an operator: DuckDB can't run
// the plan of one twice, and its instance is of no use once that was tried.
func joinsRanges(info bindings.ProfilingInfo) bool {
	if info.Ptr == nil {
		return false
	}
	if figure(info, "OPERATOR_NAME") == "IE_JOIN" {
		return true
	}
	for i := range bindings.ProfilingInfoGetChildCount(info) {
		if joinsRanges(bindings.ProfilingInfoGetChild(info, i)) {
			return true
		}
	}
	return false
}

// figure is one figure of an operator, as text.
func figure(info bindings.ProfilingInfo, name string) string {
	value := bindings.ProfilingInfoGetValue(info, name)
	if value.Ptr == nil {
		return ""
	}
	defer bindings.DestroyValue(&value)
	return bindings.GetVarchar(value)
}
