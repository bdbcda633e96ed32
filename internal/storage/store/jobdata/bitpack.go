package jobdata

import (
	"encoding/binary"
	"math"
	"math/bits"
	"slices"
)

// Bit packing shrinks columns of integers, dates and decimals about as much as Zstandard does, in a fraction of the
// time. It needs no schema, because it reads each block of the content as four interleaved lanes of 32-bit words. A
// lane then contains the same part of every 4-, 8- or 16-byte value, such as the upper half, which rarely varies.
//
//	body  = block..., the bytes after the last whole block, unchanged
//	block = lane, lane, lane, lane
//	lane  = the smallest word (4 bytes), a width in bits (1 byte), each word's distance from the smallest
//
// All numbers are little-endian.
const (
	wordBytes       = 4
	lanesPerBlock   = 4
	wordsPerLane    = 64
	blockBytes      = wordBytes * lanesPerBlock * wordsPerLane
	laneHeaderBytes = wordBytes + 1

	// A block that packs into more than poorlyPackedBlockBytes probably contains text or floats. If more than one block
	// in poorlyPackedBlockDivisor does, the content is left to Zstandard.
	poorlyPackedBlockBytes   = blockBytes * 13 / 16
	poorlyPackedBlockDivisor = 8
)

// wordOffset returns the position of a word in its block. The mask only lets the compiler omit a bounds check.
func wordOffset(lane, word int) int {
	return (word*lanesPerBlock + lane) * wordBytes & (blockBytes - wordBytes)
}

// packBits appends the packed content to body. It stops early and returns false if the content packs poorly.
func packBits(body, content []byte) (_ []byte, ok bool) {
	body = slices.Grow(body, len(content))
	poorBlocksLeft := len(content) / blockBytes / poorlyPackedBlockDivisor
	for ; len(content) >= blockBytes; content = content[blockBytes:] {
		start := len(body)
		for lane := range lanesPerBlock {
			body = packLane(body, (*[blockBytes]byte)(content), lane)
		}
		if len(body)-start > poorlyPackedBlockBytes {
			poorBlocksLeft--
		}
		if poorBlocksLeft < 0 {
			return body, false
		}
	}
	return append(body, content...), true
}

// packLane appends one lane of a block to body. For example, if its words range from 1000 to 1007, it stores the
// minimum 1000, the width 3, and 3 bits for each word.
func packLane(body []byte, block *[blockBytes]byte, lane int) []byte {
	var words [wordsPerLane]uint32
	low, high := uint32(math.MaxUint32), uint32(0)
	for i := range words {
		word := binary.LittleEndian.Uint32(block[wordOffset(lane, i):])
		words[i] = word
		low, high = min(low, word), max(high, word)
	}
	width := uint(bits.Len32(high - low))
	body = append(binary.LittleEndian.AppendUint32(body, low), byte(width))
	if width == 0 {
		return body
	}

	// Collect the bits in pending, and append them 32 at a time. The lane's 64 words always end on such a boundary.
	var pending uint64
	var pendingBits uint
	for _, word := range &words {
		pending |= uint64(word-low) << (pendingBits & 63) // a masked shift is a single instruction
		pendingBits += width
		if pendingBits >= 32 {
			body = binary.LittleEndian.AppendUint32(body, uint32(pending))
			pending >>= 32
			pendingBits -= 32
		}
	}
	return body
}

// unpackBits fills content, and reports whether the body was valid for content of that size.
func unpackBits(content, body []byte) (ok bool) {
	for ; len(content) >= blockBytes; content = content[blockBytes:] {
		for lane := range lanesPerBlock {
			body, ok = unpackLane(body, (*[blockBytes]byte)(content), lane)
			if !ok {
				return false
			}
		}
	}
	copy(content, body)
	return len(body) == len(content)
}

// unpackLane reverses packLane, and returns the rest of the body. It returns false if the body is invalid.
func unpackLane(body []byte, block *[blockBytes]byte, lane int) (rest []byte, ok bool) {
	if len(body) < laneHeaderBytes {
		return nil, false
	}
	low, width := binary.LittleEndian.Uint32(body), uint(body[wordBytes])
	if width > 32 || len(body) < laneHeaderBytes+int(width)*wordsPerLane/8 {
		return nil, false
	}

	at := laneHeaderBytes
	mask := uint64(1)<<width - 1
	var pending uint64
	var pendingBits uint
	for i := range wordsPerLane {
		if pendingBits < width {
			pending |= uint64(binary.LittleEndian.Uint32(body[at:])) << (pendingBits & 63)
			pendingBits += 32
			at += wordBytes
		}
		binary.LittleEndian.PutUint32(block[wordOffset(lane, i):], low+uint32(pending&mask))
		pending >>= width & 63
		pendingBits -= width
	}
	return body[at:], true
}
