package longtest

import (
	"runtime"
	"runtime/debug"
	"sync"
	"sync/atomic"
)

// seedsGCPercent trades memory for time: a simulation creates a lot of garbage, but has only a few MB of live
// data.
const seedsGCPercent = 1000

// ForEachSeed calls try for count consecutive seeds, starting at first, on all cores. It stops early if try returns
// false.
func ForEachSeed(first uint64, count int, try func(seed uint64) bool) {
	defer debug.SetGCPercent(debug.SetGCPercent(seedsGCPercent))
	var taken atomic.Int64
	var all sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		all.Go(func() {
			for n := taken.Add(1); n <= int64(count); n = taken.Add(1) {
				if !try(first + uint64(n-1)) {
					taken.Store(int64(count))
				}
			}
		})
	}
	all.Wait()
}
