package extsort

import (
	"bytes"
	"cmp"
	"slices"
)

// maxComparisonSortEntries is the largest bucket that is sorted by comparison.
const maxComparisonSortEntries = 48

// sort sorts the entries by key. This invalidates the slots, so the table must be reset before the next add. The shift
// of 56 selects the first byte of the 64-bit key prefix.
func (t *hashTable[V]) sort() { t.radixSort(t.entries, 56) }

// radixSort sorts entries by key, starting with the prefix byte at bit position shift. The higher prefix bytes must be
// the same in all entries. It is an in-place American flag sort (McIlroy, Bostic and McIlroy, Engineering Radix
// Sort, 1993).
func (t *hashTable[V]) radixSort(entries []entry[V], shift int) {
	if len(entries) <= maxComparisonSortEntries || shift < 0 {
		slices.SortFunc(entries, t.compareKeys)
		return
	}

	// Count the entries for each value of the byte, and turn the counts into the bounds of 256 buckets.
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

	// Move the entries into their buckets, and sort each bucket by the next byte.
	permuteIntoRadixBuckets(entries, shift, &next, &ends)
	from := 0
	for _, end := range ends {
		if end-from > 1 {
			t.radixSort(entries[from:end], shift-8)
		}
		from = end
	}
}

// permuteIntoRadixBuckets swaps each entry into the bucket for its byte. next[b] is the first position of bucket b
// whose entry may still be misplaced, and ends[b] is the bucket's end.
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
	suffixA := t.keySuffixArena[a.keySuffixOffset:][:a.keyLength-keyPrefixBytes]
	suffixB := t.keySuffixArena[b.keySuffixOffset:][:b.keyLength-keyPrefixBytes]
	return bytes.Compare(suffixA, suffixB)
}
