package sorted

import (
	"bytes"
	"cmp"
	"slices"
)

// smallBucket is the largest bucket that is sorted by comparison.
const smallBucket = 48

// sort sorts the entries by key. The table must be reset before the next add.
func (t *table[V]) sort() { t.radix(t.entries, 56) }

// radix sorts entries by key, starting with the prefix byte at bit position shift. The higher prefix bytes must be
// the same in all entries. It is an in-place American flag sort (McIlroy, Bostic and McIlroy, Engineering Radix
// Sort, 1993).
func (t *table[V]) radix(entries []entry[V], shift int) {
	if len(entries) <= smallBucket || shift < 0 {
		slices.SortFunc(entries, t.compare)
		return
	}
	var ends, next [256]int
	for i := range entries {
		ends[byte(entries[i].prefix>>shift)]++
	}
	sum := 0
	for b := range ends {
		next[b] = sum
		sum += ends[b]
		ends[b] = sum
	}
	permute(entries, shift, &next, &ends)
	from := 0
	for _, end := range ends {
		if end-from > 1 {
			t.radix(entries[from:end], shift-8)
		}
		from = end
	}
}

func permute[V any](entries []entry[V], shift int, next, ends *[256]int) {
	for b := range ends {
		for next[b] < ends[b] {
			e := &entries[next[b]]
			home := byte(e.prefix >> shift)
			if int(home) == b {
				next[b]++
				continue
			}
			other := &entries[next[home]]
			*e, *other = *other, *e
			next[home]++
		}
	}
}

func (t *table[V]) compare(a, b entry[V]) int {
	switch {
	case a.prefix != b.prefix:
		return cmp.Compare(a.prefix, b.prefix)
	case a.size <= prefixBytes || b.size <= prefixBytes:
		return cmp.Compare(a.size, b.size) // one key is a prefix of the other
	}
	return bytes.Compare(t.arena[a.rest:][:a.size-prefixBytes], t.arena[b.rest:][:b.size-prefixBytes])
}
