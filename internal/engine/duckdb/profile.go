//go:build cgo

package duckdb

import bindings "github.com/duckdb/duckdb-go-bindings"

// profiled is the profiling setting that makes DuckDB record the operator names of each query.
const profiled = `{"OPERATOR_NAME": "true"}`

// joinsRanges reports whether a query plan has an inequality join (IE_JOIN). Such a plan must not be reused,
// because running it twice breaks the DuckDB instance.
func joinsRanges(info bindings.ProfilingInfo) bool {
	if info.Ptr == nil {
		return false
	}
	if name := bindings.ProfilingInfoGetValue(info, "OPERATOR_NAME"); name.Ptr != nil {
		defer bindings.DestroyValue(&name)
		if bindings.GetVarchar(name) == "IE_JOIN" {
			return true
		}
	}
	for i := range bindings.ProfilingInfoGetChildCount(info) {
		if joinsRanges(bindings.ProfilingInfoGetChild(info, i)) {
			return true
		}
	}
	return false
}

// Progress returns the fraction of the running query that is finished. It may be called from any goroutine. The
// result is always 0 for a query that reads a Stream.
func (d *DB) Progress() float64 {
	percent, _, _ := bindings.QueryProgressTypeMembers(new(bindings.QueryProgress(d.conn)))
	return max(percent, 0) / 100
}
