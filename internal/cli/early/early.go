// Package early makes `millrace run` start faster. It delays the first garbage collection, and opens a
// query's database while Go initializes the other packages. It imports little, so that it is
// initialized before them.
package early

import (
	"os"
	"runtime"
	"runtime/debug"
)

// These are values of GOGC: the growth of the heap, in percent, that starts a garbage collection.
const (
	// firstGC applies until the first collection. It multiplies Go's minimum heap of 4 MiB.
	firstGC = 800
	// runGC applies afterwards. With Go's default of 100, collections would take a tenth of the time
	// of a job with small batches, and would delay a stream's results.
	runGC = 200
)

// DelayCollection postpones the first garbage collection until the heap has about 32 MiB, which a small
// job never reaches. It does nothing if GOGC is set.
func DelayCollection() {
	if os.Getenv("GOGC") != "" {
		return
	}
	debug.SetGCPercent(firstGC)
	runtime.AddCleanup(new([1 << 10]byte), func(percent int) { debug.SetGCPercent(percent) }, runGC)
}
