// Package early makes `millrace run` start faster. It delays the first garbage collection, and opens a
// query's database while Go initializes the other packages. It imports little, so that it is
// initialized before them.
package early

import (
	"os"
	"runtime"
	"runtime/debug"
)

// The garbage, in percent of the live heap, at which it is collected.
const (
	// firstGC applies to the least heap of 4 MiB.
	firstGC = 800
	// runGC is above Go's usual 100, which would take a tenth of the time of many small batches, and
	// make results older.
	runGC = 200
)

// DelayCollection puts the first garbage collection off until the heap has some 32 MiB: a small job ends
// before. It does nothing if GOGC is set.
func DelayCollection() {
	if os.Getenv("GOGC") != "" {
		return
	}
	debug.SetGCPercent(firstGC)
	runtime.AddCleanup(new([1 << 10]byte), func(percent int) { debug.SetGCPercent(percent) }, runGC)
}
