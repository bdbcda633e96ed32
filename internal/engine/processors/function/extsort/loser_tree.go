package extsort

import (
	"bytes"
	"math"
)

// loserTree is a loser tree that merges segments (Knuth, The Art of Computer Programming 3, 5.4.1).
type loserTree[V any] struct {
	ranges          []rowRange[V]
	headKeyPrefixes []uint64 // the key prefix of each segment's first row
	losers          []int32  // losers[0] is the winner
}

func newLoserTree[V any](ranges []rowRange[V]) *loserTree[V] {
	k := len(ranges)
	t := &loserTree[V]{ranges: ranges, headKeyPrefixes: make([]uint64, k), losers: make([]int32, max(k, 1))}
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

// cacheHeadPrefix caches the key prefix of segment i's first row. An empty segment sorts last.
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

// lessBySuffix compares rows with equal prefixes. For equal keys, the earlier segment comes first.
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

// merge combines the rows of all segments.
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
