package pages

import (
	"encoding/binary"
	"math"
	"math/bits"
	"slices"
)

// Dictionary encoding stores each distinct value of a column once, and replaces the values by their indices. The
// indices are then written in Parquet's RLE/bit-packing hybrid, as are the definition levels. That encoding is a
// sequence of runs, each of which begins with a varint:
//
//	count<<1      one value follows, which repeats count times
//	groups<<1|1   groups of eight bit-packed values follow

const (
	// A dictionary may always have alwaysAllowedDictEntries entries. A larger one must have at most two entries for
	// five values; beyond that, compressed plain values are smaller.
	alwaysAllowedDictEntries = 1 << 15
	// maxDictionaryBytes limits the size of a dictionary page.
	maxDictionaryBytes = 1 << 20
	// hashTableBits gives the hash table twice as many slots as the largest dictionary has entries.
	hashTableBits = 17
)

// buildDictionary returns the distinct values in the order of their first occurrence, and sets b.dictionaryIndices to
// each value's index among them. It returns nil if the dictionary would be too large, or save nothing.
//
// The hash table uses linear probing. A slot holds an entry's index plus one, or 0 if it is free.
func buildDictionary[T comparable](b *scratchBuffers, codec valueCodec[T], values []T) (entries []T) {
	maxEntries := min(max(alwaysAllowedDictEntries, len(values)*2/5), math.MaxUint16)
	clear(b.dictionaryHashTable[:])
	b.dictionaryIndices, _ = extendSlice(b.dictionaryIndices[:0], len(values))

	for i, value := range values {
		slot := codec.hash(value) >> (64 - hashTableBits)
		for b.dictionaryHashTable[slot] != 0 && entries[b.dictionaryHashTable[slot]-1] != value {
			slot = (slot + 1) % (1 << hashTableBits)
		}
		if b.dictionaryHashTable[slot] == 0 {
			if len(entries) == maxEntries {
				return nil
			}
			entries = append(entries, value)
			b.dictionaryHashTable[slot] = uint16(len(entries))
		}
		b.dictionaryIndices[i] = b.dictionaryHashTable[slot] - 1
	}

	dictionaryBytes := codec.plainSizeBytes(entries)
	indexBytes := len(values) * indexBitWidth(len(entries)) / 8
	if dictionaryBytes > maxDictionaryBytes || dictionaryBytes+indexBytes >= codec.plainSizeBytes(values) {
		return nil
	}
	return entries
}

// indexBitWidth returns the width of the indices into a dictionary with the given number of entries.
func indexBitWidth(entries int) int { return bits.Len(uint(max(entries-1, 1))) }

// bitPackGroupSize is the number of values that are bit-packed together.
const bitPackGroupSize = 8

// appendRLEHybrid appends values of 1 to 16 bits in Parquet's hybrid of run lengths and bit packing.
func appendRLEHybrid(page []byte, values []uint16, width int) []byte {
	// A shorter run would save fewer bytes than its header and that of the following values cost.
	shortestRun := max(bitPackGroupSize, 32/width)

	start := 0 // the first value that is not appended yet
	for at := 0; at < len(values); {
		end := at + 1
		for end < len(values) && values[end] == values[at] {
			end++
		}
		if end-at < shortestRun {
			at += bitPackGroupSize // a run can begin only after a whole group
			continue
		}
		page = appendBitPacked(page, values[start:at], width)
		page = appendRLERun(page, values[at], end-at, width)
		start = end
		at = end
	}
	return appendBitPacked(page, values[start:], width)
}

// appendRLERun appends a value that repeats.
func appendRLERun(page []byte, value uint16, count, width int) []byte {
	page = binary.AppendUvarint(page, uint64(count)<<1)
	page = append(page, byte(value))
	if width > 8 {
		page = append(page, byte(value>>8))
	}
	return page
}

// maxBitPackedGroups is the number of groups that one header precedes. Other writers have the same limit, so every
// reader is tested with it.
const maxBitPackedGroups = 63

// appendBitPacked appends bit-packed values. It fills the last group with zeros, so only a page's last values may be
// less than a whole group.
func appendBitPacked(page []byte, values []uint16, width int) []byte {
	for run := range slices.Chunk(values, maxBitPackedGroups*bitPackGroupSize) {
		groups := (len(run) + bitPackGroupSize - 1) / bitPackGroupSize
		page = append(page, byte(groups<<1|1))
		for ; len(run) >= bitPackGroupSize; run = run[bitPackGroupSize:] {
			page = appendBitPackedGroup(page, (*[bitPackGroupSize]uint16)(run), width)
		}
		if len(run) > 0 {
			var last [bitPackGroupSize]uint16
			copy(last[:], run)
			page = appendBitPackedGroup(page, &last, width)
		}
	}
	return page
}

// appendBitPackedGroup appends eight values as width bytes, with the first value in the lowest bits.
func appendBitPackedGroup(page []byte, v *[bitPackGroupSize]uint16, width int) []byte {
	w := uint(width)
	// Each half holds four values, which fit in 64 bits. The halves are joined into 128 bits, and the excess is cut
	// off.
	first := uint64(v[0]) | uint64(v[1])<<w | uint64(v[2])<<(2*w) | uint64(v[3])<<(3*w)
	second := uint64(v[4]) | uint64(v[5])<<w | uint64(v[6])<<(2*w) | uint64(v[7])<<(3*w)
	end := len(page) + width
	page = binary.LittleEndian.AppendUint64(page, first|second<<(4*w))
	page = binary.LittleEndian.AppendUint64(page, second>>(64-4*w))
	return page[:end]
}
