package extsort

import (
	"bytes"
	"math"
)

// loserTree merges k sorted ranges of rows with about log2(k) comparisons per row (Knuth, The Art of Computer
// Programming 3, 5.4.1).
//
// The tree is a tournament between the first rows of the ranges, in which the smaller key wins. It is stored like a
// binary heap: range i is the leaf k+i, and the parent of node n is n/2. Each inner node stores the range that lost the
// match there. When the winner advances, only the matches on its path to the root need to be replayed.
type loserTree[V any] struct {
	ranges          []rowRange[V]
	headKeyPrefixes []uint64 // the key prefix of each range's first row
	losers          []int32  // indexes into ranges, by node; losers[0] is the overall winner
}

func newLoserTree[V any](ranges []rowRange[V]) *loserTree[V] {
	k := len(ranges)
	t := &loserTree[V]{ranges: ranges, headKeyPrefixes: make([]uint64, k), losers: make([]int32, max(k, 1))}

	// Play all matches, from the leaves up to the root.
	winners := make([]int32, 2*k)
	for i := range ranges {
		t.cacheHeadPrefix(i)
		winners[k+i] = int32(i)
	}
	for n := k - 1; n > 0; n-- {
		a := winners[2*n]
		b := winners[2*n+1]
		if t.less(b, a) {
			a, b = b, a
		}
		winners[n] = a
		t.losers[n] = b
	}
	if k > 1 {
		t.losers[0] = winners[1]
	}
	return t
}

// cacheHeadPrefix caches the key prefix of the first row of range i. An empty range sorts last.
func (t *loserTree[V]) cacheHeadPrefix(i int) {
	s := &t.ranges[i]
	if s.from < s.to {
		t.headKeyPrefixes[i] = s.decoded.keyPrefixes[s.from]
		return
	}
	t.headKeyPrefixes[i] = math.MaxUint64
}

func (t *loserTree[V]) less(a, b int32) bool {
	if t.headKeyPrefixes[a] != t.headKeyPrefixes[b] {
		return t.headKeyPrefixes[a] < t.headKeyPrefixes[b]
	}
	return t.lessBySuffix(a, b)
}

// lessBySuffix compares rows with equal prefixes. For equal keys, the earlier range comes first, so that values are
// combined in source order.
func (t *loserTree[V]) lessBySuffix(a, b int32) bool {
	x, y := &t.ranges[a], &t.ranges[b]
	switch {
	case x.from == x.to:
		return false
	case y.from == y.to:
		return true
	}
	if c := compareKeySuffixes(x.decoded.key(x.from), y.decoded.key(y.from)); c != 0 {
		return c < 0
	}
	return a < b
}

// advance removes the winner's first row, and finds the next winner.
func (t *loserTree[V]) advance() {
	w := t.losers[0]
	t.ranges[w].from++
	t.cacheHeadPrefix(int(w))
	for n := (int(w) + len(t.ranges)) >> 1; n > 0; n >>= 1 {
		if t.less(t.losers[n], w) {
			t.losers[n], w = w, t.losers[n]
		}
	}
	t.losers[0] = w
}

// newOutputBatch allocates a batch for the remaining rows.
func (t *loserTree[V]) newOutputBatch(o Options[V]) *batchBuilder[V] {
	count := 0
	keyBytes := 0
	for _, s := range t.ranges {
		count += s.to - s.from
		keyBytes += int(s.decoded.keyOffsets[s.to] - s.decoded.keyOffsets[s.from])
	}
	return newBatchBuilder(o, count, keyBytes)
}

// merge combines the rows of all ranges, and returns batches with one row per key, in key order.
func (t *loserTree[V]) merge(o Options[V]) []*batchBuilder[V] {
	builder := t.newOutputBatch(o)
	out := []*batchBuilder[V]{builder}
	for {
		s := &t.ranges[t.losers[0]]
		if s.from == s.to {
			return out
		}
		if builder.isFull() {
			builder = t.newOutputBatch(o)
			out = append(out, builder)
		}

		// Take the smallest key, and fold in the values of all other rows with that key.
		prefix := s.decoded.keyPrefixes[s.from]
		key := s.decoded.key(s.from)
		value := s.decoded.values[s.from]
		t.advance()
		for t.nextRowHasKey(prefix, key) {
			w := t.ranges[t.losers[0]]
			value = o.Combine(value, w.decoded.values[w.from])
			t.advance()
		}

		builder.keyBytes = append(builder.keyBytes, key...)
		builder.finishRow(value)
	}
}

// nextRowHasKey reports whether the next row in merge order has the given key.
func (t *loserTree[V]) nextRowHasKey(prefix uint64, key []byte) bool {
	w := t.losers[0]
	if t.headKeyPrefixes[w] != prefix {
		return false
	}
	s := &t.ranges[w]
	return s.from < s.to && bytes.Equal(s.decoded.key(s.from), key)
}
