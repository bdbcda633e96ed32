// Package faststart makes `millrace run` and `submit` start faster. It delays the first garbage collection, and opens
// DuckDB while Go is still initializing other packages. The package has few imports, so that Go
// initializes it before most others.
package faststart

import (
	"os"
	"runtime"
	"runtime/debug"
)

// These are values of GOGC. A garbage collection starts when the heap has grown by this percentage.
const (
	// initialGCPercent applies until the first garbage collection. Go scales its minimum heap of 4 MiB by
	// GOGC/100, so the first collection starts at 32 MiB.
	initialGCPercent = 800
	// steadyGCPercent applies after the first garbage collection. With Go's default of 100, a job with small
	// batches would spend a tenth of its time on garbage collection, and a stream's results would be
	// delayed.
	steadyGCPercent = 200
)

// DelayFirstGC postpones the first garbage collection until the heap has about 32 MiB, which a small
// job never reaches. It does nothing if GOGC is set.
func DelayFirstGC() {
	if os.Getenv("GOGC") != "" {
		return
	}
	debug.SetGCPercent(initialGCPercent)
	// The cleanup of an unreachable object runs after the first collection, and switches to the steady setting.
	runtime.AddCleanup(new([1 << 10]byte), func(percent int) { debug.SetGCPercent(percent) }, steadyGCPercent)
}
