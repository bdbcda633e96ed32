// Package keyed holds a stream's state by key, so that an epoch's cost depends only on the keys that it changes.
// Groups holds rows, and Seen holds only keys. Both live in memory, and can take a snapshot without copying their
// content.
package keyed

import (
	"hash/maphash"
	"maps"
	"math"
)

// Forever is the window start for keys that have no window.
const Forever = math.MaxInt64

// seed is random, so that crafted input can't force its keys into one bucket.
var seed = maphash.MakeSeed()

// windows holds encoded state, indexed by window start and then by hash bucket. A bucket may be appended to or
// replaced, but its existing bytes are never modified, so a snapshot can share them.
type windows map[int64]*window

type window struct {
	buckets map[uint32][]byte
	size    Size
}

// Size is an amount of state.
type Size struct{ Rows, Bytes int64 }

func (s *Size) add(rows, bytes int64) {
	s.Rows += rows
	s.Bytes += bytes
}

// bucketOf maps a hash to one of 65,536 buckets. With five million keys, each bucket holds about 1 KB.
func bucketOf(hash uint64) uint32 { return uint32(uint16(hash)) }

// bucketBytes is the memory that an empty bucket uses.
const bucketBytes = 64

// open returns the window with the given start, and creates it if necessary.
func (ws windows) open(start int64) *window {
	w := ws[start]
	if w == nil {
		w = &window{buckets: map[uint32][]byte{}}
		ws[start] = w
	}
	return w
}

func (ws windows) size() (sum Size) {
	for _, w := range ws {
		sum.add(w.size.Rows, w.size.Bytes+bucketBytes*int64(len(w.buckets)))
	}
	return sum
}

func (ws windows) drop(before int64) {
	maps.DeleteFunc(ws, func(start int64, _ *window) bool { return start < before })
}

// starts returns the start times of the windows that begin before the given time.
func (ws windows) starts(before int64) (starts []int64) {
	for start := range ws {
		if start < before {
			starts = append(starts, start)
		}
	}
	return starts
}
