package extsort

import (
	"bytes"
	"cmp"
	"slices"
)

// maxComparisonSortEntries is the largest bucket that is sorted by comparison.
const maxComparisonSortEntries = 48

// sort sorts the entries by key. The table must be reset before the next add.
func (t *hashTable[V]) sort() { t.radixSort(t.entries, 56) }

// radixSort sorts entries by key, starting with the prefix byte at bit position shift. The higher prefix bytes must be
// the same in all entries. It is an in-place American flag sort (McIlroy, Bostic and McIlroy, Engineering Radix
// Sort, 1993).
func (t *hashTable[V]) radixSort(entries []entry[V], shift int) {
	if len(entries) <= maxComparisonSortEntries || shift < 0 {
		slices.SortFunc(entries, t.compareKeys)
		return
	}
	var ends, next [256]int
	for i := range entries {
		ends[byte(entries[i].keyPrefix>>shift)]++
	}
	sum := 0
	for b := range ends {
		next[b] = sum
		sum += ends[b]
		ends[b] = sum
	}
	permuteIntoRadixBuckets(entries, shift, &next, &ends)
	from := 0
	for _, end := range ends {
		if end-from > 1 {
			t.radixSort(entries[from:end], shift-8)
		}
		from = end
	}
}

func permuteIntoRadixBuckets[V any](entries []entry[V], shift int, next, ends *[256]int) {
	for b := range ends {
		for next[b] < ends[b] {
			e := &entries[next[b]]
			home := byte(e.keyPrefix >> shift)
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

func (t *hashTable[V]) compareKeys(a, b entry[V]) int {
	switch {
	case a.keyPrefix != b.keyPrefix:
		return cmp.Compare(a.keyPrefix, b.keyPrefix)
	case a.keyLength <= keyPrefixBytes || b.keyLength <= keyPrefixBytes:
		return cmp.Compare(a.keyLength, b.keyLength) // one key is a prefix of the other
	}
	return bytes.Compare(t.keySuffixArena[a.keySuffixOffset:][:a.keyLength-keyPrefixBytes], t.keySuffixArena[b.keySuffixOffset:][:b.keyLength-keyPrefixBytes])
}
