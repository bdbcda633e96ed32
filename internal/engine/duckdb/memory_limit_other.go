//go:build !linux || !cgo

package duckdb

// SetProcessMemoryLimit has no effect in this build. It needs Linux and cgo.
func SetProcessMemoryLimit(int64) {}
