package sorted

import (
	"bytes"
	"math"
)

// tree is a loser tree that merges segments (Knuth, The Art of Computer Programming 3, 5.4.1).
type tree[V any] struct {
	segments []segment[V]
	heads    []uint64 // the key prefix of each segment's first row
	losers   []int32  // losers[0] is the winner
}

func newTree[V any](segments []segment[V]) *tree[V] {
	k := len(segments)
	t := &tree[V]{segments: segments, heads: make([]uint64, k), losers: make([]int32, max(k, 1))}
	winners := make([]int32, 2*k)
	for i := range segments {
		t.head(i)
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

// head caches the key prefix of segment i's first row. An empty segment sorts last.
func (t *tree[V]) head(i int) {
	s := &t.segments[i]
	if s.from < s.to {
		t.heads[i] = s.block.prefixes[s.from]
		return
	}
	t.heads[i] = math.MaxUint64
}

func (t *tree[V]) less(a, b int32) bool {
	if t.heads[a] != t.heads[b] {
		return t.heads[a] < t.heads[b]
	}
	return t.lessRest(a, b)
}

// lessRest compares rows with equal prefixes. For equal keys, the earlier segment comes first.
func (t *tree[V]) lessRest(a, b int32) bool {
	x, y := &t.segments[a], &t.segments[b]
	switch {
	case x.from == x.to:
		return false
	case y.from == y.to:
		return true
	}
	if c := compareRest(x.block.key(x.from), y.block.key(y.from)); c != 0 {
		return c < 0
	}
	return a < b
}

// advance removes the winner's first row, and finds the next winner.
func (t *tree[V]) advance() {
	w := t.losers[0]
	t.segments[w].from++
	t.head(int(w))
	for n := (int(w) + len(t.segments)) >> 1; n > 0; n >>= 1 {
		if t.less(t.losers[n], w) {
			t.losers[n], w = w, t.losers[n]
		}
	}
	t.losers[0] = w
}

// fresh allocates a batch for the remaining rows.
func (t *tree[V]) fresh(o Options[V]) *rows[V] {
	count := 0
	keyBytes := 0
	for _, s := range t.segments {
		count += s.to - s.from
		keyBytes += int(s.block.offsets[s.to] - s.block.offsets[s.from])
	}
	return newRows(o, count, keyBytes)
}

// merge combines the rows of all segments.
func (t *tree[V]) merge(o Options[V]) []*rows[V] {
	r := t.fresh(o)
	out := []*rows[V]{r}
	for {
		s := &t.segments[t.losers[0]]
		if s.from == s.to {
			return out
		}
		if r.full() {
			r = t.fresh(o)
			out = append(out, r)
		}
		prefix := s.block.prefixes[s.from]
		key := s.block.key(s.from)
		value := s.block.values[s.from]
		t.advance()
		for t.same(prefix, key) {
			w := t.segments[t.losers[0]]
			value = o.Combine(value, w.block.values[w.from])
			t.advance()
		}
		r.data = append(r.data, key...)
		r.finishRow(value)
	}
}

// same reports whether the next row in merge order has the given key.
func (t *tree[V]) same(prefix uint64, key []byte) bool {
	w := t.losers[0]
	if t.heads[w] != prefix {
		return false
	}
	s := &t.segments[w]
	return s.from < s.to && bytes.Equal(s.block.key(s.from), key)
}
