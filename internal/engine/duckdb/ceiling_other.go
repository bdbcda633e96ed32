//go:build !linux || !cgo

package duckdb

// SetCeiling has no effect in this build. It needs Linux and cgo.
func SetCeiling(int64) {}
