//go:build cgo && !linux

package native

// SetProcessMemoryLimit has no effect in this build, because it needs Linux.
func (driver) SetProcessMemoryLimit(int64) {}
