// Package groupstate holds a stream's state by key, so that an epoch's cost depends only on the keys that it changes.
// Groups holds rows, and DistinctKeys holds only keys. Both live in memory, and can take a snapshot without copying
// their content.
package groupstate

import (
	"hash/maphash"
	"maps"
	"math"
)

// NoWindow is the window start for keys that have no window.
const NoWindow = math.MaxInt64

// hashSeed is random, so that crafted input can't force its keys into one bucket.
var hashSeed = maphash.MakeSeed()

// windowsByStart holds encoded state, indexed by window start and then by hash bucket. A bucket may be appended to or
// replaced, but its existing bytes are never modified, so a snapshot can share them.
type windowsByStart map[int64]*hashedWindow

// hashedWindow holds the state of one window. Each bucket is the concatenation of its encoded rows or key digests.
type hashedWindow struct {
	buckets map[uint32][]byte
	size    Size
}

// Size is an amount of state.
type Size struct{ Rows, Bytes int64 }

func (s *Size) add(rows, bytes int64) {
	s.Rows += rows
	s.Bytes += bytes
}

// bucketIndex maps a hash to one of 65,536 buckets. With five million keys, each bucket holds about 1 KB.
func bucketIndex(hash uint64) uint32 { return uint32(uint16(hash)) }

// bucketOverheadBytes is the memory that an empty bucket uses.
const bucketOverheadBytes = 64

// getOrCreate returns the window with the given start, and creates it if necessary.
func (ws windowsByStart) getOrCreate(start int64) *hashedWindow {
	w := ws[start]
	if w == nil {
		w = &hashedWindow{buckets: map[uint32][]byte{}}
		ws[start] = w
	}
	return w
}

func (ws windowsByStart) totalSize() (sum Size) {
	for _, w := range ws {
		sum.add(w.size.Rows, w.size.Bytes+bucketOverheadBytes*int64(len(w.buckets)))
	}
	return sum
}

func (ws windowsByStart) dropBefore(before int64) {
	maps.DeleteFunc(ws, func(start int64, _ *hashedWindow) bool { return start < before })
}

// startsBefore returns the start times of the windows that begin before the given time.
func (ws windowsByStart) startsBefore(before int64) (starts []int64) {
	for start := range ws {
		if start < before {
			starts = append(starts, start)
		}
	}
	return starts
}
